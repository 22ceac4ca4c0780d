//! Sends one signed request for `object_store`, and tells it whether another attempt can help.
//!
//! The library's own client has one time limit for all sizes, and reads answers of any length. It
//! retries a bad certificate and a full disk, but not a listing that broke off.

use std::collections::HashSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use futures_util::TryStreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use parking_lot::Mutex;
use reqwest::{Certificate, Method, StatusCode};
use tokio::time::{Instant, timeout};

use super::answer;
use super::listing::Budget;
use super::settings::{Server, Settings};
use crate::store::limits::{
    ANSWER_BYTES_MAX, CONNECT_TIMEOUT, FIRST_CONTACT_RETRY_TIME, SILENCE_MAX,
    UPLOAD_BYTES_PER_SECOND_MIN,
};
use crate::store::{StoreError, StoreErrorKind, causes, root_cause};

/// The extension of a request that reads a part of an object.
#[derive(Clone, Copy)]
pub(super) struct RequestedBytes(pub(super) u64);

#[derive(Clone)]
pub(super) struct Transport(Arc<Shared>);

struct Shared {
    client: reqwest::Client,
    settings: Arc<Settings>,
    server: Server,
    /// False for the server that has the credentials of a role.
    has_objects: bool,
    listings: Option<Budget>,
    first_request: OnceLock<Instant>,
    has_answered: AtomicBool,
    /// The last parts of the paths of archived objects. Each has a random ID, and needs no escapes.
    archived: Mutex<HashSet<String>>,
}

impl Transport {
    pub(super) fn for_bucket(
        settings: &Arc<Settings>,
        ca_file: Option<&Path>,
    ) -> Result<Self, StoreError> {
        Self::new(settings, &settings.server, true, ca_file)
    }

    pub(super) fn for_role(
        settings: &Arc<Settings>,
        server: &Server,
        ca_file: Option<&Path>,
    ) -> Result<Self, StoreError> {
        Self::new(settings, server, false, ca_file)
    }

    /// Whether an answer has called this object archived. `object_store` drops the storage class.
    pub(super) fn is_archived(&self, path: &str) -> bool {
        self.0.archived.lock().contains(last_part(path))
    }

    fn new(
        settings: &Arc<Settings>,
        server: &Server,
        has_objects: bool,
        ca_file: Option<&Path>,
    ) -> Result<Self, StoreError> {
        nbd_tls::install_default_provider();
        let mut urls = server.proxy.iter().map(|proxy| &proxy.url).chain([&server.url]);
        let is_plain = urls.all(|url| url.scheme() == "http");
        let ca_file = ca_file.or_else(|| settings.ca_bundle.as_deref().filter(|_| !is_plain));
        let pem = ca_file.map(read_ca_file).transpose()?;
        let pem = pem.as_deref().or(settings.ca_certificates.as_deref());
        let authorities = pem.map(parse_authorities).transpose()?.unwrap_or_default();
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("cinderblock/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .no_proxy()
            // A redirect would carry the session token to another host, or turn a PUT into a GET.
            .redirect(reqwest::redirect::Policy::none());
        if let Some(proxy) = &server.proxy {
            let invalid = |_| StoreError::settings(format!("{} is invalid", proxy.variable));
            builder = builder.proxy(reqwest::Proxy::all(proxy.url.clone()).map_err(invalid)?);
        }
        // The system's verifier cannot be built on a machine without CAs, even for plain HTTP.
        builder = if is_plain || nbd_tls::system_ca_certificates().is_empty() {
            builder.tls_certs_only(authorities)
        } else {
            builder.tls_certs_merge(authorities)
        };
        let client = builder.build().map_err(|error| {
            let cause = root_cause(&error);
            StoreError::settings(format!("cannot load the CAs: {cause}; check --ca-file"))
        })?;
        Ok(Self(Arc::new(Shared {
            client,
            settings: Arc::clone(settings),
            server: server.clone(),
            has_objects,
            listings: settings.is_for_service.then(Budget::new),
            first_request: OnceLock::new(),
            has_answered: AtomicBool::new(false),
            archived: Mutex::default(),
        })))
    }
}

impl Shared {
    /// Returns only an answer that has arrived in full.
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, StoreError> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let host = uri.authority().map(ToString::to_string).unwrap_or_default();
        let requested = request.extensions().get::<RequestedBytes>().map(|bytes| bytes.0);
        let upload_seconds = request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND_MIN;
        let patience = SILENCE_MAX + Duration::from_secs(upload_seconds);

        let (mut head, body) =
            self.wait(&host, patience, self.client.call(request)).await?.into_parts();
        // A proxy answers with a server error if it cannot reach the server.
        if self.server.proxy.is_none() || !head.status.is_server_error() {
            self.has_answered.store(true, Ordering::Relaxed);
        }
        let limit = requested.unwrap_or(0).max(ANSWER_BYTES_MAX);
        let (mut pieces, mut body) = (body.bytes_stream(), Vec::new());
        while let Some(piece) = self.wait(&host, SILENCE_MAX, pieces.try_next()).await? {
            if (body.len() + piece.len()) as u64 > limit {
                let source = &self.server.source;
                let message = format!("{host} sent more than {limit} bytes; check {source}");
                return Err(StoreError::settings(message));
            }
            body.extend_from_slice(&piece);
        }
        match head.status {
            StatusCode::RANGE_NOT_SATISFIABLE if requested.is_some() => {}
            status if !status.is_success() && !self.has_objects => {
                return Err(answer::refusal_of_role(status, &body, &host, &self.settings));
            }
            status if !status.is_success() => {
                let refusal = answer::refusal(&method, status, &body, &self.settings);
                // No other answer means that an object is unreadable.
                if refusal.kind() == StoreErrorKind::Unreadable {
                    self.archived.lock().insert(last_part(uri.path()).to_owned());
                }
                return Err(refusal);
            }
            _ if requested.is_some() => {
                answer::check_range(&head.headers, &body, &self.server)?;
                // `rclone serve s3` sends a part with status 200. The library compares the range.
                head.status = StatusCode::PARTIAL_CONTENT;
            }
            _ if method == Method::GET && self.has_objects => {
                let listing = String::from_utf8_lossy(&body);
                answer::check_listing(&listing, &self.server)?;
                if let Some(budget) = &self.listings {
                    budget.take(body.len())?;
                }
                let keys = answer::archived_keys(&listing, &self.server);
                self.archived.lock().extend(keys.map(|key| last_part(key).to_owned()));
            }
            _ => {}
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    /// Waits for one step of an exchange with `host`, and explains its failure.
    async fn wait<T>(
        &self,
        host: &str,
        patience: Duration,
        step: impl Future<Output = Result<T, HttpError>>,
    ) -> Result<T, StoreError> {
        let (is_tls, cause) = match timeout(patience, step).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => (is_refused_handshake(&error), root_cause(&error)),
            Err(_) => (false, format!("no answer for {} s", patience.as_secs())),
        };
        let Server { source, proxy, .. } = &self.server;
        let (route, check) = match proxy {
            Some(proxy) => (
                format!("{host} through the proxy {}", proxy.address()),
                format!("{source}, {}, NO_PROXY", proxy.variable),
            ),
            None => (host.to_owned(), source.clone()),
        };
        Err(if is_tls {
            let advice = format!("check {check}, or name the server's CA with --ca-file");
            StoreError::new(
                StoreErrorKind::Tls,
                format!("TLS with {route} failed: {cause}; {advice}"),
            )
        } else {
            let message = format!("cannot reach {route}: {cause}; check {check} and the network");
            StoreError::new(StoreErrorKind::Unavailable, message)
        })
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URL of the proxy may contain a password.
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let first_request = *self.0.first_request.get_or_init(Instant::now);
        self.0.exchange(request).await.map_err(|error| {
            let may_recover = error.kind() == StoreErrorKind::Unavailable
                && (self.0.has_answered.load(Ordering::Relaxed)
                    || first_request.elapsed() < FIRST_CONTACT_RETRY_TIME);
            // The library repeats only the first kind. That is safe, because objects never change.
            let kind = if may_recover { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
            HttpError::new(kind, error)
        })
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

fn last_part(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The errors of rustls arrive as `InvalidData`.
fn is_refused_handshake(error: &HttpError) -> bool {
    let mut io_errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    error.kind() == HttpErrorKind::Connect
        && io_errors.any(|cause| cause.kind() == io::ErrorKind::InvalidData)
}

pub(super) fn read_ca_file(file: &Path) -> Result<String, StoreError> {
    let unusable = |cause: &str| {
        StoreError::settings(format!("cannot read the CA file {}: {cause}", file.display()))
    };
    let pem = std::fs::read(file).map_err(|error| unusable(&error.to_string()))?;
    let pem = String::from_utf8_lossy(&pem).into_owned();
    parse_authorities(&pem)
        .map_err(|_| unusable("it must contain certificates in the PEM format"))?;
    Ok(pem)
}

fn parse_authorities(pem: &str) -> Result<Vec<Certificate>, StoreError> {
    match Certificate::from_pem_bundle(pem.trim_start_matches('\u{feff}').as_bytes()) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(StoreError::settings("the certificates of the CA must be in the PEM format")),
    }
}
