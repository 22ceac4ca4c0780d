//! Lets the copies of this process call its handlers, without a socket.
//!
//! The public port would not do. It closes when the shutdown begins, and its tokens and
//! certificates cannot stand for the caller of a restore.

use std::sync::{Arc, LazyLock};

use axum::body::{Body, to_bytes};
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use axum::{Extension, Router};
use nbd_api_client::{ApiResponse, Error, RESPONSE_TIMEOUT, Request, Server};
use nbd_copy::ControlApi;
use nbd_service::tasks::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tower_service::Service as _;

use super::guard::guard;
use crate::background::Background;
use crate::limits::BODY_BYTES_MAX;
use crate::service::scope::OwnCaller;
use crate::service::state::Api;

/// Built once, because the routes come with their whole OpenAPI document.
static RESOURCES: LazyLock<Router<Arc<Api>>> =
    LazyLock::new(|| Router::new().nest(nbd_api::PREFIX, super::resources().split_for_parts().0));

/// Only messages name this address.
static SERVER: LazyLock<Server> =
    LazyLock::new(|| "http://localhost".parse().expect("the address is valid"));

#[derive(Debug)]
struct OwnApi {
    router: Router,
    /// The connections to the nodes belong to this runtime, and not to that of the copies.
    runtime: Handle,
}

/// The API with the rights of `caller`. The guard checks each request, as on the public port.
pub(crate) fn open(background: &Arc<Background>, caller: OwnCaller) -> Arc<dyn ControlApi> {
    let api: &Arc<Api> = background;
    let router = RESOURCES
        .clone()
        .with_state(Arc::clone(api))
        .layer(from_fn_with_state(Arc::clone(api), guard))
        .layer(Extension(caller))
        .layer(Extension(Arc::clone(background)))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    Arc::new(OwnApi { router, runtime: background.request_runtime().clone() })
}

impl ControlApi for OwnApi {
    fn server(&self) -> &Server {
        &SERVER
    }

    fn send(&self, request: Request<()>) -> BoxFuture<'static, Result<ApiResponse, Error>> {
        let task = self.runtime.spawn(answer(self.router.clone(), request));
        Box::pin(
            async move { timeout(RESPONSE_TIMEOUT, task).await.map_err(failed)?.map_err(failed)? },
        )
    }
}

async fn answer(mut router: Router, request: Request<()>) -> Result<ApiResponse, Error> {
    let Ok(response) = router.call(request.into_http().map_err(failed)?.map(Body::from)).await;
    let (head, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.map_err(failed)?;
    ApiResponse::of(&SERVER, &head, String::from_utf8_lossy(&body).into_owned())
}

fn failed(error: impl ToString) -> Error {
    Error::InProcess(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser as _;
    use nbd_access::Principal;
    use nbd_api::ProblemType;
    use nbd_api_client::requests;
    use nbd_service::{ClusterConfig, Shutdown};

    use super::*;
    use crate::background::copies::Copies;
    use crate::config::tests::CLUSTER;
    use crate::service::peers::Peers;
    use crate::tokens::Tokens;
    use crate::{Args, Config};

    /// No request of the test needs a node.
    fn api(tokens: Option<Tokens>) -> Arc<Background> {
        let cluster = ClusterConfig::from_toml(CLUSTER, "cluster.toml".as_ref()).unwrap();
        let config = Config::new(cluster, Args::parse_from(["nbd-control"])).unwrap();
        let peers = Peers::new(String::new(), 1);
        let api = Api::new(&config, tokens, <_>::default(), peers, Shutdown::new());
        Background::new(Arc::new(api), Copies::new(&config, open))
    }

    async fn refusal(api: &Arc<Background>, caller: &str) -> Option<ProblemType> {
        let caller = OwnCaller { principal: Principal::decode(caller), is_recorded: false };
        let answer = open(api, caller).send(requests::control_process().untyped()).await;
        answer.err().map(|error| error.problem_type().unwrap())
    }

    #[tokio::test]
    async fn a_copy_has_the_rights_of_its_caller_also_during_the_shutdown() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "admin:me:0123456789abcdef0123456789abcdef\n").unwrap();
        for api in [api(None), api(Some(Tokens::load(file.path()).unwrap()))] {
            assert_eq!(refusal(&api, "shop/me").await, Some(ProblemType::Forbidden));
            // A cancelled copy must still be able to clean up.
            api.shutdown.drain(Duration::from_secs(60)).await.unwrap();
            assert_eq!(refusal(&api, "nightly").await, None);
        }
    }
}
