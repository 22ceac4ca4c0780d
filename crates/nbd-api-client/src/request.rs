//! A request that knows the type of its reply, and whether it may be repeated.

use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::header::CONTENT_TYPE;
use ureq::http::{self, Method};

use crate::client::JSON;
use crate::{ApiResponse, Client, Error, Unreadable, Url};

/// A request whose reply is a `T`. The functions of [`requests`](crate::requests) make them.
#[derive(Debug, Clone)]
#[must_use]
pub struct Request<T> {
    method: Method,
    url: Url,
    body: Option<String>,
    key: Option<String>,
    is_repeatable: bool,
    reply: PhantomData<fn() -> T>,
}

/// A successful response to a [`Request`]. It keeps the server's text, with any unknown fields.
#[derive(Debug)]
pub struct Reply<T>(ApiResponse, PhantomData<fn() -> T>);

impl<T> Request<T> {
    pub const fn url(&self) -> &Url {
        &self.url
    }

    /// The JSON text of the body, if there is one.
    pub fn body(&self) -> &str {
        self.body.as_deref().unwrap_or_default()
    }

    /// Whether a second attempt does no harm if the first one has taken effect.
    pub const fn is_repeatable(&self) -> bool {
        self.is_repeatable
    }

    /// How long [`wait_out`](crate::wait_out) may repeat this request: `wanted`, or not at all.
    pub const fn patience(&self, wanted: Duration) -> Duration {
        if self.is_repeatable { wanted } else { Duration::ZERO }
    }

    /// Forbids a repetition, for a caller that must learn of an outage at once.
    pub fn once(self) -> Self {
        Self { is_repeatable: false, ..self }
    }

    /// Reads the reply as another type, such as one with fewer fields.
    pub fn read_as<U>(self) -> Request<U> {
        let Self { method, url, body, key, is_repeatable, reply: _ } = self;
        Request { method, url, body, key, is_repeatable, reply: PhantomData }
    }

    /// The same request without the type of its reply.
    pub fn untyped(&self) -> Request<()> {
        let Self { method, url, body, key, is_repeatable, reply: _ } = self;
        let (method, url, body, key) = (method.clone(), url.clone(), body.clone(), key.clone());
        Request { method, url, body, key, is_repeatable: *is_repeatable, reply: PhantomData }
    }

    /// The request for a server in the same process. It has no host and no token.
    pub fn into_http(self) -> http::Result<http::Request<String>> {
        let mut request = http::Request::builder().method(self.method).uri(self.url.text());
        if let Some(key) = self.key {
            request = request.header(nbd_api::IDEMPOTENCY_KEY, key);
        }
        match self.body.filter(|body| !body.is_empty()) {
            Some(body) => request.header(CONTENT_TYPE, JSON).body(body),
            None => request.body(String::new()),
        }
    }

    pub(crate) fn get(url: Url) -> Self {
        Self::new(Method::GET, url, None).repeatable()
    }

    /// A merge patch has the same result each time.
    pub(crate) fn patch(url: Url, body: &impl Serialize) -> Self {
        Self { method: Method::PATCH, ..Self::post(url, body) }.repeatable()
    }

    pub(crate) fn post(url: Url, body: &impl Serialize) -> Self {
        let body = serde_json::to_string(body).expect("JSON can hold each type of the API");
        Self::new(Method::POST, url, Some(body))
    }

    pub(crate) fn post_empty(url: Url) -> Self {
        Self::new(Method::POST, url, Some(String::new()))
    }

    pub(crate) fn delete(url: Url) -> Self {
        Self::new(Method::DELETE, url, None)
    }

    /// With an idempotency key, the cluster recognizes a repetition.
    pub(crate) fn with_key(self, key: Option<&str>) -> Self {
        Self { key: key.map(str::to_owned), is_repeatable: key.is_some(), ..self }
    }

    pub(crate) fn repeatable(self) -> Self {
        Self { is_repeatable: true, ..self }
    }

    /// Appends a query parameter if `value` is set.
    pub(crate) fn with(self, name: &str, value: Option<impl ToString>) -> Self {
        Self { url: self.url.with_some(name, value), ..self }
    }

    fn new(method: Method, url: Url, body: Option<String>) -> Self {
        Self { method, url, body, key: None, is_repeatable: false, reply: PhantomData }
    }
}

impl<T> Reply<T> {
    /// Parses the body, as [`ApiResponse::parse`] does.
    pub fn value(&self) -> Result<T, Unreadable>
    where
        T: DeserializeOwned,
    {
        self.0.parse()
    }
}

impl<T> Deref for Reply<T> {
    type Target = ApiResponse;

    fn deref(&self) -> &ApiResponse {
        &self.0
    }
}

impl<T> From<Reply<T>> for ApiResponse {
    fn from(reply: Reply<T>) -> Self {
        reply.0
    }
}

impl<T> From<ApiResponse> for Reply<T> {
    fn from(response: ApiResponse) -> Self {
        Self(response, PhantomData)
    }
}

impl Client {
    /// Sends a request once.
    pub fn send<T>(&self, request: &Request<T>) -> Result<Reply<T>, Error> {
        let Request { method, url, body, key, .. } = request;
        let body = body.clone().map(String::into_bytes);
        self.call(method.clone(), url, body, key.as_deref()).map(Reply::from)
    }

    /// Sends a request once, and parses the reply.
    pub fn ask<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T, Error> {
        Ok(self.send(request)?.value()?)
    }

    /// Like [`ask`](Self::ask). Returns `None` only if the control API says "not found".
    pub fn look_up<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<Option<T>, Error> {
        match self.ask(request) {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }
}
