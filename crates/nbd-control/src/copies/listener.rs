//! A private port on which this process calls its own API.
//!
//! The public port would not do. It closes when the shutdown begins, and its tokens and
//! certificates cannot stand for the caller of a restore.

use std::net::Ipv4Addr;
use std::sync::Arc;

use nbd_api_client::{Client, Server, Token};
use nbd_service::http::serve_http;
use nbd_service::tasks;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::http::own_calls;
use crate::service::scope::OwnCaller;
use crate::service::state::Api;

/// Serves one caller until it is dropped.
#[derive(Debug)]
pub(super) struct Listener {
    /// Has the only token that the port accepts. No other port knows this token.
    pub(super) client: Client,
    _stop: DropGuard,
}

impl Listener {
    pub(super) async fn open(api: &Arc<Api>, caller: OwnCaller) -> anyhow::Result<Self> {
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", socket.local_addr()?);
        let server = url.parse::<Server>().map_err(anyhow::Error::msg)?;
        let token = nbd_ca::new_secret();
        let client = Client::new(server, Some(Token::new(&token.0, "the control API")?), None)?;
        let (router, stop) = (own_calls::router(api, token, caller), CancellationToken::new());
        tasks::spawn(serve_http(socket, router, None, stop.clone()));
        Ok(Self { client, _stop: stop.drop_guard() })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use nbd_access::Principal;
    use nbd_api::ProblemType;
    use nbd_api_client::requests;
    use nbd_rpc::{OwnRole, Security};
    use nbd_service::workers::run_blocking;
    use nbd_service::{ClusterConfig, LiveCluster, Shutdown};

    use super::*;
    use crate::config::tests::CLUSTER;
    use crate::tokens::Tokens;
    use nbd_health::cluster::Cluster;

    const ADMIN: &str = "0123456789abcdef0123456789abcdef";

    /// No request of the test needs a node.
    fn api(tokens: Option<Tokens>) -> Arc<Api> {
        let config = ClusterConfig::from_toml(CLUSTER, "cluster.toml".as_ref()).unwrap();
        let security = Security::new(None, config.name(), OwnRole::Control);
        let cluster = Cluster::new(LiveCluster::fixed(config), security, Duration::from_secs(1));
        Arc::new(Api::new(cluster, tokens, Vec::new(), None, Shutdown::new()))
    }

    async fn open(api: &Arc<Api>, caller: &str) -> Listener {
        let caller = OwnCaller { principal: Principal::decode(caller), is_recorded: false };
        Listener::open(api, caller).await.unwrap()
    }

    async fn refusal(client: &Client) -> Option<ProblemType> {
        let client = client.clone();
        let answer = run_blocking(move || client.ask(&requests::control_process())).await;
        answer.err().map(|error| error.problem_type().unwrap())
    }

    #[tokio::test]
    async fn only_its_own_client_is_served_with_the_rights_of_its_caller() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("admin:me:{ADMIN}\n")).unwrap();
        for api in [api(None), api(Some(Tokens::load(file.path()).unwrap()))] {
            let (job, project) = (open(&api, "nightly").await, open(&api, "shop/me").await);
            assert_eq!(refusal(&project.client).await, Some(ProblemType::Forbidden));
            for token in [None, Some(Token::new(ADMIN, "the test").unwrap())] {
                let other = Client::new(job.client.server().clone(), token, None).unwrap();
                assert_eq!(refusal(&other).await, Some(ProblemType::Unauthorized));
            }
            // A cancelled copy must still be able to clean up.
            api.shutdown.drain(Duration::from_secs(60)).await.unwrap();
            assert_eq!(refusal(&job.client).await, None);
        }
    }
}
