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
use nbd_rpc::{v1, within};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::disk::failure::Failure;
use crate::group::handle::GroupHandle;
use crate::group::peers::Addresses;
use crate::members::formation::{AdminPeers, Oneself};
use crate::members::join::RemovedShards;
use crate::repair::resync::ResyncProgress;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a call to the leader through a peer.
const ASK_DEADLINE: Duration = Duration::from_secs(2);

/// A longer gap between two checks means that this process or machine was paused. Earlier
/// observations are then discarded.
const LOOK_GAP_MAX: Duration = Duration::from_secs(10);

/// Maximum delay before asking the leaders again for permission to exit.
const TURN_WAIT_MAX: Duration = Duration::from_secs(3600);

/// This node's state in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The replica was removed from the group.
    Gone,
    /// The replica is leading, forming, learning or resyncing.
    Busy,
    /// No current leader has reported on the replica.
    Unknown,
    /// Without this node the shard has no majority.
    Needed,
    /// The replica is active, and the shard has a majority without it.
    Counted,
    /// The replica is inactive, and the shard has a majority without it.
    Isolated,
}

/// Derives the state of the replica `me` from the leader's member list.
fn standing(me: ReplicaId, reply: &v1::MembersReply) -> Standing {
    let id = |member: &v1::Member| member.replica.as_ref().map(|replica| replica.id);
    let own = reply.members.iter().find(|member| id(member) == Some(me.get()));
    let voters = || reply.members.iter().filter(|member| member.voter);
    let others = voters().filter(|member| member.active && id(member) != Some(me.get())).count();
    match own {
        // `MemberWatch` handles a replica that is not listed.
        None => Standing::Unknown,
        Some(_) if reply.leader == me.get() => Standing::Busy,
        Some(own) if !own.voter || own.resyncing => Standing::Busy,
        Some(_) if others < voters().count() / 2 + 1 => Standing::Needed,
        Some(own) if own.active => Standing::Counted,
        Some(_) => Standing::Isolated,
    }
}

/// Tracks how long the node has been isolated. Uses no clock and no network.
#[derive(Debug)]
struct Rule {
    after: Duration,
    since: HashMap<ShardId, Instant>,
    looked: Option<Instant>,
}

impl Rule {
    fn new(after: Duration) -> Self {
        Self { after, since: HashMap::new(), looked: None }
    }

    /// Records the node's state in each shard. If the node should exit, returns the shard with the
    /// longest isolation, and its duration.
    fn look(
        &mut self,
        now: Instant,
        standings: &[(ShardId, Standing)],
    ) -> Option<(ShardId, Duration)> {
        if self.looked.is_some_and(|looked| now - looked > LOOK_GAP_MAX) {
            self.since.clear();
        }
        self.looked = Some(now);
        for &(shard, standing) in standings {
            match standing {
                Standing::Isolated => {
                    self.since.entry(shard).or_insert(now);
                }
                _ => {
                    self.since.remove(&shard);
                }
            }
        }
        let dispensable = |&(_, standing): &(ShardId, Standing)| {
            matches!(standing, Standing::Gone | Standing::Counted | Standing::Isolated)
        };
        if !standings.iter().all(dispensable) {
            return None;
        }
        let (shard, since) = self.since.iter().min_by_key(|(_, since)| **since)?;
        let lasted = now - *since;
        (lasted >= self.after).then_some((*shard, lasted))
    }
}

#[derive(Debug)]
pub(crate) struct WatchedShard {
    pub(crate) group: GroupHandle,
    pub(crate) resync: watch::Receiver<Option<ResyncProgress>>,
}

/// The task that decides whether the node should exit.
#[derive(Debug)]
pub(crate) struct IsolationWatch {
    pub(crate) after: Duration,
    pub(crate) shards: Vec<WatchedShard>,
    pub(crate) oneself: Arc<Oneself>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) removed: RemovedShards,
    pub(crate) failure: Failure,
    /// A random number that identifies this run of the process.
    pub(crate) incarnation: u64,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
    /// Receives the reason to exit.
    pub(crate) verdict: watch::Sender<Option<String>>,
}

impl IsolationWatch {
    /// Runs until the node should exit, or stops.
    pub(crate) async fn run(self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(Arc::new(self).watch()).await;
    }

    async fn watch(self: Arc<Self>) {
        let mut rule = Rule::new(self.after);
        let mut looks = tokio::time::interval(LOOK_INTERVAL);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut was_isolated = false;
        // The earliest time to ask the leaders for permission to exit.
        let mut ask_at = Instant::now();
        // The last logged delay, to avoid repeated log lines.
        let mut logged = None;
        loop {
            looks.tick().await;
            let standings = self.look().await;
            if self.failure.is_set() {
                return;
            }
            let isolated = standings.iter().find(|(_, it)| *it == Standing::Isolated);
            match (was_isolated, isolated) {
                (false, Some((shard, _))) => {
                    warn!(%shard, after = ?self.after, "the leader does not hear from this node");
                }
                (true, None) => {
                    info!("the leaders hear from this node again, or are not known");
                    logged = None;
                }
                _ => {}
            }
            was_isolated = isolated.is_some();
            if let Some((shard, lasted)) = rule.look(Instant::now(), &standings)
                && Instant::now() >= ask_at
            {
                if let Err(wait) = self.may_end(&standings).await {
                    if logged.replace(wait) != Some(wait) {
                        info!(retry_in = ?wait, "isolated, but not allowed to end yet");
                    }
                    ask_at = Instant::now() + wait;
                    continue;
                }
                let reason = format!(
                    "for {} s the leader of shard {shard} has not heard from this node, which \
                     hears of it: ending, so that a new process can begin",
                    lasted.as_secs()
                );
                error!(%reason, "isolated");
                self.verdict.send_replace(Some(reason));
                return;
            }
        }
    }

    /// Asks the leader of each shard for permission to exit. The error is the retry delay.
    async fn may_end(&self, standings: &[(ShardId, Standing)]) -> Result<(), Duration> {
        let mut shards: Vec<&WatchedShard> = self.shards.iter().collect();
        // All nodes ask in the same order, so that one of two competing nodes gets all permissions.
        shards.sort_by_key(|shard| shard.group.shard());
        for shard in shards {
            let id = shard.group.shard();
            if standings.contains(&(id, Standing::Gone)) {
                continue;
            }
            self.may_end_in(&shard.group).await?;
        }
        Ok(())
    }

    async fn may_end_in(&self, group: &GroupHandle) -> Result<(), Duration> {
        let request = v1::MayRestartRequest {
            to: self.oneself.address(group.shard()),
            node: self.oneself.node.to_string(),
            incarnation: self.incarnation,
        };
        // The leader may be unreachable from here, but any member forwards the call.
        for member in self.addresses.resolve(group.reader().replicas()) {
            if member.node == self.oneself.node {
                continue;
            }
            let Ok(mut client) = self.peers.client(&member.addresses.grpc) else { continue };
            let asked = client.may_restart(within(ASK_DEADLINE, request.clone()));
            let Ok(Ok(reply)) = tokio::time::timeout(ASK_DEADLINE, asked).await else { continue };
            let v1::MayRestartReply { granted, wait_ms } = reply.into_inner();
            if granted {
                return Ok(());
            }
            return Err(Duration::from_millis(wait_ms).clamp(LOOK_INTERVAL, TURN_WAIT_MAX));
        }
        // Without an answer, the node stays up.
        Err(LOOK_INTERVAL)
    }

    /// Checks the node's state in all shards concurrently.
    async fn look(self: &Arc<Self>) -> Vec<(ShardId, Standing)> {
        let mut looking = JoinSet::new();
        for place in 0..self.shards.len() {
            let watch = Arc::clone(self);
            looking.spawn(async move {
                let shard = &watch.shards[place];
                (shard.group.shard(), watch.look_at(shard).await)
            });
        }
        looking.join_all().await
    }

    async fn look_at(&self, shard: &WatchedShard) -> Standing {
        let (group, status) = (&shard.group, shard.group.status());
        if self.removed.contains(group.shard()) {
            return Standing::Gone;
        }
        let Some(formation) = group.reader().formation() else { return Standing::Busy };
        let resyncing = shard.resync.borrow().is_some();
        if status.role == Role::Leader || !status.voter || resyncing {
            return Standing::Busy;
        }
        let replies = self.ask(group).await;
        // Trust the highest term, because a partitioned leader may not know that it was deposed.
        let newest = replies.into_iter().max_by_key(|reply| reply.term);
        match newest {
            Some(reply) if reply.term >= status.term.0 => standing(formation.replica, &reply),
            _ => Standing::Unknown,
        }
    }

    /// Requests the leader's member list through each of the other members.
    async fn ask(&self, group: &GroupHandle) -> Vec<v1::MembersReply> {
        let members = self.addresses.resolve(group.reader().replicas());
        let mut asking = JoinSet::new();
        for member in members.into_iter().filter(|member| member.node != self.oneself.node) {
            let Ok(mut client) = self.peers.client(&member.addresses.grpc) else { continue };
            let request = v1::MembersRequest { to: self.oneself.address(group.shard()) };
            asking.spawn(async move {
                // Enforce the deadline locally too, because the request may never leave this node.
                let asked = client.members(within(ASK_DEADLINE, request));
                let asked = tokio::time::timeout(ASK_DEADLINE, asked).await;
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

    fn said(leader: u64, members: Vec<v1::Member>) -> Standing {
        let me = ReplicaId::new(3).unwrap();
        standing(me, &v1::MembersReply { leader, members, ..Default::default() })
    }

    #[test]
    fn the_leader_says_how_this_replica_stands() {
        let all = |three| vec![member(1, true), member(2, true), member(3, three)];
        assert_eq!(said(1, all(true)), Standing::Counted);
        assert_eq!(said(1, all(false)), Standing::Isolated);
        assert_eq!(said(3, all(true)), Standing::Busy, "it leads");
        let two = |three| vec![member(1, true), member(2, false), member(3, three)];
        assert_eq!(said(1, two(true)), Standing::Needed);
        assert_eq!(said(1, two(false)), Standing::Needed, "the shard has no majority at all");
        assert_eq!(said(1, vec![member(1, true), member(2, true)]), Standing::Unknown);
        let learning = v1::Member { voter: false, ..member(3, false) };
        assert_eq!(said(1, vec![member(1, true), member(2, true), learning]), Standing::Busy);
        let fetching = v1::Member { resyncing: true, ..member(3, false) };
        assert_eq!(said(1, vec![member(1, true), member(2, true), fetching]), Standing::Busy);
    }

    /// Feeds the rule the states from `at` once a second. Returns the second in which the node
    /// exits.
    fn ends(seconds: u64, at: impl Fn(u64) -> Vec<(ShardId, Standing)>) -> Option<u64> {
        let (mut rule, began) = (Rule::new(AFTER), Instant::now());
        (0..seconds)
            .find(|second| rule.look(began + Duration::from_secs(*second), &at(*second)).is_some())
    }

    #[test]
    fn it_ends_after_the_time_and_not_before() {
        let always = |standing| move |_| vec![(A, standing)];
        assert_eq!(ends(60, always(Standing::Isolated)), Some(10));
        for never in
            [Standing::Gone, Standing::Busy, Standing::Unknown, Standing::Needed, Standing::Counted]
        {
            assert_eq!(ends(60, always(never)), None, "{never:?}");
        }
    }

    #[test]
    fn any_other_word_begins_the_time_anew() {
        let broken = |other| {
            move |second| vec![(A, if second % 8 == 7 { other } else { Standing::Isolated })]
        };
        for other in [Standing::Counted, Standing::Unknown, Standing::Needed, Standing::Busy] {
            assert_eq!(ends(120, broken(other)), None, "{other:?}");
        }
        let recovers =
            |second| vec![(A, if second == 5 { Standing::Counted } else { Standing::Isolated })];
        assert_eq!(ends(60, recovers), Some(16));
    }

    #[test]
    fn no_other_shard_may_suffer() {
        let with = |other| move |_| vec![(A, Standing::Isolated), (B, other)];
        for harmless in [Standing::Gone, Standing::Counted, Standing::Isolated] {
            assert_eq!(ends(60, with(harmless)), Some(10), "{harmless:?}");
        }
        for needed in [Standing::Busy, Standing::Needed, Standing::Unknown] {
            assert_eq!(ends(60, with(needed)), None, "{needed:?}");
        }
        // The node exits as soon as the other shard allows it.
        let later = |second| {
            let other = if second < 20 { Standing::Busy } else { Standing::Counted };
            vec![(A, Standing::Isolated), (B, other)]
        };
        assert_eq!(ends(60, later), Some(20));
    }

    #[test]
    fn a_node_that_stood_still_knows_nothing_of_the_time_in_between() {
        let (mut rule, began) = (Rule::new(AFTER), Instant::now());
        let mut look = |second| {
            rule.look(began + Duration::from_secs(second), &[(A, Standing::Isolated)]).is_some()
        };
        assert!(!look(0) && !look(1));
        assert!(!look(100), "it was stopped for as long");
        assert!(!look(105) && look(110));
    }
}
