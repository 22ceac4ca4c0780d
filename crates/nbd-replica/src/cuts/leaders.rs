//! Carries the calls of a cut to the leaders of all shards, on this node or another.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_model::cut::protocol::Shards;
use nbd_model::cut::{Call, CutId, Reply};
use nbd_model::{Rejection, ShardId, VolumeId};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::{CutError, HostedShard};
use nbd_rpc::cut::{call_to_wire, reply_from_wire, reply_to_wire};
use nbd_rpc::{KnownCluster, is_refusal, v1, why_not_begun, with_timeout};
use nbd_service::LiveCluster;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use crate::control_service::{encode_error, run_error, snapshot_view};
use crate::other_shards::{HEDGE_DELAY, ShardCaller};
use crate::registry::Replicas;

/// How long a shard may take to answer. That is enough for an election, or for the longest hold.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// After this time, a change also goes to the next node. Each repetition costs a log entry.
const CHANGE_HEDGE_DELAY: Duration = Duration::from_secs(1);

/// The longest random pause after two cuts have met, so that they do not meet again.
const BACKOFF_MS_MAX: u64 = 100;

/// Reaches the leader of any shard.
#[derive(Debug)]
pub(crate) struct Leaders {
    local: Replicas,
    remote: ShardCaller,
    live: LiveCluster,
}

/// The calls of one request.
#[derive(Debug)]
pub(crate) struct CutCalls<'a> {
    leaders: &'a Leaders,
    seen: Mutex<Seen>,
}

/// What the calls of one request have shown, besides the replies that the protocol needs.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// The cuts that have reached their take.
    pub(super) cuts: BTreeSet<CutId>,
    /// The visible snapshots, by their id.
    pub(super) visible: BTreeMap<VolumeId, v1::VolumeSnapshot>,
    /// The names of the volumes that have caused a refusal.
    pub(super) names: BTreeMap<VolumeId, String>,
    /// The pause before the next cut.
    backoff: Option<Duration>,
}

/// Executes a call on a shard that this node leads.
pub(crate) async fn answer(shard: &HostedShard, call: &Call) -> Result<v1::StepCutReply, Status> {
    let reply = shard.answer_cut(call).await.map_err(|error| match error {
        CutError::Leader(error) => run_error(&error),
        CutError::NoSpace => Status::resource_exhausted(format!(
            "a disk of shard {} is full, and a group of snapshots needs space: free some first",
            shard.group.shard()
        )),
    })?;
    let (mut wire, reader) = (reply_to_wire(&reply), shard.group.reader());
    let view = |snapshot: &v1::CutSnapshot| {
        let info = reader.volume_snapshot(VolumeId(snapshot.id))?;
        Some(snapshot_view(reader, &reader.volume(info.volume)?, &info))
    };
    wire.visible = wire.snapshots.iter().filter_map(view).collect();
    if let Some(refusal) = &mut wire.refusal {
        refusal.volume_name = reader.export_name(VolumeId(refusal.volume)).unwrap_or_default();
    }
    Ok(wire)
}

/// Whether no other node of the shard would answer differently.
fn is_final(result: &Result<v1::StepCutReply, Status>) -> bool {
    result.as_ref().err().is_none_or(|it| is_refusal(it) && why_not_begun(it).is_none())
}

impl Leaders {
    pub(crate) fn new(local: Replicas, cluster: KnownCluster, addresses: Addresses) -> Self {
        let live = addresses.cluster().clone();
        Self { local, remote: ShardCaller::new(cluster, addresses), live }
    }

    /// Repeats the call until the leader answers.
    async fn send(&self, shard: ShardId, call: &Call) -> Result<v1::StepCutReply, Status> {
        let led = self.local.get(shard).filter(|it| it.hosted.group.route().borrow().serving);
        if let Some(replica) = led {
            let result = answer(&replica.hosted, call).await;
            if is_final(&result) {
                return result;
            }
        }
        let target = Some(self.remote.target(shard));
        let message = v1::StepCutRequest { target, ..call_to_wire(call).map_err(encode_error)? };
        let hedge_delay = match call {
            Call::Ask(_) | Call::LookUp(..) => HEDGE_DELAY,
            Call::Take(..) | Call::Step(_) => CHANGE_HEDGE_DELAY,
        };
        let reply = self.remote.call_hedged(shard, hedge_delay, |mut client| {
            let request = with_timeout(CALL_TIMEOUT, message.clone());
            async move {
                Some(client.step_cut(request).await.map(Response::into_inner)).filter(is_final)
            }
        });
        let reply = reply.await?;
        // A detour through a follower would prolong the holds of the next round.
        if let Ok(leader) = reply.leader.parse() {
            self.remote.prefer(shard, &leader);
        }
        Ok(reply)
    }
}

impl<'a> CutCalls<'a> {
    pub(crate) fn new(leaders: &'a Leaders) -> Self {
        Self { leaders, seen: Mutex::default() }
    }

    pub(super) fn into_seen(self) -> Seen {
        self.seen.into_inner()
    }

    fn receive(&self, wire: v1::StepCutReply) -> Option<Reply> {
        let (reply, mut seen) = (reply_from_wire(&wire)?, self.seen.lock());
        seen.visible.extend(wire.visible.into_iter().map(|it| (VolumeId(it.id), it)));
        seen.names.extend(wire.refusal.map(|it| (VolumeId(it.volume), it.volume_name)));
        match &reply {
            // The next call goes to the shard of a split, which the map may lack.
            Reply::Moved(moved) => {
                for (_, origin) in moved {
                    self.leaders.live.learn_split(*origin);
                }
            }
            Reply::Refused(_, Rejection::Busy) => {
                seen.backoff = Some(Duration::from_millis(rand::random_range(0..BACKOFF_MS_MAX)));
            }
            _ => {}
        }
        Some(reply)
    }
}

impl Shards for CutCalls<'_> {
    type Error = Status;

    fn new_cut(&self) -> CutId {
        CutId(rand::random())
    }

    async fn call(&self, shard: ShardId, call: Call) -> Result<Reply, Status> {
        if let Call::Take(take, _) = &call {
            self.seen.lock().cuts.insert(take.cut.id);
        }
        let backoff = self.seen.lock().backoff.take_if(|_| matches!(call, Call::Ask(_)));
        if let Some(pause) = backoff {
            sleep(pause).await;
        }
        let Ok(result) = timeout(CALL_TIMEOUT, self.leaders.send(shard, &call)).await else {
            return Err(Status::unavailable(format!(
                "shard {shard} does not answer, or still waits for a checkpoint: check `nbdctl \
                 health`, and try again"
            )));
        };
        let malformed = || Status::internal(format!("the reply of shard {shard} is malformed"));
        self.receive(result?).ok_or_else(malformed)
    }
}
