//! Reaches the leaders of all shards, from the leader of one shard.

use std::time::Duration;

use nbd_front::RunError;
use nbd_model::command::encode_redirect_step;
use nbd_model::redirect::protocol::Shards;
use nbd_model::redirect::{Answer, Side};
use nbd_model::{CommandError, Outcome, Redirect, RedirectStep, Rejection, ShardId, ShardOrigin};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::redirect::{answer_of, answers_of, look_up_request, step_request};
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::{KnownCluster, moved_to, v1, with_timeout};
use nbd_service::LiveCluster;

use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::other_shards::{ShardCaller, describe};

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
    #[error("the shard was split")]
    Moved(ShardOrigin),
    #[error("the answer is incomplete or unexpected")]
    BadAnswer,
}

/// Uses the local replica for its own shard, and the service `Control` for all others.
#[derive(Debug)]
pub(super) struct Leaders {
    own: HostedShard,
    live: LiveCluster,
    remote: ShardCaller,
}

impl Leaders {
    pub(super) fn new(own: HostedShard, cluster: KnownCluster, addresses: Addresses) -> Self {
        let live = addresses.cluster().clone();
        Self { own, live, remote: ShardCaller::new(cluster, addresses) }
    }

    /// The next call goes to the shard of a split, which the map may lack.
    fn learn(&self, answer: &Answer) {
        if let Answer::Moved(origin) = answer {
            self.live.learn_split(*origin);
        }
    }

    /// Tries the configured nodes of `shard` in turn. Each forwards the call to its leader.
    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        shard: ShardId,
        call: impl Fn(ControlClient<Channel>) -> F,
    ) -> Result<T, CallFailed> {
        let (nodes, call) = (self.remote.nodes(shard), |it| call(ControlClient::new(it)));
        let is_moved = |status: &Status| moved_to(status).is_some();
        let reply = self.remote.call_in_turn(shard, nodes, CALL_TIMEOUT, is_moved, call).await;
        let reply = reply.map_err(|misses| CallFailed::Unreachable(describe(&misses)))?;
        let moved = |status| moved_to(&status).map_or(CallFailed::BadAnswer, CallFailed::Moved);
        reply.map(Response::into_inner).map_err(moved)
    }
}

impl Shards for Leaders {
    type Error = CallFailed;

    fn home_of(&self, name: &str) -> ShardId {
        self.live.current().shard_map().shard_of(name.as_bytes())
    }

    async fn look_up(
        &self,
        shard: ShardId,
        side: Side,
        redirects: &[Redirect],
    ) -> Result<Vec<Answer>, CallFailed> {
        let answers = if shard == self.own.group.shard() {
            let reader = self.own.group.reader();
            let read = || Vec::from_iter(redirects.iter().map(|it| reader.name_holder(&it.name)));
            let (holders, lineage) = (self.own.read_as_leader(read).await?, reader.lineage());
            let answer = |(redirect, holder)| side.answer(shard, &lineage, redirect, holder);
            redirects.iter().zip(holders).map(answer).collect()
        } else {
            let target = Some(self.remote.target(shard));
            let message = v1::LookUpNamesRequest { target, ..look_up_request(side, redirects) };
            let reply = self.call(shard, |mut client| {
                let request = with_timeout(CALL_TIMEOUT, message.clone());
                async move { client.look_up_names(request).await }
            });
            answers_of(reply.await?, redirects.len())
        };
        answers.iter().flatten().for_each(|answer| self.learn(answer));
        answers.ok_or(CallFailed::BadAnswer)
    }

    async fn commit(
        &self,
        shard: ShardId,
        step: RedirectStep,
        redirect: &Redirect,
    ) -> Result<Answer, CallFailed> {
        let answer = if shard == self.own.group.shard() {
            match self.own.group.run(encode_redirect_step(step, redirect)?).await? {
                Outcome::NameHolder(holder) => Some(Answer::Holder(holder)),
                Outcome::Rejected(Rejection::Moved) => {
                    let lineage = self.own.group.reader().lineage();
                    step.side().moved(&lineage, redirect).map(Answer::Moved)
                }
                _ => None,
            }
        } else {
            let target = Some(self.remote.target(shard));
            let message = v1::StepRedirectRequest { target, ..step_request(step, redirect) };
            let reply = self.call(shard, |mut client| {
                let request = with_timeout(CALL_TIMEOUT, message.clone());
                async move { client.step_redirect(request).await }
            });
            match reply.await {
                Err(CallFailed::Moved(origin)) => Some(Answer::Moved(origin)),
                reply => reply?.holder.and_then(answer_of),
            }
        };
        answer.inspect(|answer| self.learn(answer)).ok_or(CallFailed::BadAnswer)
    }
}
