//! Reaches the leaders of all shards, from the leader of one shard.

use std::time::Duration;

use nbd_front::RunError;
use nbd_model::command::encode_redirect_step;
use nbd_model::redirect::protocol::Shards;
use nbd_model::{CommandError, NameHolder, Outcome, Redirect, RedirectStep, ShardId, shard_of};
use nbd_rpc::redirect::{holders_of, look_up_request, step_request};
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::{Channels, KnownCluster, reason, v1, with_timeout};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::group::peers::Addresses;
use crate::sessions::hosted::HostedShard;

/// How long one node may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a call to a leader failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallFailed {
    #[error(transparent)]
    Local(#[from] RunError),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("no node of the shard answers: {0}")]
    Unreachable(String),
    #[error("the answer is incomplete or unexpected")]
    BadAnswer,
}

/// Uses the local replica for its own shard, and the service `Control` for all others.
#[derive(Debug)]
pub(super) struct Leaders {
    own: HostedShard,
    cluster: KnownCluster,
    addresses: Addresses,
    channels: Channels,
}

impl Leaders {
    pub(super) fn new(own: HostedShard, cluster: KnownCluster, addresses: Addresses) -> Self {
        let channels = Channels::new(cluster.security());
        Self { own, cluster, addresses, channels }
    }

    fn target(&self, shard: ShardId) -> v1::ShardTarget {
        v1::ShardTarget { cluster: self.cluster.label(shard), shard: shard.0, ..Default::default() }
    }

    /// Tries the configured nodes of `shard` in turn. Each forwards the call to its leader.
    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        shard: ShardId,
        call: impl Fn(ControlClient<Channel>) -> F,
    ) -> Result<T, CallFailed> {
        let config = self.addresses.cluster().current();
        let mut last_error = "none is configured".to_owned();
        for node in config.replicas(shard) {
            let Some(addresses) = self.addresses.of(node) else { continue };
            let Ok(channel) = self.channels.to(Some(node), &addresses.grpc) else { continue };
            last_error = match timeout(CALL_TIMEOUT, call(ControlClient::new(channel))).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) => format!("{node}: {}", reason(&status)),
                Err(elapsed) => format!("{node}: {elapsed}"),
            };
        }
        Err(CallFailed::Unreachable(last_error))
    }
}

impl Shards for Leaders {
    type Error = CallFailed;

    fn home_of(&self, name: &str) -> ShardId {
        shard_of(name.as_bytes(), self.own.hosting.shard_count)
    }

    async fn look_up(
        &self,
        shard: ShardId,
        redirects: &[Redirect],
    ) -> Result<Vec<NameHolder>, CallFailed> {
        if shard == self.own.group.shard() {
            let reader = self.own.group.reader();
            let read = || redirects.iter().map(|it| reader.name_holder(&it.name)).collect();
            return Ok(self.own.read_as_leader(read).await?);
        }
        let target = Some(self.target(shard));
        let message = v1::LookUpNamesRequest { target, ..look_up_request(redirects) };
        let reply = self.call(shard, |mut client| {
            let request = with_timeout(CALL_TIMEOUT, message.clone());
            async move { client.look_up_names(request).await }
        });
        holders_of(reply.await?, redirects.len()).ok_or(CallFailed::BadAnswer)
    }

    async fn commit(
        &self,
        shard: ShardId,
        step: RedirectStep,
        redirect: &Redirect,
    ) -> Result<NameHolder, CallFailed> {
        if shard == self.own.group.shard() {
            return match self.own.group.run(encode_redirect_step(step, redirect)?).await? {
                Outcome::NameHolder(holder) => Ok(holder),
                _ => Err(CallFailed::BadAnswer),
            };
        }
        let target = Some(self.target(shard));
        let message = v1::StepRedirectRequest { target, ..step_request(step, redirect) };
        let reply = self.call(shard, |mut client| {
            let request = with_timeout(CALL_TIMEOUT, message.clone());
            async move { client.step_redirect(request).await }
        });
        reply.await?.holder.map(Into::into).ok_or(CallFailed::BadAnswer)
    }
}
