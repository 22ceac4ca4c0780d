//! A replica that was not there from the start: how it gets its id, and then its vote; and how a
//! replica finds out that it is no longer wanted.

mod notes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::{LogIndex, ReplicaId, ShardId};
use nbd_rpc::error::Refusal;
use nbd_rpc::identity::{directory_to_bytes, replica_id};
use nbd_rpc::{v1, within};
use nbd_store::Formation;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::group::handle::GroupHandle;
use crate::members::formation::{AdminPeers, Former, Oneself, record_from_wire};
use crate::repair::resync::ResyncProgress;
use crate::repair::scrub::Comparer;

pub(crate) use self::notes::GiveUpNotes;

/// Time for an answer to a call that commits entries: several elections.
const COMMIT_DEADLINE: Duration = Duration::from_secs(10);

/// The first wait before trying again; doubled each time.
const RETRY_MIN: Duration = Duration::from_millis(200);

/// The longest wait before trying again.
const RETRY_MAX: Duration = Duration::from_secs(3);

/// Time between a member's looks at itself.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Time without a leader, or as no member, after which a replica asks others whether it still
/// belongs to the group. Elections are over long before.
const DOUBT_AFTER: Duration = Duration::from_secs(5);

/// Time without a leader after which a replica that has lost acknowledged entries gives up its id.
/// By then, the leader has noticed that the replica is silent.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

/// Committed entries that a learner may lack and still ask for its vote: what a busy leader commits
/// while the answer travels.
const LAG_MAX: u64 = 4096;

/// Time between log lines about a failure that goes on.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Time for which a node that joins may be refused without a warning: its group may still take its
/// earlier replica for alive, or elect a leader.
const PATIENCE: Duration = Duration::from_secs(10);

impl Former {
    /// Gets an id of its own for this directory, from whichever contact leads to the leader. Tries
    /// for ever.
    pub(crate) async fn join(&self, shard: ShardId, contacts: &[String]) -> Formation {
        let (began, mut wait, mut logged) = (Instant::now(), RETRY_MIN, None);
        loop {
            let mut refusals = Vec::new();
            for contact in contacts {
                match join_through(&self.peers, &self.oneself, shard, None, contact).await {
                    Ok(formation) => return formation,
                    Err(status) => refusals.push(nbd_rpc::reason(&status)),
                }
            }
            let state = (began.elapsed() >= PATIENCE, refusals);
            if logged.as_ref() != Some(&state) {
                let (lasts, refusals) = &state;
                if *lasts {
                    warn!(%shard, ?refusals, "cannot join the group: see each node's reason");
                } else {
                    info!(%shard, ?refusals, "cannot join the group yet");
                }
                logged = Some(state);
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(RETRY_MAX);
        }
    }
}

/// Has the group take this node in, by way of the node at `grpc`. The answer is the same for as
/// long as the group has a replica of this directory, unless the node gives up its replica
/// `outdated`.
async fn join_through(
    peers: &AdminPeers,
    oneself: &Oneself,
    shard: ShardId,
    outdated: Option<ReplicaId>,
    grpc: &str,
) -> Result<Formation, tonic::Status> {
    let mut client = client_of(peers, grpc)?;
    let replica = Some(oneself.to_wire(outdated));
    let request = v1::JoinRequest { to: oneself.address(shard), replica };
    let reply = client.join(within(COMMIT_DEADLINE, request)).await?.into_inner();
    let id = replica_id(reply.replica)?;
    if outdated.is_some_and(|outdated| id <= outdated) {
        let text = "the leader runs a version that gives a data directory no second id: update it";
        return Err(tonic::Status::unimplemented(text));
    }
    let record = reply.formation.ok_or(Refusal::Malformed("a group without members"))?;
    info!(%shard, replica = %id, "joins under a new id");
    Ok(record_from_wire(record, id)?)
}

fn client_of(
    peers: &AdminPeers,
    grpc: &str,
) -> Result<v1::admin_client::AdminClient<tonic::transport::Channel>, tonic::Status> {
    peers.client(grpc).map_err(|error| tonic::Status::invalid_argument(error.to_string()))
}

/// Shards whose groups removed this node's replica. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemovedShards {
    shards: Arc<Mutex<BTreeSet<ShardId>>>,
}

impl RemovedShards {
    pub(crate) fn contains(&self, shard: ShardId) -> bool {
        self.shards.lock().contains(&shard)
    }

    /// `false`: that was known.
    fn add(&self, shard: ShardId) -> bool {
        self.shards.lock().insert(shard)
    }

    fn remove(&self, shard: ShardId) {
        self.shards.lock().remove(&shard);
    }
}

/// Looks after this node's own membership in one group: asks for its vote as a learner. When it was
/// removed, waits until the group has taken this node in again, and has the replica replaced by a
/// new one. Does the same at once for a replica that has lost acknowledged entries. The task ends
/// with the node.
#[derive(Debug)]
pub(crate) struct MemberWatch {
    pub(crate) group: GroupHandle,
    pub(crate) oneself: Arc<Oneself>,
    pub(crate) peers: Arc<AdminPeers>,
    /// Where the shard's configured nodes are, as host:port of their gRPC.
    pub(crate) contacts: Vec<String>,
    pub(crate) comparer: Comparer,
    pub(crate) resync: watch::Receiver<Option<ResyncProgress>>,
    pub(crate) removed: RemovedShards,
    /// Whether the replica has given up its id, also before the process started.
    pub(crate) notes: GiveUpNotes,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

/// What a replica makes of its own state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// All is well, or an election is under way.
    Settled,
    /// It should ask whether it still belongs to the group.
    InDoubt,
    /// It should see whether it can vote.
    Learning,
}

/// What a group makes of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listed {
    /// Its replica is a member.
    Member,
    /// Its replica was removed, and another one of this directory was taken in.
    Anew,
    /// It has no replica in the group.
    No,
}

/// `unsettled_for`: the time since it last was a member with a leader.
fn standing(
    is_voter: bool,
    is_learner: bool,
    has_leader: bool,
    unsettled_for: Duration,
) -> Standing {
    let is_member = is_voter || is_learner;
    if (!is_member || !has_leader) && unsettled_for >= DOUBT_AFTER {
        Standing::InDoubt
    } else if is_learner && has_leader {
        Standing::Learning
    } else {
        Standing::Settled
    }
}

/// Whether a learner is near enough to its leader to vote.
const fn is_near(applied: LogIndex, committed: LogIndex) -> bool {
    applied.0 + LAG_MAX >= committed.0
}

impl MemberWatch {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let stop = self.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.watch() => {}
        }
    }

    async fn watch(mut self) {
        let shard = self.group.shard();
        let (mut settled_at, mut verified) = (Instant::now(), false);
        let mut logged: Option<Instant> = None;
        self.notes.load().await;
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let Some(me) = self.group.reader().formation() else { continue };
            let id = me.replica;
            let is_voter = me.membership.is_voter(id);
            let is_learner = me.membership.learners().contains(&id);
            let has_leader = self.group.route().borrow().leader.is_some();
            if (is_voter || is_learner) && has_leader {
                settled_at = Instant::now();
            }
            let is_outdated = self.group.status().outdated == Some(id);
            if !is_outdated && (is_voter || is_learner) && has_leader {
                // Whoever removes the replica from now on does not want it back.
                self.notes.forget().await;
            }
            if is_outdated && settled_at.elapsed() >= GIVE_UP_AFTER {
                self.notes.note(id).await;
                let tried = self.rejoin(Some(id)).await;
                if let Err(reasons) = tried
                    && logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
                {
                    logged = Some(Instant::now());
                    warn!(%shard, replica = %id, ?reasons, "cannot join under a new id yet");
                }
                (settled_at, verified) = (Instant::now(), false);
                continue;
            }
            match standing(is_voter, is_learner, has_leader, settled_at.elapsed()) {
                Standing::Settled => {}
                Standing::InDoubt => {
                    // If nobody knows just now, it asks again after as long.
                    if let Ok(reply) = self.members().await {
                        match listed(&reply, id, self.oneself.directory) {
                            Listed::Member => self.removed.remove(shard),
                            Listed::Anew => {
                                if let Err(reasons) = self.rejoin(None).await {
                                    info!(%shard, ?reasons, "cannot join the group anew yet");
                                }
                            }
                            Listed::No if self.notes.has(id) => {
                                if let Err(reasons) = self.rejoin(Some(id)).await {
                                    info!(%shard, ?reasons, "cannot join under a new id yet");
                                }
                            }
                            Listed::No if self.removed.add(shard) => {
                                info!(%shard, replica = %id, "removed from its group");
                            }
                            Listed::No => {}
                        }
                    }
                    (settled_at, verified) = (Instant::now(), false);
                }
                Standing::Learning => {
                    // Whatever is fetched anew is compared anew.
                    verified &= self.resync.borrow_and_update().is_none();
                    if let Err(reason) = self.rise(id, &mut verified).await
                        && logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
                    {
                        logged = Some(Instant::now());
                        info!(%shard, replica = %id, %reason, "learning");
                    }
                }
            }
        }
    }

    /// Goes a step towards a vote. The error says what is in the way.
    async fn rise(&self, id: ReplicaId, verified: &mut bool) -> Result<(), String> {
        if self.resync.borrow().is_some() {
            return Err("data is being fetched".to_owned());
        }
        let text = |status: tonic::Status| nbd_rpc::reason(&status);
        let committed = LogIndex(self.members().await.map_err(text)?.committed);
        let applied = self.group.reader().applied();
        if !is_near(applied, committed) {
            return Err(format!("applied {applied} of {committed} entries"));
        }
        let route = self.group.route().borrow().clone();
        let leader = route.leader.ok_or("no leader is known")?;
        if !*verified {
            let reader = self.group.reader();
            let wrong = self.comparer.make_equal(reader, leader.replica, &leader.grpc).await;
            let wrong = wrong.map_err(|error| format!("cannot compare: {error}"))?;
            if wrong > 0 {
                return Err(format!("{wrong} chunks differ from the leader's: fetched again"));
            }
            *verified = true;
        }
        let shard = self.group.shard();
        let (to, applied) = (self.oneself.address(shard), self.group.reader().applied().0);
        let request = v1::PromoteRequest { to, replica: id.get(), applied };
        let mut client = client_of(&self.peers, &leader.grpc).map_err(text)?;
        client.promote(within(COMMIT_DEADLINE, request)).await.map_err(text)?;
        info!(%shard, replica = %id, "votes from now on");
        Ok(())
    }

    /// Has a new replica take the place of this one, which the group has removed, or is to remove
    /// now because it is `outdated`. The error has each node's reason.
    async fn rejoin(&self, outdated: Option<ReplicaId>) -> Result<(), Vec<String>> {
        let (shard, mut reasons) = (self.group.shard(), Vec::new());
        for grpc in self.others() {
            match join_through(&self.peers, &self.oneself, shard, outdated, &grpc).await {
                Ok(formation) => {
                    self.removed.remove(shard);
                    // Else the node is stopping.
                    let _ = self.group.renew(formation).await;
                    return Ok(());
                }
                Err(status) => reasons.push(format!("{grpc}: {}", nbd_rpc::reason(&status))),
            }
        }
        Err(reasons)
    }

    /// Where the leader and the other nodes of the shard are, as host:port of their gRPC.
    fn others(&self) -> Vec<String> {
        let leader = self.group.client_route().borrow().leader.clone();
        let leader = leader.filter(|leader| !leader.local).map(|leader| leader.grpc);
        let known = self.group.reader().replicas();
        let known = known.iter().filter(|info| info.node != self.oneself.node);
        let known = known.map(|info| info.addresses.grpc.clone());
        let mut others = Vec::new();
        for grpc in leader.into_iter().chain(known).chain(self.contacts.iter().cloned()) {
            if !others.contains(&grpc) {
                others.push(grpc);
            }
        }
        others
    }

    /// The committed members, from the leader or whoever leads to it.
    async fn members(&self) -> Result<v1::MembersReply, tonic::Status> {
        let mut failure = tonic::Status::unavailable("there is nobody to ask");
        for grpc in self.others() {
            let request = v1::MembersRequest { to: self.oneself.address(self.group.shard()) };
            match client_of(&self.peers, &grpc)?.members(within(COMMIT_DEADLINE, request)).await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => failure = status,
            }
        }
        Err(failure)
    }
}

/// Whether replica `id`, in this `directory`, is among the members.
pub(crate) fn listed(reply: &v1::MembersReply, id: ReplicaId, directory: u128) -> Listed {
    let directory = directory_to_bytes(directory);
    let mut replicas = reply.members.iter().filter_map(|member| member.replica.as_ref());
    if replicas.clone().any(|listed| listed.id == id.get()) {
        Listed::Member
    } else if replicas.any(|listed| listed.directory == directory) {
        Listed::Anew
    } else {
        Listed::No
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_doubts_only_after_a_while_and_learns_only_under_a_leader() {
        let (short, long) = (DOUBT_AFTER / 2, DOUBT_AFTER);
        // As voter, learner, or neither; with a leader or without.
        assert_eq!(standing(true, false, true, long), Standing::Settled);
        assert_eq!(standing(true, false, false, short), Standing::Settled);
        assert_eq!(standing(true, false, false, long), Standing::InDoubt);
        assert_eq!(standing(false, true, true, short), Standing::Learning);
        assert_eq!(standing(false, true, false, short), Standing::Settled);
        assert_eq!(standing(false, false, true, short), Standing::Settled);
        assert_eq!(standing(false, false, true, long), Standing::InDoubt);
    }

    #[test]
    fn a_learner_may_lack_what_is_committed_meanwhile() {
        assert!(is_near(LogIndex(1000), LogIndex(1000 + LAG_MAX)));
        assert!(!is_near(LogIndex(1000), LogIndex(1001 + LAG_MAX)));
    }

    #[test]
    fn a_member_finds_itself_by_its_id() {
        let member = |id: u64| {
            let directory = directory_to_bytes(10 * u128::from(id));
            let replica = Some(v1::ReplicaInfo { id, directory, ..Default::default() });
            v1::Member { replica, ..Default::default() }
        };
        let reply = v1::MembersReply { members: vec![member(1), member(4)], ..Default::default() };
        let listed = |id, directory| listed(&reply, ReplicaId::new(id).unwrap(), directory);
        assert_eq!(listed(4, 40), Listed::Member);
        assert_eq!(listed(2, 20), Listed::No);
        assert_eq!(listed(2, 40), Listed::Anew, "the directory has another replica by now");
    }

    #[test]
    fn removed_shards_are_remembered() {
        let removed = RemovedShards::default();
        assert!(!removed.contains(ShardId(3)));
        assert!(removed.add(ShardId(3)) && !removed.add(ShardId(3)));
        assert!(removed.contains(ShardId(3)));
        removed.remove(ShardId(3));
        assert!(!removed.contains(ShardId(3)));
    }
}
