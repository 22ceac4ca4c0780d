//! Sends one signed request for `object_store`, and tells it whether another attempt can help.
//!
//! The library's own client has one time limit for all sizes, and reads answers of any length. It
//! retries a bad certificate and a full disk, but not a listing that broke off.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::TryStreamExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::{Certificate, Method, StatusCode};
use tokio::time::{Instant, timeout};

use super::{Settings, answer};
use crate::store::limits::{
    ANSWER_BYTES_MAX, CONNECT_TIMEOUT, FIRST_CONTACT_RETRY_TIME, SILENCE_MAX,
    UPLOAD_BYTES_PER_SECOND_MIN,
};
use crate::store::{StoreError, StoreErrorKind, causes, root_cause};

/// The extension of a request that reads a part of an object.
#[derive(Clone, Copy)]
pub(super) struct RequestedBytes(pub(super) u64);

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: reqwest::Client,
    settings: Arc<Settings>,
    first_request: OnceLock<Instant>,
    has_answered: Arc<AtomicBool>,
}

impl Transport {
    pub(super) fn new(settings: Arc<Settings>, ca_file: Option<&Path>) -> Result<Self, StoreError> {
        nbd_tls::install_default_provider();
        let authorities = ca_file.map(read_authorities).transpose()?.unwrap_or_default();
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("cinderblock/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .no_proxy()
            // A redirect would carry the session token to another host, or turn a PUT into a GET.
            .redirect(reqwest::redirect::Policy::none());
        // The system's verifier cannot be built on a machine without CAs, even for plain HTTP.
        let is_plain = settings.endpoint.as_ref().is_some_and(|url| url.scheme() == "http");
        builder = if is_plain || nbd_tls::system_ca_certificates().is_empty() {
            builder.tls_certs_only(authorities)
        } else {
            builder.tls_certs_merge(authorities)
        };
        let client = builder.build().map_err(|error| {
            let cause = root_cause(&error);
            StoreError::settings(format!("cannot load the CAs: {cause}; check --ca-file"))
        })?;
        Ok(Self { client, settings, first_request: OnceLock::new(), has_answered: Arc::default() })
    }

    /// Returns only an answer that has arrived in full.
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, StoreError> {
        let server = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let requested = request.extensions().get::<RequestedBytes>().map(|bytes| bytes.0);
        let is_listing = request.method() == Method::GET && requested.is_none();
        let upload_seconds = request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND_MIN;
        let patience = SILENCE_MAX + Duration::from_secs(upload_seconds);

        let (head, body) = wait(&server, patience, self.client.call(request)).await?.into_parts();
        self.has_answered.store(true, Ordering::Relaxed);
        let limit = requested.unwrap_or(0).max(ANSWER_BYTES_MAX);
        let (mut pieces, mut body) = (body.bytes_stream(), Vec::new());
        while let Some(piece) = wait(&server, SILENCE_MAX, pieces.try_next()).await? {
            if (body.len() + piece.len()) as u64 > limit {
                return Err(StoreError::settings(format!(
                    "{server} sent more than {limit} bytes; check AWS_ENDPOINT_URL"
                )));
            }
            body.extend_from_slice(&piece);
        }
        match head.status {
            StatusCode::RANGE_NOT_SATISFIABLE if requested.is_some() => {}
            status if !status.is_success() => {
                return Err(answer::refusal(status, &body, &self.settings));
            }
            _ if is_listing => answer::check_listing(&body)?,
            _ if requested.is_some() => answer::check_range(&head.headers, &body)?,
            _ => {}
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let first_request = *self.first_request.get_or_init(Instant::now);
        self.exchange(request).await.map_err(|error| {
            let may_recover = error.kind() == StoreErrorKind::Unavailable
                && (self.has_answered.load(Ordering::Relaxed)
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

/// Waits for one step of an exchange with `server`, and explains its failure.
async fn wait<T>(
    server: &str,
    patience: Duration,
    step: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, StoreError> {
    let cause = match timeout(patience, step).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) if is_refused_handshake(&error) => {
            let message = format!(
                "TLS with {server} failed: {}; check AWS_ENDPOINT_URL, or name the server's CA \
                 with --ca-file",
                root_cause(&error)
            );
            return Err(StoreError::new(StoreErrorKind::Tls, message));
        }
        Ok(Err(error)) => root_cause(&error),
        Err(_) => format!("no answer for {} s", patience.as_secs()),
    };
    let message = format!("cannot reach {server}: {cause}; check AWS_ENDPOINT_URL and the network");
    Err(StoreError::new(StoreErrorKind::Unavailable, message))
}

/// The errors of rustls arrive as `InvalidData`.
fn is_refused_handshake(error: &HttpError) -> bool {
    let mut io_errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    error.kind() == HttpErrorKind::Connect
        && io_errors.any(|cause| cause.kind() == io::ErrorKind::InvalidData)
}

fn read_authorities(file: &Path) -> Result<Vec<Certificate>, StoreError> {
    let unusable = |cause: &str| {
        StoreError::settings(format!("cannot read the CA file {}: {cause}", file.display()))
    };
    let pem = std::fs::read(file).map_err(|error| unusable(&error.to_string()))?;
    match Certificate::from_pem_bundle(pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem)) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(unusable("it must contain certificates in the PEM format")),
    }
}
