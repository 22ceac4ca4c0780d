//! A blocking client of the Kubernetes API.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nbd_api_client::{Token, TokenError, new_agent};
use nbd_tls::{Certificate, Tls, pem};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::Agent;
use ureq::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use ureq::http::{Method, Request};

/// An API server on a lost machine never answers, and the next round should reach another one.
const TIMEOUT: Duration = Duration::from_secs(10);

const PAGE_ITEMS: usize = 250;

/// A page of large pods has about 10 MiB.
const REPLY_BYTES_MAX: u64 = 32 << 20;

/// Enough for the 150,000 pods that Kubernetes supports.
const PAGES_MAX: usize = 600;

const JSON: &str = "application/json";

#[derive(Debug, Clone)]
pub(crate) struct Api {
    server: String,
    token_file: PathBuf,
    ca_file: Option<PathBuf>,
    /// The text of `ca_file`, and the agent that trusts it.
    agent: Arc<Mutex<(Option<String>, Agent)>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("Kubernetes refused {request} with status {status}: {message}")]
    Refused { request: String, status: u16, message: String },
    #[error("Kubernetes gave no complete answer to {request}: {cause}")]
    Incomplete { request: String, cause: String },
    #[error(transparent)]
    Token(#[from] TokenError),
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: PageMetadata,
    items: Vec<T>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(default, rename = "continue")]
    next: String,
}

#[derive(Deserialize)]
struct Status {
    message: String,
}

impl Error {
    /// The HTTP status of a refusal. 409 means that the object exists, or has changed.
    pub(crate) const fn status(&self) -> Option<u16> {
        if let Self::Refused { status, .. } = self { Some(*status) } else { None }
    }
}

impl Api {
    /// `account` is the directory of a service account, with the files `token` and `ca.crt`.
    pub(crate) fn open(host: &str, port: u16, account: &Path) -> anyhow::Result<Self> {
        let (token_file, ca_file) = (account.join("token"), account.join("ca.crt"));
        Token::read(&token_file)?;
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let api = Self::new(format!("https://{host}:{port}"), token_file, Some(ca_file));
        api.agent()?;
        Ok(api)
    }

    pub(crate) fn new(server: String, token_file: PathBuf, ca_file: Option<PathBuf>) -> Self {
        let agent = Arc::new(Mutex::new((None, new_agent(Tls::trusting(Vec::new())))));
        Self { server, token_file, ca_file, agent }
    }

    /// The kubelet rewrites the file when Kubernetes gets a new CA.
    fn agent(&self) -> anyhow::Result<Agent> {
        let mut current = self.agent.lock();
        if let Some(ca_file) = &self.ca_file {
            let unreadable = || format!("cannot read {}", ca_file.display());
            let text = fs::read_to_string(ca_file).with_context(unreadable)?;
            if current.0.as_ref() != Some(&text) {
                let blocks = pem::blocks(&text).with_context(unreadable)?;
                let cas =
                    Vec::from_iter(blocks.iter().filter_map(|block| Certificate::from_pem(block)));
                ensure!(!cas.is_empty(), "{} has no certificate", ca_file.display());
                *current = (Some(text), new_agent(Tls::trusting(cas)));
            }
        }
        Ok(current.1.clone())
    }

    /// Returns `None` only if Kubernetes says that the object is missing.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Error> {
        match self.call(Method::GET, path, None) {
            Err(error) if error.status() == Some(404) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the whole current list, or an error. `query` has the selectors.
    pub(crate) fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Vec<T>, Error> {
        let first =
            query.iter().fold(format!("{path}?limit={PAGE_ITEMS}"), |url, (name, value)| {
                format!("{url}&{name}={}", escape(value))
            });
        let (mut url, mut items) = (first.clone(), Vec::new());
        for _ in 0..PAGES_MAX {
            let page: Page<T> = self.call(Method::GET, &url, None)?;
            items.extend(page.items);
            if page.metadata.next.is_empty() {
                return Ok(items);
            }
            url = format!("{first}&continue={}", escape(&page.metadata.next));
        }
        let cause = format!("the list has more than {PAGES_MAX} pages");
        Err(Error::Incomplete { request: format!("GET {path}"), cause })
    }

    /// `path` names the collection.
    pub(crate) fn create(&self, path: &str, object: &Value) -> Result<Value, Error> {
        self.call(Method::POST, path, Some(object))
    }

    /// Fails with status 409 if the `resourceVersion` of `object` is no longer current.
    pub(crate) fn replace(&self, path: &str, object: &Value) -> Result<Value, Error> {
        self.call(Method::PUT, path, Some(object))
    }

    pub(crate) fn delete(&self, path: &str, options: &Value) -> Result<Value, Error> {
        self.call(Method::DELETE, path, Some(options))
    }

    fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, Error> {
        let request = format!("{method} {path}");
        let incomplete = |cause| Error::Incomplete { request: request.clone(), cause };
        // The kubelet replaces the token before it expires.
        let token = Token::read(&self.token_file)?;
        let reply = self.exchange(method, path, &token, body);
        let (status, bytes) = reply.map_err(|error| incomplete(error.to_string()))?;
        if (200..300).contains(&status) {
            // The parser's own message could quote a Secret.
            return serde_json::from_slice(&bytes).map_err(|error| {
                incomplete(format!("the reply is unreadable at column {}", error.column()))
            });
        }
        Err(match serde_json::from_slice(&bytes) {
            Ok(Status { message }) => Error::Refused { request, status, message },
            // The 404 of a proxy does not prove that an object is missing.
            Err(_) => incomplete(format!("the status is {status}")),
        })
    }

    fn exchange(
        &self,
        method: Method,
        path: &str,
        token: &Token,
        body: Option<&Value>,
    ) -> anyhow::Result<(u16, Vec<u8>)> {
        let agent = self.agent()?;
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.server))
            .header(ACCEPT, JSON)
            .header(CONTENT_TYPE, JSON)
            .header(AUTHORIZATION, token.header())
            .body(body.map(Value::to_string).unwrap_or_default())?;
        let request = agent.configure_request(request).timeout_global(Some(TIMEOUT)).build();
        let (head, body) = agent.run(request)?.into_parts();
        Ok((head.status.as_u16(), body.into_with_config().limit(REPLY_BYTES_MAX).read_to_vec()?))
    }
}

/// The path of a collection or an object of the core API, such as `["secrets", name]`.
pub(crate) fn namespaced(namespace: &str, segments: &[&str]) -> String {
    let start = format!("/api/v1/namespaces/{}", escape(namespace));
    segments.iter().fold(start, |path, segment| format!("{path}/{}", escape(segment)))
}

/// Makes `text` one segment of a path, or one value of a query.
pub(crate) fn escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(text, ESCAPED).to_string()
}
