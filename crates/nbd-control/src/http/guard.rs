//! Middleware for all requests: authentication, authorization, audit logging and metrics.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{ConnectInfo, DefaultBodyLimit, MatchedPath, Request, State};
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use nbd_access::Principal;
use nbd_api::{FieldProblem, ProblemType};
use nbd_console::{assets, link};
use nbd_map::Answer;
use nbd_service::http::{ClientAddress, Encrypted, PeerCertificate};
use nbd_service::panics::contained;
use nbd_service::tasks;
use nbd_service::tls::RENEWAL_PATH;
use nbd_service::trace::in_current_trace;
use nbd_tls::Identity;
use tokio::task::JoinError;

use super::browser::{cross_origin_detail, is_cross_origin};
use super::input::AuditBody;
use super::problem::AuditOutcome;
use super::scope;
use crate::config::HostName;
use crate::limits::{ANONYMOUS_BODY_BYTES_MAX, QUOTE_CHARS_MAX};
use crate::metrics;
use crate::service::access::needs_certificate;
use crate::service::problem::{ErrorResponse, shortened};
use crate::service::scope::OwnCaller;
use crate::service::state::Api;
use crate::tokens::{Role, TokenOwner};

/// The user name in logs when authentication is disabled.
const ANYBODY: &str = "anybody";

/// The `WWW-Authenticate` values for an unknown token and for a restricted token (RFC 6750).
const UNKNOWN_TOKEN: &str = "Bearer realm=\"cinderblock\", error=\"invalid_token\"";
const RESTRICTED_TOKEN: &str = "Bearer realm=\"cinderblock\", error=\"insufficient_scope\"";

/// Paths that skip the token and `Host` checks. Probes and scrapers use arbitrary host names, and
/// the responses are of no use to a malicious web page.
const PROBES: [&str; 4] = ["/livez", "/readyz", "/health", "/metrics"];

/// The only guarded path that the certificate of a mere client opens.
const ADDRESSES_PATH: &str = "/api/v1/cluster/addresses";

const CA_KEYS_PATH: &str = "/api/v1/ca/keys";
const ENROL_PATH: &str = "/api/v1/enrol";
const REISSUE_PATH: &str = "/api/v1/certificates/reissue";

/// The bodies for these routes have secrets, which must not reach the audit log.
const SECRET_ROUTES: [&str; 2] = ["/api/v1/receivers", "/api/v1/repositories"];

/// Changes below these paths of the API and the console work without a leader of shard 0.
const LEADERLESS_PATHS: [&str; 7] =
    ["volumes", "deleted-volumes", "snapshot", "sessions", "clients", "shards", "cluster/restart"];

/// The access class of a path. Unlisted paths are guarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathClass {
    Probe,
    /// The API reference and the login of the console, which need no token.
    Reference,
    /// Joins and renewals. The handler demands an invitation or a certificate, and no token counts.
    Credentials,
    Guarded,
}

impl PathClass {
    fn of(path: &str) -> Self {
        if PROBES.contains(&path) {
            Self::Probe
        } else if matches!(path, "/" | "/openapi.json" | "/docs")
            || path.starts_with("/docs/")
            || is_open_in_console(path)
        {
            Self::Reference
        } else if matches!(
            path,
            RENEWAL_PATH | REISSUE_PATH | ENROL_PATH | "/api/v1/ca" | CA_KEYS_PATH
        ) {
            Self::Credentials
        } else {
            Self::Guarded
        }
    }
}

/// The request data for logs and metrics.
#[derive(Debug)]
struct RequestRecord {
    started: Instant,
    method: Method,
    /// Path and query.
    target: String,
    route: String,
    client: String,
    who: String,
    has_project: bool,
    is_recorded: bool,
    class: PathClass,
    audit_body: AuditBody,
}

impl RequestRecord {
    fn write(&self, response: &Response) {
        let Self { method, target, client, who, .. } = self;
        let status = response.status();
        let took = self.started.elapsed();
        metrics::answered(method, &self.route, status, took);
        let code = status.as_u16();
        tracing::debug!(%client, who, %method, path = target, status = code, ?took, "answered");
        if !self.is_recorded {
            return;
        }
        // For a project, "not found" can be a refusal too.
        let is_audited = is_mutating(method)
            || self.route == CA_KEYS_PATH
            || (self.has_project && matches!(code, 403 | 404));
        if matches!(self.class, PathClass::Guarded | PathClass::Credentials) && is_audited {
            let outcome = response.extensions().get::<AuditOutcome>();
            let outcome = outcome.map_or("done", |outcome| outcome.0.as_str());
            let outcome = shortened(outcome, QUOTE_CHARS_MAX);
            // Anybody can cause a refusal. Only a change needs the whole name of its object.
            let path_chars = if status.is_client_error() { QUOTE_CHARS_MAX } else { usize::MAX };
            let path = shortened(target, path_chars);
            let request = self.audit_body.0.get().map_or("", String::as_str);
            tracing::info!(
                target: "audit", who, %client, %method, path, request, status = code, outcome,
            );
        }
    }
}

/// Refuses API requests while this process would look for volumes in the wrong shards.
fn check_shard_count(api: &Api, class: PathClass) -> Result<(), ErrorResponse> {
    match api.cluster.shard_count_check().check() {
        Err(error) if class == PathClass::Guarded => {
            Err(ErrorResponse::unavailable(error.to_string()))
        }
        _ => Ok(()),
    }
}

/// What a process that has just started must hear from the nodes before it admits a change.
fn needed_answer(path: &str) -> Answer {
    let rest = path.strip_prefix("/api/v1/").or_else(|| path.strip_prefix("/console/"));
    if rest.is_some_and(|rest| LEADERLESS_PATHS.iter().any(|it| rest.starts_with(it))) {
        Answer::Stored
    } else {
        Answer::Current
    }
}

/// Delays a change until the process knows who has access. Otherwise a revoked caller could be
/// admitted now, and its change would run once the nodes are back.
async fn await_access(
    api: &Api,
    needed: Answer,
    peer: Option<PeerCertificate>,
) -> Result<(), ErrorResponse> {
    let Some(tls) = &api.tls else { return Ok(()) };
    api.cluster.await_access(needed).await?;
    if peer.is_some_and(|peer| tls.is_revoked(&peer.0)) {
        let detail = "the certificate is revoked: ask an admin for a new invitation";
        return Err(ErrorResponse::new(ProblemType::Forbidden, detail));
    }
    Ok(())
}

/// Authorizes, runs, logs and counts a request. A change completes and is logged even if its client
/// disconnects.
pub(crate) async fn guard(
    State(api): State<Arc<Api>>,
    mut request: Request,
    next: Next,
) -> Response {
    let started = Instant::now();
    let method = request.method().clone();
    let uri = request.uri();
    let class = PathClass::of(uri.path());
    let target = uri.path_and_query().map_or_else(|| uri.path(), PathAndQuery::as_str).to_owned();
    let route = request.extensions().get::<MatchedPath>().map(|route| route.as_str().to_owned());
    let client = request.extensions().get::<ConnectInfo<ClientAddress>>();
    let is_own = request.extensions().get::<OwnCaller>().is_some();
    let no_address = if is_own { "local" } else { "unknown" };
    let client = client.map_or_else(|| no_address.to_owned(), |client| client.0.to_string());
    let audit_body = AuditBody::default();
    let has_secrets = route.as_deref().is_some_and(|route| SECRET_ROUTES.contains(&route));
    // A join has a secret, and a caller could send its key by mistake. Neither may reach the log.
    if class != PathClass::Credentials && !has_secrets {
        request.extensions_mut().insert(audit_body.clone());
    }

    // The saved map may have a removed token. A certificate has waited in its handshake.
    if let Some(tls) = &api.tls
        && class == PathClass::Guarded
        && certificate(&request).is_none()
    {
        tls.wait_while_held().await;
    }
    let is_change = is_mutating(&method);
    let mut checked = Ok(());
    // The wait can change who the caller is, so the result of this authentication is not kept.
    if class == PathClass::Guarded && is_change && !is_own && api.authenticate(&request).is_ok() {
        let (needed, peer) = (needed_answer(request.uri().path()), request.extensions().get());
        checked = await_access(&api, needed, peer.cloned()).await;
    }
    let who = match class {
        PathClass::Guarded => api.authenticate(&request).or_else(|refusal| {
            let known = certificate(&request).filter(|it| it.role != nbd_tls::Role::None);
            let is_open = request.uri().path() == ADDRESSES_PATH;
            known.filter(|_| is_open).map(|it| Some(holder(it))).ok_or(refusal)
        }),
        PathClass::Credentials if matches!(request.uri().path(), ENROL_PATH | REISSUE_PATH) => {
            Ok(None)
        }
        PathClass::Credentials => Ok(certificate(&request).map(holder)),
        PathClass::Probe | PathClass::Reference => Ok(None),
    };
    if class != PathClass::Guarded && matches!(who, Ok(None)) {
        DefaultBodyLimit::max(ANONYMOUS_BODY_BYTES_MAX).apply(&mut request);
    }
    let caller = match &who {
        Ok(Some(owner)) => owner.principal.clone(),
        Ok(None) => Principal { project: None, name: ANYBODY.to_owned() },
        Err(_) => Principal { project: None, name: "unknown".to_owned() },
    };
    let admitted = match &who {
        Ok(who) => api
            .check_host(class, &request)
            .and_then(|()| authorize(&method, request.headers(), who.as_ref()))
            .and_then(|()| route.as_ref().map_or(Ok(()), |it| scope::check_route(&caller, it)))
            .and_then(|()| check_shard_count(&api, class))
            .and(checked),
        Err(failure) => Err(failure.clone()),
    };
    let (who, has_project) = (caller.to_string(), caller.project.is_some());
    if class == PathClass::Guarded && admitted.is_ok() {
        request.extensions_mut().insert(caller);
    }
    let route = route.unwrap_or_else(|| "none".to_owned());
    let refusal = admitted.as_ref().err().filter(|_| api.uses_tokens());
    let challenge = challenge(request.headers(), refusal);
    let record = RequestRecord {
        started,
        method,
        target,
        route,
        client,
        who,
        has_project,
        is_recorded: scope::is_recorded(request.extensions()),
        class,
        audit_body,
    };
    let response = match admitted {
        Ok(()) if is_change => return run_detached(&api, record, request, next).await,
        // A panic in the handler closes only this connection.
        Ok(()) => contained(next.run(request)).await,
        Err(failure) => {
            let mut response = failure.into_response();
            if let Some(challenge) = challenge {
                let value = HeaderValue::from_static(challenge);
                response.headers_mut().insert(header::WWW_AUTHENTICATE, value);
            }
            response
        }
    };
    record.write(&response);
    response
}

/// Runs a change in its own task, so that a client disconnect cannot cancel it.
async fn run_detached(api: &Api, record: RequestRecord, request: Request, next: Next) -> Response {
    let internal_error = |error: JoinError| {
        // The panic hook has already logged the panic.
        ErrorResponse::new(ProblemType::Internal, format!("the handler failed: {error}"))
            .into_response()
    };
    let change = contained(in_current_trace(next.run(request)));
    let task = api.shutdown.spawn(async move {
        // The nested task turns a panic into a response that is logged and counted.
        let response = tasks::spawn(change).await.unwrap_or_else(internal_error);
        record.write(&response);
        response
    });
    task.await.unwrap_or_else(internal_error)
}

/// Whether a path of the console needs no token. These paths show nothing of the cluster.
fn is_open_in_console(path: &str) -> bool {
    matches!(path, link::LOGIN | link::LOGOUT) || assets::ALL.iter().any(|it| it.path == path)
}

/// The verified owner of the caller's certificate.
fn certificate(request: &Request) -> Option<&Identity> {
    request.extensions().get::<Encrypted>()?.peer.as_ref()
}

/// Whether the role may use the API. These roles can make the same calls at the node port.
fn may_manage(identity: &Identity) -> bool {
    matches!(identity.role, nbd_tls::Role::Admin | nbd_tls::Role::Control)
}

/// Names the owner of a certificate for the audit log. No token has a colon in its name.
fn holder(identity: &Identity) -> TokenOwner {
    let name = format!("{}:{}", identity.role, identity.name);
    TokenOwner { principal: Principal { name, ..identity.principal() }, role: Role::Admin }
}

fn is_mutating(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE)
}

/// Rejects changes that are cross-origin or use a read-only token.
fn authorize(
    method: &Method,
    headers: &HeaderMap,
    who: Option<&TokenOwner>,
) -> Result<(), ErrorResponse> {
    if !is_mutating(method) {
        return Ok(());
    }
    if is_cross_origin(headers) {
        return Err(ErrorResponse::new(ProblemType::Forbidden, cross_origin_detail(headers)));
    }
    match who {
        Some(TokenOwner { principal: name, role: Role::Reader }) => {
            let detail = format!("the token of {name} is for reading only: use an admin token");
            Err(ErrorResponse::new(ProblemType::Forbidden, detail))
        }
        _ => Ok(()),
    }
}

/// The `WWW-Authenticate` value for a request that was rejected because of its bearer token.
fn challenge(headers: &HeaderMap, refusal: Option<&ErrorResponse>) -> Option<&'static str> {
    bearer_token(headers)?;
    match refusal?.problem().kind {
        ProblemType::Unauthorized => Some(UNKNOWN_TOKEN),
        ProblemType::Forbidden if !is_cross_origin(headers) => Some(RESTRICTED_TOKEN),
        _ => None,
    }
}

/// The token in `Authorization`. Other schemes, such as `Basic`, are meant for a reverse proxy.
pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let mut words = headers.get(header::AUTHORIZATION)?.as_bytes().splitn(2, |byte| *byte == b' ');
    let is_bearer = words.next()?.eq_ignore_ascii_case(b"bearer");
    is_bearer.then(|| words.next().unwrap_or_default().trim_ascii())
}

/// All hosts in the request's `Host` headers and URI. An item is `None` if the header is not valid
/// text.
fn hosts(request: &Request) -> impl Iterator<Item = Option<&str>> {
    let named = request.headers().get_all(header::HOST).iter().map(|host| host.to_str().ok());
    named.chain(request.uri().authority().map(|authority| Some(authority.as_str())))
}

/// Whether `host` is safe from DNS rebinding: an IP address, `localhost` or an allowed name.
fn is_trusted_host(host: &str, allowed: &[HostName]) -> bool {
    // Strip the port. An IPv6 address without a port ends with a bracket and stays intact.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    if bare.map_or_else(
        || name.parse::<Ipv4Addr>().is_ok(),
        |address| address.parse::<Ipv6Addr>().is_ok(),
    ) {
        return true;
    }
    name.eq_ignore_ascii_case("localhost") || allowed.iter().any(|allowed| allowed.is(name))
}

impl Api {
    /// The caller, if it may read guarded paths. `None` if authentication is disabled.
    pub(super) fn identify(&self, request: &Request) -> Result<Option<TokenOwner>, ErrorResponse> {
        self.check_host(PathClass::Guarded, request)?;
        self.authenticate(request)
    }

    /// Rejects unknown host names to prevent DNS rebinding. With authentication the check is
    /// unnecessary, because a malicious page has no token. Over TLS, the browser checks the name.
    fn check_host(&self, class: PathClass, request: &Request) -> Result<(), ErrorResponse> {
        let is_encrypted = request.extensions().get::<Encrypted>().is_some();
        if self.tokens.is_some() || is_encrypted || class == PathClass::Probe {
            return Ok(());
        }
        let foreign = |host: &Option<&str>| {
            host.is_none_or(|host| !is_trusted_host(host, &self.allowed_hosts))
        };
        let Some(host) = hosts(request).find(foreign) else { return Ok(()) };
        let host = host.unwrap_or("(invalid text)");
        let detail = format!(
            "the host name {host} is not allowed without tokens: use an IP address or localhost, \
             or allow the name with --allowed-host"
        );
        Err(ErrorResponse::new(ProblemType::Forbidden, detail))
    }

    /// Identifies the caller by its token, or else by its certificate. Returns `None` if the API is
    /// open to everybody.
    fn authenticate(&self, request: &Request) -> Result<Option<TokenOwner>, ErrorResponse> {
        if let Some(OwnCaller { principal, .. }) = request.extensions().get::<OwnCaller>() {
            return Ok(Some(TokenOwner { principal: principal.clone(), role: Role::Admin }));
        }
        let token = bearer_token(request.headers());
        let has_token = self.uses_tokens() && token.is_some();
        if let Some(manager) = certificate(request).filter(|it| !has_token && may_manage(it)) {
            return Ok(Some(holder(manager)));
        }
        if !self.uses_tokens() {
            if !needs_certificate(self.tls.as_ref()) {
                return Ok(None);
            }
            let detail = "this control API has no tokens, so it needs the certificate of an admin";
            return Err(ErrorResponse::new(ProblemType::TlsRequired, detail));
        }
        let refuse = |detail: &str| ErrorResponse::new(ProblemType::Unauthorized, detail);
        let Some(token) = token else {
            let (field, detail) = (header::AUTHORIZATION.to_string(), "Bearer TOKEN".to_owned());
            let errors = vec![FieldProblem { field, detail }];
            let detail = "a token is needed";
            return Err(ErrorResponse::of_fields(ProblemType::Unauthorized, detail, errors));
        };
        let identity = str::from_utf8(token).ok().and_then(|token| self.find_token(token));
        identity.map(Some).ok_or_else(|| refuse("the token is not known"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(header::HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn pages_of_other_sites_change_nothing() {
        let host = (header::HOST, "127.0.0.1:8090");
        let own = headers(&[host.clone(), (header::ORIGIN, "http://127.0.0.1:8090")]);
        let foreign = headers(&[host.clone(), (header::ORIGIN, "http://evil.example")]);
        let opaque = headers(&[host.clone(), (header::ORIGIN, "null")]);
        assert!(authorize(&Method::POST, &own, None).is_ok());
        assert!(authorize(&Method::POST, &headers(&[host]), None).is_ok(), "not a browser");
        assert!(authorize(&Method::POST, &foreign, None).is_err());
        assert!(authorize(&Method::DELETE, &opaque, None).is_err());
        assert!(authorize(&Method::GET, &foreign, None).is_ok());
    }

    #[test]
    fn only_addresses_and_allowed_names_are_trusted() {
        let allowed = ["control.lan".parse().unwrap()];
        for own in [
            "127.0.0.1",
            "10.0.0.9:8090",
            "[::1]",
            "[fe80::1]:8090",
            "localhost",
            "LOCALHOST:8090",
            "control.lan:1",
            "Control.LAN",
        ] {
            assert!(is_trusted_host(own, &allowed), "{own}");
        }
        for foreign in
            ["", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example:80", "control"]
        {
            assert!(!is_trusted_host(foreign, &allowed), "{foreign}");
        }
    }

    #[test]
    fn unlisted_paths_are_guarded() {
        assert_eq!(PathClass::of("/health"), PathClass::Probe);
        assert_eq!(PathClass::of("/docs/swagger-ui.css"), PathClass::Reference);
        assert_eq!(PathClass::of("/"), PathClass::Reference, "leads there");
        for path in ["/api/v1/volumes", "/healthy", "/docsx", "/metrics/", "/new"] {
            assert_eq!(PathClass::of(path), PathClass::Guarded, "{path}");
        }
    }

    #[test]
    fn only_changes_that_work_without_shard_0_accept_a_stored_map() {
        for path in ["/api/v1/volumes", "/api/v1/shards/0/give-up", "/api/v1/snapshot-groups"] {
            assert_eq!(needed_answer(path), Answer::Stored, "{path}");
        }
        for path in ["/api/v1/tokens", "/api/v1/invitations", "/console/access", "/new"] {
            assert_eq!(needed_answer(path), Answer::Current, "{path}");
        }
    }

    #[test]
    fn readers_read() {
        let reader = TokenOwner { principal: Principal::default(), role: Role::Reader };
        let admin = TokenOwner { role: Role::Admin, ..reader.clone() };
        assert!(authorize(&Method::GET, &HeaderMap::new(), Some(&reader)).is_ok());
        for change in [Method::POST, Method::PATCH, Method::DELETE, Method::PUT] {
            assert!(authorize(&change, &HeaderMap::new(), Some(&reader)).is_err(), "{change}");
            assert!(authorize(&change, &HeaderMap::new(), Some(&admin)).is_ok(), "{change}");
        }
    }

    #[test]
    fn the_audit_body_is_truncated() {
        let audit_body = AuditBody::default();
        audit_body.set(&serde_json::Value::String("é".repeat(5000)));
        assert_eq!(audit_body.0.get().unwrap().chars().count(), QUOTE_CHARS_MAX + 3);
    }
}
