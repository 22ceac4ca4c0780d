//! Applies the TLS policy to each request, and shows handlers how the request has arrived.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use nbd_tls::{Mode, Tls};
use tracing::warn;

use super::log_limit::LogLimit;
use super::{ClientAddress, Encrypted, PeerCertificate};

/// The paths that stay plain when TLS is required. Many probes cannot verify a certificate.
const PLAIN_PATHS: [&str; 2] = ["/livez", "/readyz"];

/// A script can send its token with each request, so the warning appears only this often.
const TOKEN_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What the server knows about a connection.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub(super) client: SocketAddr,
    /// The address of this machine that the client has connected to.
    pub(super) local: Option<IpAddr>,
    /// Set after a TLS handshake, and thus before the first request.
    pub(super) encrypted: Arc<OnceLock<Option<PeerCertificate>>>,
}

/// The state of [`admit`].
#[derive(Debug)]
pub(super) struct Admission {
    tls: Option<Tls>,
    token_warnings: LogLimit,
}

impl Admission {
    pub(super) fn new(tls: Option<Tls>) -> Arc<Self> {
        Arc::new(Self { tls, token_warnings: LogLimit::new(1, TOKEN_WARNING_INTERVAL) })
    }

    fn requires_tls(&self, path: &str) -> bool {
        let is_required = self.tls.as_ref().is_some_and(|tls| tls.policy().http == Mode::Require);
        is_required && !PLAIN_PATHS.contains(&path)
    }
}

impl Connection {
    /// Whether other machines may have read a token in `request`.
    fn exposes_token(&self, request: &Request) -> bool {
        let client = self.client.ip();
        let is_local = client.is_loopback() || Some(client) == self.local;
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        has_token && !is_local && self.encrypted.get().is_none()
    }
}

/// The outermost middleware. It checks each request, so a change of the policy also applies to open
/// connections.
pub(super) async fn admit(
    State(admission): State<Arc<Admission>>,
    ConnectInfo(connection): ConnectInfo<Connection>,
    mut request: Request,
    next: Next,
) -> Response {
    if connection.exposes_token(&request)
        && let Some(omitted_lines) = admission.token_warnings.admit()
    {
        let client = connection.client;
        warn!(%client, omitted_lines, "a token arrived unencrypted: use HTTPS, and replace it");
    }
    if let Some(certificate) = connection.encrypted.get() {
        let peer = certificate.as_ref().map(|it| it.0.identity.clone());
        request.extensions_mut().insert(Encrypted { peer });
        if let Some(certificate) = certificate {
            request.extensions_mut().insert(certificate.clone());
        }
    } else if admission.requires_tls(request.uri().path()) {
        return refusal();
    }
    request.extensions_mut().insert(ConnectInfo(ClientAddress(connection.client)));
    next.run(request).await
}

/// The response has the format of the control API's errors. It is no redirect, because a client
/// that follows one would keep sending its token unencrypted first.
fn refusal() -> Response {
    let problem = serde_json::json!({
        "type": "/problems/tls-required",
        "title": "TLS is needed",
        "status": StatusCode::FORBIDDEN.as_u16(),
        "detail": "this server requires TLS: use https:// with the same port",
    });
    let headers = [(header::CONTENT_TYPE, "application/problem+json")];
    (StatusCode::FORBIDDEN, headers, format!("{problem}\n")).into_response()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn only_plain_tokens_from_other_machines_are_exposed() {
        let from = |client: &str| Connection {
            client: client.parse().unwrap(),
            local: "192.0.2.1".parse().ok(),
            encrypted: Arc::default(),
        };
        let request = Request::builder().header(header::AUTHORIZATION, "Bearer x");
        let request = request.body(Body::empty()).unwrap();
        for local in ["127.0.0.1:1", "[::1]:1", "192.0.2.1:1"] {
            assert!(!from(local).exposes_token(&request), "{local}");
        }
        let remote = from("192.0.2.2:1");
        assert!(remote.exposes_token(&request));
        assert!(!remote.exposes_token(&Request::new(Body::empty())));
        remote.encrypted.set(None).unwrap();
        assert!(!remote.exposes_token(&request));
    }
}
