//! Sends requests to the control API.

use std::io::{self, Read};
use std::time::Duration;

use nbd_api::{Page, Volume};
use nbd_service::http::client;
use nbd_service::tls::{LoadError, Tls};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderName, LOCATION, RETRY_AFTER};
use ureq::http::{Method, Request, Response};
use ureq::{Agent, Body};

use super::explain::{self, ErrorResponse};
use super::settings::Settings;
use super::url::Url;
use crate::failure::{FAILED, Failure, NOT_FOUND, UNAVAILABLE};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a complete response: several times the control API's own timeout for shards.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An event stream that is idle for this long is reopened. The control API sends a keep-alive every
/// few seconds.
const EVENTS_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response. Exceeds the largest page.
const RESPONSE_BYTES_MAX: u64 = 256 << 20;

/// The largest page size that the control API allows.
const PAGE_ITEMS_MAX: u64 = 1000;

/// A blocking client of the control API.
#[derive(Debug)]
pub(crate) struct Client {
    /// An unusable TLS directory fails only the commands that send a request.
    agent: Result<Agent, LoadError>,
    settings: Settings,
    /// Timeout for a complete response.
    response_timeout: Duration,
}

/// A successful response.
#[derive(Debug)]
pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    /// The body: JSON, or empty.
    pub(crate) text: String,
}

impl ApiResponse {
    /// Parses the body.
    ///
    /// # Errors
    /// The body is not a `T`, so the server is probably not a control API.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_str(&self.text).map_err(|_| explain::unreadable())
    }
}

/// The result of looking up a volume by name.
#[derive(Debug)]
pub(crate) enum VolumeLookup {
    Found(Volume),
    Missing,
    /// The shard is temporarily unavailable.
    Unavailable(Failure),
    /// The control API is unreachable, or the request failed for another reason.
    Unknown(Failure),
}

/// How much of a list to fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListScope {
    /// A short list without paging, such as shards or nodes.
    Unpaged,
    /// All items, in large pages.
    All,
    /// At most this many items, in large pages.
    First(u64),
}

impl From<Option<u64>> for ListScope {
    fn from(limit: Option<u64>) -> Self {
        limit.map_or(Self::All, Self::First)
    }
}

impl Client {
    pub(crate) fn new(settings: Settings) -> Self {
        Self::with_timeout(RESPONSE_TIMEOUT, settings)
    }

    /// Like [`new`](Self::new), with a custom timeout for responses.
    pub(crate) fn with_timeout(response_timeout: Duration, settings: Settings) -> Self {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            // A redirect could leak the token to another server.
            .max_redirects(0)
            .max_redirects_will_error(false)
            // A web proxy must not see the token either.
            .proxy(None)
            .user_agent(concat!("nbdctl/", env!("CARGO_PKG_VERSION")))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .build();
        let dir = settings.tls.as_deref().filter(|_| settings.server.is_https());
        let tls = dir.map_or_else(|| Ok(Tls::system()), Tls::open_client);
        Self { agent: tls.map(|tls| client::agent(config, tls)), settings, response_timeout }
    }

    pub(crate) const fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn get(&self, url: &Url) -> Result<ApiResponse, Failure> {
        self.call(Method::GET, url, None, None)
    }

    /// Sends a GET request and parses the response.
    pub(crate) fn fetch<T: DeserializeOwned>(&self, url: &Url) -> Result<T, Failure> {
        self.get(url)?.parse()
    }

    /// Looks up a volume by name.
    pub(crate) fn look_up(&self, name: &str) -> VolumeLookup {
        let url = Url::new("/volumes").then(name);
        let request = self.request(Method::GET, &url, "application/json", None).body(());
        let response = match request.map_err(Into::into).and_then(|request| self.run(request)) {
            Ok(response) => response,
            Err(error) => return VolumeLookup::Unknown(self.failed(&error)),
        };
        match self.read_response(&url, false, response).and_then(|answer| answer.parse()) {
            Ok(volume) => VolumeLookup::Found(volume),
            Err(failure) => match failure.code() {
                NOT_FOUND => VolumeLookup::Missing,
                UNAVAILABLE => VolumeLookup::Unavailable(failure),
                _ => VolumeLookup::Unknown(failure),
            },
        }
    }

    pub(crate) fn post(&self, url: &Url, body: &impl Serialize) -> Result<ApiResponse, Failure> {
        self.call(Method::POST, url, Some(json(body)?), None)
    }

    /// Sends a POST request with an optional idempotency key.
    pub(crate) fn create(
        &self,
        url: &Url,
        body: &impl Serialize,
        key: Option<&str>,
    ) -> Result<ApiResponse, Failure> {
        self.call(Method::POST, url, Some(json(body)?), key)
    }

    /// Sends a POST request without a body.
    pub(crate) fn post_empty(&self, url: &Url) -> Result<ApiResponse, Failure> {
        self.call(Method::POST, url, Some(Vec::new()), None)
    }

    pub(crate) fn patch(&self, url: &Url, body: &impl Serialize) -> Result<ApiResponse, Failure> {
        self.call(Method::PATCH, url, Some(json(body)?), None)
    }

    pub(crate) fn delete(&self, url: &Url) -> Result<ApiResponse, Failure> {
        self.call(Method::DELETE, url, None, None)
    }

    /// Fetches a list and calls `each` for every page. Returns the shards whose items are missing.
    pub(crate) fn pages<T: DeserializeOwned>(
        &self,
        url: &Url,
        scope: ListScope,
        mut each: impl FnMut(Vec<T>) -> Result<(), Failure>,
    ) -> Result<Vec<u32>, Failure> {
        let (mut cursor, mut missing) = (None::<String>, Vec::new());
        let mut left = match scope {
            ListScope::Unpaged | ListScope::All => None,
            ListScope::First(limit) => Some(limit),
        };
        loop {
            let size = left.unwrap_or(PAGE_ITEMS_MAX).min(PAGE_ITEMS_MAX);
            let size = (scope != ListScope::Unpaged).then_some(size);
            let page = url.clone().with_some("limit", size).with_some("cursor", cursor.as_ref());
            let Page { mut items, next, missing_shards } = self.fetch::<Page<T>>(&page)?;
            missing.extend(missing_shards);
            if let Some(left) = &mut left {
                items.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= items.len() as u64;
            }
            each(items)?;
            if next.is_none() || left == Some(0) {
                break;
            }
            if next == cursor {
                let message = "cannot fetch the whole list: the server repeats a page";
                return Err(Failure::new(FAILED, message));
            }
            cursor = next;
        }
        missing.sort_unstable();
        missing.dedup();
        Ok(missing)
    }

    /// Opens a stream of server-sent events.
    pub(super) fn events(&self, url: &Url) -> Result<impl Read + use<>, Failure> {
        let request = self.request(Method::GET, url, "text/event-stream", None);
        let request = request.body(()).map_err(|error| self.failed(&error.into()))?;
        let agent = self.agent().map_err(|error| self.failed(&error))?;
        let request = agent
            .configure_request(request)
            .timeout_recv_response(Some(RESPONSE_TIMEOUT))
            .timeout_per_read(Some(EVENTS_IDLE_TIMEOUT))
            .build();
        let response = agent.run(request).map_err(|error| self.failed(&error))?;
        if response.status().as_u16() != 200 {
            return Err(self
                .read_response(url, false, response)
                .err()
                .unwrap_or_else(explain::no_events));
        }
        let kind = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        if !kind.is_some_and(|kind| kind.starts_with("text/event-stream")) {
            return Err(explain::no_events());
        }
        Ok(response.into_body().into_with_config().limit(u64::MAX).reader())
    }

    fn call(
        &self,
        method: Method,
        url: &Url,
        body: Option<Vec<u8>>,
        key: Option<&str>,
    ) -> Result<ApiResponse, Failure> {
        let changes = method != Method::GET;
        let mut request = self.request(method, url, "application/json", key);
        let response = match body {
            Some(body) => {
                if !body.is_empty() {
                    request = request.header(CONTENT_TYPE, "application/json");
                }
                request.body(body).map_err(Into::into).and_then(|request| self.run(request))
            }
            None => request.body(()).map_err(Into::into).and_then(|request| self.run(request)),
        };
        let lost = |error| explain::transport_error(&self.settings, changes, &error);
        self.read_response(url, changes, response.map_err(lost)?)
    }

    fn request(
        &self,
        method: Method,
        url: &Url,
        accept: &str,
        key: Option<&str>,
    ) -> ureq::http::request::Builder {
        let uri = format!("{}{}", self.settings.server, url.text());
        let mut request = Request::builder().method(method).uri(uri).header(ACCEPT, accept);
        if let Some(token) = &self.settings.token {
            request = request.header(AUTHORIZATION, token.header());
        }
        if let Some(key) = key {
            let name = nbd_api::IDEMPOTENCY_KEY.to_ascii_lowercase();
            if let Ok(name) = HeaderName::try_from(name) {
                request = request.header(name, key);
            }
        }
        request
    }

    fn run(&self, request: Request<impl ureq::AsSendBody>) -> Result<Response<Body>, ureq::Error> {
        let agent = self.agent()?;
        let request = agent.configure_request(request);
        agent.run(request.timeout_global(Some(self.response_timeout)).build())
    }

    fn agent(&self) -> Result<&Agent, ureq::Error> {
        self.agent.as_ref().map_err(|error| io::Error::other(error.clone()).into())
    }

    /// Reads the body, and turns an error status into a failure. `changes` marks a request that
    /// modifies the cluster.
    fn read_response(
        &self,
        url: &Url,
        changes: bool,
        response: Response<Body>,
    ) -> Result<ApiResponse, Failure> {
        let status = response.status();
        let header = |name| {
            let value = response.headers().get(name);
            value.and_then(|value| value.to_str().ok()).map(str::to_owned)
        };
        let (retry_after, location) = (header(RETRY_AFTER), header(LOCATION));
        let body =
            response.into_body().into_with_config().limit(RESPONSE_BYTES_MAX).lossy_utf8(true);
        let lost = |error| explain::transport_error(&self.settings, changes, &error);
        let text = body.read_to_string().map_err(lost)?;
        if status.is_success() {
            return Ok(ApiResponse { status: status.as_u16(), text });
        }
        let refusal =
            ErrorResponse { status, text: &text, retry_after, location, subject: url.subject() };
        Err(explain::error_response(&self.settings, &refusal))
    }

    fn failed(&self, error: &ureq::Error) -> Failure {
        explain::transport_error(&self.settings, false, error)
    }
}

fn json(body: &impl Serialize) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(body).map_err(|error| {
        Failure::new(FAILED, format!("cannot encode the request as JSON: {error}"))
    })
}
