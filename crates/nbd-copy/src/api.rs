//! How a copy calls the control API.

use std::collections::BTreeSet;
use std::fmt::Debug;

use nbd_api::{Page, ProblemReason};
use nbd_api_client::requests::List;
use nbd_api_client::{ApiResponse, Client, Error, ListScope, Pager, Reply, Request, Server};
use nbd_service::tasks::BoxFuture;
use nbd_service::workers::run_blocking;
use serde::de::DeserializeOwned;

use super::failure::{Failure, FailureCause, FailureKind};

/// The control API of a cluster. A plain [`Client`] is one, and a wrapper can add hints to errors.
pub trait ControlApi: Debug + Send + Sync {
    /// The client that [`Self::send`] uses. An error fails only the copies that send a request.
    fn client(&self) -> Result<&Client, Error> {
        Err(Error::InProcess("it has no HTTP client".to_owned()))
    }

    /// Makes one attempt. Copies send all their requests through this method.
    fn send(&self, request: Request<()>) -> BoxFuture<'static, Result<ApiResponse, Error>> {
        let client = self.client().cloned();
        Box::pin(run_blocking(move || Ok(client?.send(&request)?.into())))
    }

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

/// These calls make one attempt.
impl dyn ControlApi + '_ {
    pub(super) async fn call<T>(&self, request: &Request<T>) -> Result<Reply<T>, Error> {
        self.send(request.untyped()).await.map(Reply::from)
    }

    pub(super) async fn value<T: DeserializeOwned>(
        &self,
        request: &Request<T>,
    ) -> Result<T, Error> {
        Ok(self.call(request).await?.value()?)
    }

    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        request: &Request<T>,
    ) -> Result<T, Failure> {
        self.value(request).await.map_err(|error| self.failure(&error, request.url().subject()))
    }

    /// Fetches a list as one page, which names the shards whose items are missing.
    pub(super) async fn collect<T: DeserializeOwned>(
        &self,
        list: &List<T>,
    ) -> Result<Page<T>, Failure> {
        let describe = |error| self.failure(&error, list.url().subject());
        let mut pager = Pager::new(list.url(), ListScope::All);
        let (mut items, mut missing) = (Vec::new(), BTreeSet::new());
        while let Some(request) = pager.next_request() {
            let page =
                pager.accept(self.value(&request.map_err(describe)?).await.map_err(describe)?);
            items.extend(page.items);
            missing.extend(page.missing_shards);
        }
        Ok(Page { items, next: None, missing_shards: Vec::from_iter(missing) })
    }

    pub(super) fn failure(&self, error: &Error, subject: Option<&str>) -> Failure {
        let is_held = error.problem_reason() == Some(ProblemReason::WriterHolds);
        self.describe(error, subject).caused_by(is_held.then_some(FailureCause::WriterHolds))
    }
}
