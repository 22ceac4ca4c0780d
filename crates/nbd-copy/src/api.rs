//! How a copy calls the control API.

use std::fmt::Debug;

use nbd_api::{Page, ProblemReason};
use nbd_api_client::requests::List;
use nbd_api_client::{Client, Error, ListScope, Reply, Request, Server};
use serde::de::DeserializeOwned;

use super::failure::{Failure, FailureCause, FailureKind};

/// The control API of a cluster. A plain [`Client`] is one, and a wrapper can add hints to errors.
pub trait ControlApi: Debug + Send + Sync {
    /// An error fails only the copies that send a request.
    fn client(&self) -> Result<&Client, Error>;

    fn server(&self) -> &Server;

    /// Whether nobody has chosen the server. It may then belong to another cluster.
    fn is_default(&self) -> bool {
        false
    }

    /// Describes a failed request, given the name of the object that it was about.
    fn describe(&self, error: &Error, _subject: Option<&str>) -> Failure {
        Failure::new(FailureKind::of_request(error), error.to_string())
    }
}

impl ControlApi for Client {
    fn client(&self) -> Result<&Client, Error> {
        Ok(self)
    }

    fn server(&self) -> &Server {
        Self::server(self)
    }
}

/// These calls block, and make one attempt.
impl dyn ControlApi + '_ {
    pub(super) fn send<T>(&self, request: &Request<T>) -> Result<Reply<T>, Failure> {
        self.call(request, |client| client.send(request))
    }

    pub(super) fn ask<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T, Failure> {
        self.call(request, |client| client.ask(request))
    }

    pub(super) fn collect<T: DeserializeOwned>(&self, list: &List<T>) -> Result<Page<T>, Failure> {
        self.call(list, |client| client.collect(list, ListScope::All))
    }

    fn call<T, U>(
        &self,
        request: &Request<T>,
        send: impl FnOnce(&Client) -> Result<U, Error>,
    ) -> Result<U, Failure> {
        self.client().and_then(send).map_err(|error| self.failure(&error, request.url().subject()))
    }

    pub(super) fn failure(&self, error: &Error, subject: Option<&str>) -> Failure {
        let is_held = error.problem_reason() == Some(ProblemReason::WriterHolds);
        self.describe(error, subject).caused_by(is_held.then_some(FailureCause::WriterHolds))
    }
}
