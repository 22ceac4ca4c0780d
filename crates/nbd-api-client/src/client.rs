//! Sends requests to the control API.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nbd_api::ProblemType;
use nbd_service::http::client;
use nbd_tls::{LoadError, Tls};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use ureq::http::{self, Method, Request, Response, StatusCode};
use ureq::{Agent, AsSendBody, Body};

use crate::choice::Choice;
use crate::token::TokenSource;
use crate::{Error, ErrorResponse, Server, Token, TransportError, Unreadable, Url};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Default timeout for a complete response: several times the control API's own timeout for shards.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An event stream that is idle for this long ends. The control API sends a keep-alive every few
/// seconds.
const EVENTS_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response. Exceeds the largest page.
const RESPONSE_BYTES_MAX: u64 = 256 << 20;

pub(crate) const JSON: &str = "application/json";

const EVENT_STREAM: &str = "text/event-stream";

/// A blocking client of the control API. A status other than 2xx is an [`Error`].
#[derive(Debug, Clone)]
pub struct Client {
    server: Server,
    choice: Arc<Choice>,
    token: Option<TokenSource>,
    agent: Agent,
    /// The TLS directory, if the server needs it.
    tls: Option<Tls>,
    follows_tls: bool,
    /// Gets the requests that a plain server refuses because it requires TLS.
    secure: Option<Box<Self>>,
    response_timeout: Duration,
}

/// A successful response.
#[derive(Debug)]
pub struct ApiResponse {
    pub status: u16,
    /// The body: JSON, or empty.
    pub text: String,
}

impl ApiResponse {
    /// Takes a complete response of `server`. A status other than 2xx is an error.
    pub fn of(server: &Server, head: &http::response::Parts, text: String) -> Result<Self, Error> {
        if head.status.is_success() {
            return Ok(Self { status: head.status.as_u16(), text });
        }
        Err(Error::Response(Box::new(ErrorResponse::new(server.clone(), head, &text))))
    }

    /// Parses the body.
    ///
    /// # Errors
    /// The body is not a `T`, so the server is probably not a control API.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Unreadable> {
        serde_json::from_str(&self.text).map_err(|_| Unreadable)
    }
}

impl Client {
    /// Creates the client of a command. Services use [`Flags::client`](crate::Flags::client).
    ///
    /// # Errors
    /// The server uses HTTPS, and the TLS directory is unusable.
    pub fn new(
        server: Server,
        token: Option<Token>,
        tls: Option<&Path>,
    ) -> Result<Self, LoadError> {
        Self::open(server, token.map(TokenSource::Fixed), tls)
    }

    pub(crate) fn open(
        server: Server,
        token: Option<TokenSource>,
        tls: Option<&Path>,
    ) -> Result<Self, LoadError> {
        let tls = tls.filter(|_| server.is_https()).map(Tls::open_client).transpose()?;
        Ok(Self { token, ..Self::with_tls(server, tls) })
    }

    /// A client without a token, for a caller that has its TLS directory open.
    pub fn with_tls(server: Server, tls: Option<Tls>) -> Self {
        let agent = new_agent(tls.clone().unwrap_or_else(Tls::system));
        Self {
            choice: Arc::new(Choice::new(&server)),
            server,
            token: None,
            agent,
            tls,
            follows_tls: false,
            secure: None,
            response_timeout: RESPONSE_TIMEOUT,
        }
    }

    /// Reads the TLS directory again for each request.
    pub fn following_tls(self) -> Self {
        Self { follows_tls: true, ..self }
    }

    /// Repeats a request over HTTPS if the plain server answers that it requires TLS.
    ///
    /// # Errors
    /// The TLS directory is unusable.
    pub fn or_https(&self, tls: &Path) -> Result<Self, LoadError> {
        let secure = Self::open(self.server.clone().with_https(), self.token.clone(), Some(tls))?;
        let secure = Some(Box::new(secure.with_timeout(self.response_timeout)));
        Ok(Self { secure, ..self.clone() })
    }

    pub const fn server(&self) -> &Server {
        &self.server
    }

    /// Sets the timeout for a complete response.
    pub fn with_timeout(self, response_timeout: Duration) -> Self {
        Self { response_timeout, ..self }
    }

    pub fn get(&self, url: &Url) -> Result<ApiResponse, Error> {
        self.call(Method::GET, url, None, None)
    }

    /// Sends a GET request and parses the response.
    pub fn fetch<T: DeserializeOwned>(&self, url: &Url) -> Result<T, Error> {
        Ok(self.get(url)?.parse()?)
    }

    /// Like [`fetch`](Self::fetch). Returns `None` only if the control API says "not found".
    pub fn find<T: DeserializeOwned>(&self, url: &Url) -> Result<Option<T>, Error> {
        match self.fetch(url) {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    pub fn post(&self, url: &Url, body: &impl Serialize) -> Result<ApiResponse, Error> {
        self.create(url, body, None)
    }

    /// Sends a POST request with an optional idempotency key.
    pub fn create(
        &self,
        url: &Url,
        body: &impl Serialize,
        key: Option<&str>,
    ) -> Result<ApiResponse, Error> {
        self.call(Method::POST, url, Some(json(body)?), key)
    }

    /// Sends a POST request without a body.
    pub fn post_empty(&self, url: &Url) -> Result<ApiResponse, Error> {
        self.call(Method::POST, url, Some(Vec::new()), None)
    }

    pub fn patch(&self, url: &Url, body: &impl Serialize) -> Result<ApiResponse, Error> {
        self.call(Method::PATCH, url, Some(json(body)?), None)
    }

    pub fn delete(&self, url: &Url) -> Result<ApiResponse, Error> {
        self.call(Method::DELETE, url, None, None)
    }

    /// Opens a stream of server-sent events.
    pub fn events(&self, url: &Url) -> Result<impl Read + use<>, Error> {
        let agent = self.agent();
        let server = self.pick(&agent)?;
        let request = self.request(server, Method::GET, url, EVENT_STREAM)?.body(());
        let request = agent
            .configure_request(request.map_err(|error| lost(server, false, error.into()))?)
            .timeout_recv_response(Some(RESPONSE_TIMEOUT))
            .timeout_per_read(Some(EVENTS_IDLE_TIMEOUT))
            .build();
        let response = agent.run(request).map_err(|error| lost(server, false, error))?;
        if response.status() != StatusCode::OK {
            let error = read_response(server, false, response).err().unwrap_or(Error::NoEvents);
            return self.secure_after(error)?.events(url);
        }
        let kind = response.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        if !kind.is_some_and(|kind| kind.starts_with(EVENT_STREAM)) {
            return Err(Error::NoEvents);
        }
        Ok(response.into_body().into_with_config().limit(u64::MAX).reader())
    }

    pub(crate) fn call(
        &self,
        method: Method,
        url: &Url,
        body: Option<Vec<u8>>,
        key: Option<&str>,
    ) -> Result<ApiResponse, Error> {
        let agent = self.agent();
        let changes = method != Method::GET;
        let send = |server: &Server| {
            let mut request = self.request(server, method.clone(), url, JSON)?;
            if let Some(key) = key {
                request = request.header(nbd_api::IDEMPOTENCY_KEY, key);
            }
            let response = match body.as_deref() {
                Some(body) if body.is_empty() => self.run(&agent, request.body(body)),
                Some(body) => self.run(&agent, request.header(CONTENT_TYPE, JSON).body(body)),
                None => self.run(&agent, request.body(())),
            };
            let response = response.map_err(|error| lost(server, changes, error));
            let response = response.and_then(|response| read_response(server, changes, response));
            if response.as_ref().is_err_and(Error::is_unavailable) {
                self.choice.pass_over(server);
            }
            response
        };
        // A change without a key may have taken effect, so only its caller may repeat it.
        let may_repeat = self.choice.has_several() && (!changes || key.is_some());
        match send(self.pick(&agent)?) {
            Err(error) if may_repeat && error.is_unavailable() => {
                let repeated = self.pick(&agent).and_then(send);
                repeated.map_err(|second| if changes { error.or_later(second) } else { second })
            }
            Err(error) => self.secure_after(error)?.call(method, url, body, key),
            result => result,
        }
    }

    /// The client that may repeat a refused request, or else the refusal.
    fn secure_after(&self, error: Error) -> Result<&Self, Error> {
        let needs_tls = error.problem_type() == Some(ProblemType::TlsRequired);
        self.secure.as_deref().filter(|_| needs_tls).ok_or(error)
    }

    /// The control API that would get the next request.
    pub(crate) fn responsive_server(&self) -> Result<&Server, Error> {
        self.pick(&self.agent())
    }

    fn pick(&self, agent: &Agent) -> Result<&Server, Error> {
        self.choice.pick(agent, self.response_timeout.min(CONNECT_TIMEOUT))
    }

    fn request(
        &self,
        server: &Server,
        method: Method,
        url: &Url,
        accept: &str,
    ) -> Result<http::request::Builder, Error> {
        let uri = format!("{server}{}", url.text());
        let request = Request::builder().method(method).uri(uri).header(ACCEPT, accept);
        Ok(match &self.token {
            Some(token) => request.header(AUTHORIZATION, token.current()?.header()),
            None => request,
        })
    }

    fn run(
        &self,
        agent: &Agent,
        request: http::Result<Request<impl AsSendBody>>,
    ) -> Result<Response<Body>, ureq::Error> {
        let request = agent.configure_request(request?);
        agent.run(request.timeout_global(Some(self.response_timeout)).build())
    }

    fn agent(&self) -> Agent {
        match &self.tls {
            Some(tls) if self.follows_tls => {
                // This logs an unusable file, and keeps the valid ones in effect.
                tls.reload();
                // An open connection would keep the old certificate.
                new_agent(tls.clone())
            }
            _ => self.agent.clone(),
        }
    }
}

/// `changes` marks a request that modifies the cluster.
fn read_response(
    server: &Server,
    changes: bool,
    response: Response<Body>,
) -> Result<ApiResponse, Error> {
    let (head, body) = response.into_parts();
    let body = body.into_with_config().limit(RESPONSE_BYTES_MAX).lossy_utf8(true);
    let text = body.read_to_string().map_err(|error| lost(server, changes, error))?;
    ApiResponse::of(server, &head, text)
}

fn lost(server: &Server, changes: bool, cause: ureq::Error) -> Error {
    Error::Transport(Box::new(TransportError { server: server.clone(), changes, cause }))
}

/// An HTTP client that sends its requests only to the server in their URL.
pub fn new_agent(tls: Tls) -> Agent {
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
    client::agent(config, tls)
}

fn json(body: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(body).map_err(Error::Encode)
}
