//! Makes an isolated node exit, so that its supervisor restarts it.
//!
//! An isolated node runs but does not take part in a shard, for example because a connection is
//! stuck. This goes unnoticed until the next fault. A new process has new connections, and most
//! orchestrators also reschedule it. The node checks once a second, and exits if all of this holds:
//!
//! - For the whole configured time, the leader of one shard has reported this replica as inactive.
//!   The node asks through any reachable peer, and the leader first confirms its majority.
//! - The leaders of all local shards have just reported an active majority without this node.
//! - All these leaders permit the exit. They permit one node at a time, and double the delay for a
//!   node that is isolated again after its restart (`restart_turns`).
//! - The node leads no shard, and its disk has not failed.
//! - No local replica is forming, learning or resyncing, because a new process would start over.
//!
//! Missing information prevents the exit. A node that reaches no peer stays up, and so do all nodes
//! of a cluster without a majority. An exit loses no acknowledged data: the data is on disk, and
//! the node stops gracefully.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_consensus::Role;
use nbd_model::{ReplicaId, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::{v1, with_timeout};
use nbd_service::tasks::TaskSet;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::members::formation::{AdminPeers, NodeIdentity};
use crate::members::join::RemovedShards;
use crate::registry::{HostedReplica, Replicas};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a call to the leader through a peer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A longer gap between two checks means that this process or machine was paused. Earlier
/// observations are then discarded.
const CHECK_GAP_MAX: Duration = Duration::from_secs(10);

/// Maximum delay before asking the leaders again for permission to exit.
const TURN_WAIT_MAX: Duration = Duration::from_secs(3600);

/// This node's state in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IsolationState {
    /// The replica was removed from the group.
    Removed,
    /// The replica is leading, forming, learning or resyncing.
    Busy,
    /// No current leader has reported on the replica.
    Unknown,
    /// Without this node the shard has no majority.
    Needed,
    /// The replica is active, and the shard has a majority without it.
    Active,
    /// The replica is inactive, and the shard has a majority without it.
    Isolated,
}

/// Derives the state of the replica `me` from the leader's member list.
fn isolation_state(me: ReplicaId, reply: &v1::MembersReply) -> IsolationState {
    let id = |member: &v1::Member| member.replica.as_ref().map(|replica| replica.id);
    let own = reply.members.iter().find(|member| id(member) == Some(me.get()));
    let voters = || reply.members.iter().filter(|member| member.voter);
    let others = voters().filter(|member| member.active && id(member) != Some(me.get())).count();
    match own {
        // `MemberWatch` handles a replica that is not listed.
        None => IsolationState::Unknown,
        Some(_) if reply.leader == me.get() => IsolationState::Busy,
        Some(own) if !own.voter || own.resyncing => IsolationState::Busy,
        Some(_) if others < voters().count() / 2 + 1 => IsolationState::Needed,
        Some(own) if own.active => IsolationState::Active,
        Some(_) => IsolationState::Isolated,
    }
}

/// Tracks how long the node has been isolated. Uses no clock and no network.
#[derive(Debug)]
struct IsolationRule {
    after: Duration,
    since: HashMap<ShardId, Instant>,
    checked_at: Option<Instant>,
}

impl IsolationRule {
    fn new(after: Duration) -> Self {
        Self { after, since: HashMap::new(), checked_at: None }
    }

    /// Records the node's state in each shard. If the node should exit, returns the shard with the
    /// longest isolation, and its duration.
    fn check(
        &mut self,
        now: Instant,
        states: &[(ShardId, IsolationState)],
    ) -> Option<(ShardId, Duration)> {
        if self.checked_at.is_some_and(|checked_at| now - checked_at > CHECK_GAP_MAX) {
            self.since.clear();
        }
        self.checked_at = Some(now);
        let isolated = states.iter().filter(|(_, state)| *state == IsolationState::Isolated);
        let since = |&(shard, _): &_| (shard, self.since.get(&shard).copied().unwrap_or(now));
        self.since = isolated.map(since).collect();
        let dispensable = |&(_, state): &(ShardId, IsolationState)| {
            matches!(
                state,
                IsolationState::Removed | IsolationState::Active | IsolationState::Isolated
            )
        };
        if !states.iter().all(dispensable) {
            return None;
        }
        let (shard, since) = self.since.iter().min_by_key(|(_, since)| **since)?;
        let lasted = now - *since;
        (lasted >= self.after).then_some((*shard, lasted))
    }
}

/// The task that decides whether the node should exit.
#[derive(Debug)]
pub(crate) struct IsolationWatch {
    pub(crate) after: Duration,
    pub(crate) shards: Replicas,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) removed: RemovedShards,
    pub(crate) failure: Failure,
    /// A random number that identifies this run of the process.
    pub(crate) incarnation: u64,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
    /// Receives the reason to exit.
    pub(crate) exit_reason: watch::Sender<Option<String>>,
}

impl IsolationWatch {
    /// Runs until the node should exit, or stops.
    pub(crate) async fn run(self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(Arc::new(self).watch()).await;
    }

    async fn watch(self: Arc<Self>) {
        let mut rule = IsolationRule::new(self.after);
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut was_isolated = false;
        // The earliest time to ask the leaders for permission to exit.
        let mut ask_at = Instant::now();
        // The last logged delay, to avoid repeated log lines.
        let mut logged = None;
        loop {
            ticks.tick().await;
            let states = self.check().await;
            if self.failure.is_set() {
                return;
            }
            let isolated = states.iter().find(|(_, it)| *it == IsolationState::Isolated);
            match (was_isolated, isolated) {
                (false, Some((shard, _))) => {
                    warn!(%shard, after = ?self.after, "isolation from the leader detected");
                }
                (true, None) => {
                    info!("isolation no longer detected");
                    logged = None;
                }
                _ => {}
            }
            was_isolated = isolated.is_some();
            if let Some((shard, lasted)) = rule.check(Instant::now(), &states)
                && Instant::now() >= ask_at
            {
                if let Err(wait) = self.may_exit(&states).await {
                    if logged.replace(wait) != Some(wait) {
                        info!(retry_in = ?wait, "isolated, but not allowed to exit yet");
                    }
                    ask_at = Instant::now() + wait;
                    continue;
                }
                let reason = format!(
                    "for {} s the leader of shard {shard} has received nothing from this node: \
                     exiting, so that the supervisor restarts the node",
                    lasted.as_secs()
                );
                error!(%reason, "isolated");
                self.exit_reason.send_replace(Some(reason));
                return;
            }
        }
    }

    /// Asks the leader of each shard for permission to exit. The error is the retry delay.
    async fn may_exit(&self, states: &[(ShardId, IsolationState)]) -> Result<(), Duration> {
        if is_planted(Fault::ExitWithoutTurn) {
            return Ok(());
        }
        // All nodes ask in the same order, so that one of two competing nodes gets all permissions.
        for shard in self.shards.all() {
            let id = shard.group.shard();
            if states.contains(&(id, IsolationState::Removed)) {
                continue;
            }
            self.may_exit_shard(&shard.group).await?;
        }
        Ok(())
    }

    async fn may_exit_shard(&self, group: &GroupHandle) -> Result<(), Duration> {
        let request = v1::MayRestartRequest {
            to: self.identity.address(group.shard()),
            node: self.identity.node.to_string(),
            incarnation: self.incarnation,
        };
        // The leader may be unreachable from here, but any member forwards the call.
        for member in self.addresses.resolve(group.reader().replicas()) {
            if member.node == self.identity.node {
                continue;
            }
            let Ok(mut client) = self.peers.client(Some(&member.node), &member.addresses.grpc)
            else {
                continue;
            };
            let asked = client.may_restart(with_timeout(CALL_TIMEOUT, request.clone()));
            let Ok(Ok(reply)) = tokio::time::timeout(CALL_TIMEOUT, asked).await else { continue };
            let v1::MayRestartReply { granted, wait_ms } = reply.into_inner();
            if granted {
                return Ok(());
            }
            return Err(Duration::from_millis(wait_ms).clamp(CHECK_INTERVAL, TURN_WAIT_MAX));
        }
        // Without an answer, the node stays up.
        Err(CHECK_INTERVAL)
    }

    /// Checks the node's state in all shards concurrently.
    async fn check(self: &Arc<Self>) -> Vec<(ShardId, IsolationState)> {
        let mut checks = TaskSet::new();
        for shard in self.shards.all() {
            let watch = Arc::clone(self);
            checks.spawn(async move { (shard.group.shard(), watch.check_shard(&shard).await) });
        }
        checks.join_all().await
    }

    async fn check_shard(&self, shard: &HostedReplica) -> IsolationState {
        let (group, status) = (&shard.group, shard.group.status());
        if self.removed.contains(group.shard()) {
            return IsolationState::Removed;
        }
        let Some(formation) = group.reader().formation() else { return IsolationState::Busy };
        let resyncing = shard.resync.borrow().is_some();
        if status.role == Role::Leader || !status.voter || resyncing {
            return IsolationState::Busy;
        }
        let replies = self.fetch_members(group).await;
        // Trust the highest term, because a partitioned leader may not know that it was deposed.
        let newest = replies.into_iter().max_by_key(|reply| reply.term);
        match newest {
            Some(reply) if reply.term >= status.term.0 => {
                isolation_state(formation.replica, &reply)
            }
            _ => IsolationState::Unknown,
        }
    }

    /// Requests the leader's member list through each of the other members.
    async fn fetch_members(&self, group: &GroupHandle) -> Vec<v1::MembersReply> {
        let members = self.addresses.resolve(group.reader().replicas());
        let mut asking = TaskSet::new();
        for member in members.into_iter().filter(|member| member.node != self.identity.node) {
            let Ok(mut client) = self.peers.client(Some(&member.node), &member.addresses.grpc)
            else {
                continue;
            };
            let request = v1::MembersRequest { to: self.identity.address(group.shard()) };
            asking.spawn(async move {
                // Enforce the deadline locally too, because the request may never leave this node.
                let asked = client.members(with_timeout(CALL_TIMEOUT, request));
                let asked = tokio::time::timeout(CALL_TIMEOUT, asked).await;
                asked.ok()?.ok().map(tonic::Response::into_inner)
            });
        }
        let mut replies = Vec::new();
        while let Some(reply) = asking.join_next().await {
            replies.extend(reply.ok().flatten());
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(10);
    const A: ShardId = ShardId(0);
    const B: ShardId = ShardId(1);

    fn member(id: u64, active: bool) -> v1::Member {
        let replica = Some(v1::ReplicaInfo { id, ..Default::default() });
        v1::Member { replica, voter: true, active, ..Default::default() }
    }

    fn state_from(leader: u64, members: Vec<v1::Member>) -> IsolationState {
        let me = ReplicaId::new(3).unwrap();
        isolation_state(me, &v1::MembersReply { leader, members, ..Default::default() })
    }

    #[test]
    fn the_state_follows_from_the_member_list() {
        let all = |three| vec![member(1, true), member(2, true), member(3, three)];
        assert_eq!(state_from(1, all(true)), IsolationState::Active);
        assert_eq!(state_from(1, all(false)), IsolationState::Isolated);
        assert_eq!(state_from(3, all(true)), IsolationState::Busy, "it leads");
        let two = |three| vec![member(1, true), member(2, false), member(3, three)];
        assert_eq!(state_from(1, two(true)), IsolationState::Needed);
        assert_eq!(
            state_from(1, two(false)),
            IsolationState::Needed,
            "the shard has no majority at all"
        );
        assert_eq!(state_from(1, vec![member(1, true), member(2, true)]), IsolationState::Unknown);
        let learning = v1::Member { voter: false, ..member(3, false) };
        assert_eq!(
            state_from(1, vec![member(1, true), member(2, true), learning]),
            IsolationState::Busy
        );
        let fetching = v1::Member { resyncing: true, ..member(3, false) };
        assert_eq!(
            state_from(1, vec![member(1, true), member(2, true), fetching]),
            IsolationState::Busy
        );
    }

    /// Feeds the rule the states from `at` once a second. Returns the second in which the node
    /// exits.
    fn exit_second(
        seconds: u64,
        at: impl Fn(u64) -> Vec<(ShardId, IsolationState)>,
    ) -> Option<u64> {
        let (mut rule, began) = (IsolationRule::new(AFTER), Instant::now());
        (0..seconds)
            .find(|second| rule.check(began + Duration::from_secs(*second), &at(*second)).is_some())
    }

    #[test]
    fn the_node_exits_exactly_after_the_configured_time() {
        let always = |state| move |_| vec![(A, state)];
        assert_eq!(exit_second(60, always(IsolationState::Isolated)), Some(10));
        for never in [
            IsolationState::Removed,
            IsolationState::Busy,
            IsolationState::Unknown,
            IsolationState::Needed,
            IsolationState::Active,
        ] {
            assert_eq!(exit_second(60, always(never)), None, "{never:?}");
        }
    }

    #[test]
    fn any_other_state_resets_the_timer() {
        let broken = |other| {
            move |second| vec![(A, if second % 8 == 7 { other } else { IsolationState::Isolated })]
        };
        for other in [
            IsolationState::Active,
            IsolationState::Unknown,
            IsolationState::Needed,
            IsolationState::Busy,
        ] {
            assert_eq!(exit_second(120, broken(other)), None, "{other:?}");
        }
        let recovers = |second| {
            vec![(A, if second == 5 { IsolationState::Active } else { IsolationState::Isolated })]
        };
        assert_eq!(exit_second(60, recovers), Some(16));
    }

    #[test]
    fn another_shard_can_prevent_the_exit() {
        let with = |other| move |_| vec![(A, IsolationState::Isolated), (B, other)];
        for harmless in [IsolationState::Removed, IsolationState::Active, IsolationState::Isolated]
        {
            assert_eq!(exit_second(60, with(harmless)), Some(10), "{harmless:?}");
        }
        for needed in [IsolationState::Busy, IsolationState::Needed, IsolationState::Unknown] {
            assert_eq!(exit_second(60, with(needed)), None, "{needed:?}");
        }
        // The node exits as soon as the other shard allows it.
        let later = |second| {
            let other = if second < 20 { IsolationState::Busy } else { IsolationState::Active };
            vec![(A, IsolationState::Isolated), (B, other)]
        };
        assert_eq!(exit_second(60, later), Some(20));
    }

    #[test]
    fn a_pause_of_the_process_resets_the_timer() {
        let (mut rule, began) = (IsolationRule::new(AFTER), Instant::now());
        let mut check = |second| {
            rule.check(began + Duration::from_secs(second), &[(A, IsolationState::Isolated)])
                .is_some()
        };
        assert!(!check(0) && !check(1));
        assert!(!check(100), "the process was paused");
        assert!(!check(105) && check(110));
    }
}
