//! Joins an existing group: a new replica gets an id, catches up and becomes a voter. This module
//! also detects that the local replica was removed.

mod deletion;
mod given_up;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::{Formation, LogIndex, NodeName, ReplicaId, ShardId, Term};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::{directory_to_bytes, replica_id};
use nbd_rpc::{v1, with_timeout};
use nbd_shard::resync::SpaceObstacle;
use nbd_store::Supersession;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::members::admin_service::placeholder_of;
use crate::members::cluster_id;
use crate::members::formation::{AdminPeers, NodeIdentity, ShardFormer, record_from_wire};
use crate::members::invitation::Invitation;
use crate::repair::resync::ResyncProgress;
use crate::repair::scrub::Comparer;

pub(crate) use self::given_up::GivenUpRecord;

/// Timeout of a call that commits entries. Enough for several elections.
const COMMIT_DEADLINE: Duration = Duration::from_secs(10);

/// Initial retry delay. Doubles after each attempt.
const RETRY_MIN: Duration = Duration::from_millis(200);

const RETRY_MAX: Duration = Duration::from_secs(3);

/// Interval between checks of the local replica's membership.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// After this long without a leader or membership, a replica asks whether it still belongs to the
/// group. Elections finish much sooner.
const DOUBT_AFTER: Duration = Duration::from_secs(5);

/// Time without a leader after which a replica that has lost acknowledged entries gives up its id.
/// By then, the leader has noticed that the replica is silent.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

/// Maximum lag of a learner that requests promotion, in committed entries. A busy leader commits
/// this many while a reply is in transit.
const LAG_MAX: u64 = 4096;

/// Interval between log lines about a persistent failure.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How long joining may fail before a warning is logged. At first, the group may be electing a
/// leader, or may consider the node's previous replica alive.
const WARN_AFTER: Duration = Duration::from_secs(10);

impl ShardFormer {
    /// Obtains a replica id for this data directory through any of the `contacts`, or the nodes
    /// that a leader or the map names. Retries forever.
    pub(crate) async fn join(&self, shard: ShardId, contacts: &[String]) -> Formation {
        let (began, mut wait, mut logged) = (Instant::now(), RETRY_MIN, None);
        let mut outdated = None;
        loop {
            let (mut refusals, mut answers) = (Vec::new(), Vec::new());
            let contacts = [&self.invitation.contacts()[..], contacts].concat();
            let mut mapped = self.live.current().grpc_addresses_of(shard);
            let is_further =
                |at: &String| *at != self.identity.addresses.grpc && !contacts.contains(at);
            mapped.retain(|at| self.live.follows_map() && is_further(at));
            for contact in contacts.iter().chain(&mapped) {
                match self.join_empty(shard, contact, &mut outdated).await {
                    Ok(formation) => {
                        self.obstacles.clear(shard);
                        return formation;
                    }
                    Err(status) => {
                        let reason = nbd_rpc::reason(&status);
                        if is_barred(&status) {
                            self.obstacles.set(shard, &reason);
                        }
                        // The errors of a dead machine alternate, and must not count as a change.
                        answers.push((!nbd_rpc::never_sent(&status)).then(|| reason.clone()));
                        refusals.push(reason);
                    }
                }
            }
            let state = (began.elapsed() >= WARN_AFTER, answers);
            if logged.as_ref() != Some(&state) {
                let (lasts, _) = state;
                if lasts {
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

    /// `outdated` outlasts a failed attempt, which may have removed that replica already.
    async fn join_empty(
        &self,
        shard: ShardId,
        contact: &str,
        outdated: &mut Option<ReplicaId>,
    ) -> Result<Formation, tonic::Status> {
        let join = |outdated| join_through(&self.peers, &self.identity, shard, outdated, contact);
        let me = join(*outdated).await?;
        // A copy of the directory from before the shard came here has lost the voter's log.
        if self.live.follows_map() && me.membership.is_voter(me.replica) {
            *outdated = Some(me.replica);
            return join(*outdated).await;
        }
        Ok(me)
    }
}

/// Joins the group through the node at `grpc`. Repeated calls return the same id while the group
/// has a replica with this directory. Passing `outdated` gives up that id for a new one.
async fn join_through(
    peers: &AdminPeers,
    identity: &NodeIdentity,
    shard: ShardId,
    outdated: Option<ReplicaId>,
    grpc: &str,
) -> Result<Formation, tonic::Status> {
    let mut client = client_of(peers, None, grpc)?;
    let replica = Some(identity.to_wire(outdated));
    let request = v1::JoinRequest { to: identity.address(shard), replica };
    let reply = client.join(with_timeout(COMMIT_DEADLINE, request)).await?.into_inner();
    let id = replica_id(reply.replica)?;
    if outdated.is_some_and(|outdated| id <= outdated) {
        let text = "the leader's release cannot assign a new id to a known directory: upgrade it";
        return Err(tonic::Status::unimplemented(text));
    }
    let record = reply.formation.ok_or(CallRefusal::Malformed("a group without members"))?;
    let formation = record_from_wire(record, id)?;
    if reply.is_copy {
        identity.cluster.mark_as_copy();
    }
    cluster_id::learn(&identity.cluster, shard, formation.cluster_id)
        .map_err(tonic::Status::failed_precondition)?;
    info!(%shard, replica = %id, "joining under a new id");
    Ok(formation)
}

/// Why each node has refused a join.
#[derive(Default)]
struct Refusals {
    reasons: Vec<String>,
    /// Whether a leader keeps this node out until an operator or the planner adds it.
    is_barred: bool,
}

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.reasons)
    }
}

fn is_barred(status: &tonic::Status) -> bool {
    nbd_rpc::conflict_kind(status) == Some(v1::Conflict::Barred)
}

fn client_of(
    peers: &AdminPeers,
    node: Option<&NodeName>,
    grpc: &str,
) -> Result<v1::admin_client::AdminClient<tonic::transport::Channel>, tonic::Status> {
    peers.client(node, grpc).map_err(|error| tonic::Status::invalid_argument(error.to_string()))
}

/// Why this node's replica is no longer a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// The group has no replica on this node.
    Removed,
    /// The group has a replica on this node, but in another data directory.
    Replaced,
    /// The shard continues with other data.
    Superseded(Supersession),
}

impl Removal {
    /// Classifies the removal of a replica of `node` that the member list lacks.
    fn of(reply: &v1::MembersReply, node: &NodeName) -> Self {
        let mut replicas = reply.members.iter().filter_map(|member| member.replica.as_ref());
        if replicas.any(|listed| listed.node == node.as_str()) {
            Self::Replaced
        } else {
            Self::Removed
        }
    }

    /// Tells an operator what happened, and what to do.
    pub(crate) const fn advice(self) -> &'static str {
        match self {
            Self::Removed => {
                "this replica was removed from its group: stop the node, or run `nbdctl shard add` \
                 to join again"
            }
            Self::Replaced => {
                "this replica was replaced while the node ran with another data directory: restart \
                 the node with that directory, or empty this directory to join again"
            }
            Self::Superseded(Supersession::Diverged) => {
                "this replica has another history than the majority of its shard; it keeps its \
                 data, and may hold lost writes: stop the node and save them with `nbdctl export \
                 --data-dir`, then empty the directory to join again (docs/RECOVERY.md)"
            }
            Self::Superseded(Supersession::LostSplit) => {
                "a recovery has lost the split of this shard, so this replica has old data and \
                 serves nothing: run `nbdctl shard add` to join the shard, or `nbdctl recover` if \
                 its other replicas are lost (docs/RECOVERY.md)"
            }
            Self::Superseded(Supersession::Recovered) => {
                "the shard was recovered without this replica, which keeps its data and may hold \
                 lost writes: stop the node and save them with `nbdctl export --data-dir`, then \
                 empty the directory or run `nbdctl shard add` to join again (docs/RECOVERY.md)"
            }
        }
    }
}

/// The shards whose groups have removed this node's replica. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemovedShards {
    shards: Arc<Mutex<BTreeMap<ShardId, Removal>>>,
}

impl RemovedShards {
    pub(crate) fn contains(&self, shard: ShardId) -> bool {
        self.get(shard).is_some()
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<Removal> {
        self.shards.lock().get(&shard).copied()
    }

    /// Returns `false` if the shard was already marked in this way.
    fn add(&self, shard: ShardId, removal: Removal) -> bool {
        self.shards.lock().insert(shard, removal) != Some(removal)
    }

    pub(crate) fn remove(&self, shard: ShardId) {
        self.shards.lock().remove(&shard);
    }
}

/// Maintains this node's membership in one group, until the node stops.
///
/// - A learner requests promotion once it has caught up.
/// - A removed replica is replaced by a new one when the group readmits the node.
/// - On a node that follows the map, a removed replica ends once the group can do without it.
/// - A replica that has lost acknowledged entries rejoins under a new id at once.
/// - So does a voter whose old data leaves no space for its resync.
#[derive(Debug)]
pub(crate) struct MemberWatch {
    pub(crate) group: GroupHandle,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) comparer: Comparer,
    pub(crate) resync: watch::Receiver<Option<ResyncProgress>>,
    pub(crate) removed: RemovedShards,
    pub(crate) invitation: Invitation,
    /// Records across restarts whether the replica has given up its id.
    pub(crate) given_up: GivenUpRecord,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

/// The replica's own view of its membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MembershipState {
    /// No action is needed. An election may be in progress.
    Settled,
    /// The replica should ask whether it still belongs to the group.
    InDoubt,
    /// The replica is a learner and should seek promotion.
    Learning,
}

/// How this node appears in the leader's member list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    Member,
    /// The replica was removed, and the group has admitted its directory under a new id.
    Readmitted,
    /// The replica has given up its id, and a placeholder keeps the node's place.
    Awaited,
    Absent,
}

/// `unsettled_for` is the time since the replica was last a member with a known leader.
fn membership_state(
    is_voter: bool,
    is_learner: bool,
    has_leader: bool,
    unsettled_for: Duration,
) -> MembershipState {
    let is_member = is_voter || is_learner;
    if (!is_member || !has_leader) && unsettled_for >= DOUBT_AFTER {
        MembershipState::InDoubt
    } else if is_learner && has_leader {
        MembershipState::Learning
    } else {
        MembershipState::Settled
    }
}

/// Whether a learner has caught up enough to vote.
const fn has_caught_up(applied: LogIndex, committed: LogIndex) -> bool {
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
        let (mut logged, mut has_started_over) = (None::<Instant>, false);
        self.given_up.load().await;
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let caller = self.invitation.take_caller();
            let Some(me) = self.group.reader().formation() else { continue };
            let id = me.replica;
            if let Some(why) = self.group.standing().supersession(id) {
                // An empty replica has no lost writes to keep.
                if self.group.reader().awaits_first_resync() {
                    return self.group.ended().cancel();
                }
                self.removed.add(shard, Removal::Superseded(why));
                if settled_at.elapsed() >= DOUBT_AFTER {
                    self.rejoin_if_readmitted(id).await;
                    (settled_at, verified) = (Instant::now(), false);
                }
                continue;
            }
            if let Some(Removal::Superseded(_)) = self.removed.get(shard) {
                self.removed.remove(shard);
            }
            let is_voter = me.membership.is_voter(id);
            let is_learner = me.membership.learners().contains(&id);
            let has_leader = self.group.route().borrow().leader.is_some();
            if (is_voter || is_learner) && has_leader {
                settled_at = Instant::now();
            }
            let is_outdated = self.group.status().outdated == Some(id);
            let obstacle = self.resync.borrow().and_then(|progress| progress.obstacle);
            // A learner can have old chunks too, if it crashed while it deleted them. It starts
            // over only once, because its disk may simply be too small.
            let is_stuck = (is_voter || (is_learner && !has_started_over))
                && obstacle == Some(SpaceObstacle::FormerParents);
            if !is_outdated && !is_stuck && (is_voter || is_learner) && has_leader {
                // Any later removal is deliberate, so the replica must not rejoin by itself.
                self.given_up.forget().await;
            }
            if is_stuck || is_outdated && settled_at.elapsed() >= GIVE_UP_AFTER {
                self.given_up.note(id).await;
                let tried = self.rejoin(Some(id)).await;
                has_started_over |= is_stuck && tried.is_ok();
                if let Err(refusals) = tried
                    && logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
                {
                    logged = Some(Instant::now());
                    if self.has_moved_away(id, &refusals).await {
                        return self.group.ended().cancel();
                    }
                    warn!(%shard, replica = %id, %refusals, "cannot join under a new id yet");
                }
                (settled_at, verified) = (Instant::now(), false);
                continue;
            }
            // A leader that asks for a replica here probably has none, and an operator is waiting.
            let is_asked = caller.is_some() && !is_outdated;
            let unsettled_for = if is_asked { DOUBT_AFTER } else { settled_at.elapsed() };
            match membership_state(is_voter, is_learner, has_leader, unsettled_for) {
                MembershipState::Settled => {}
                MembershipState::InDoubt => {
                    // If no node answers, the replica asks again after `DOUBT_AFTER`.
                    if let Ok(reply) = self.members_through(caller).await {
                        match listed(&reply, id, self.identity.directory) {
                            Listing::Member => self.removed.remove(shard),
                            Listing::Readmitted if is_planted(Fault::RemovedReplicaStaysOut) => {}
                            Listing::Readmitted | Listing::Awaited => {
                                if let Err(refusals) = self.rejoin(None).await {
                                    info!(%shard, %refusals, "cannot rejoin the group yet");
                                }
                            }
                            Listing::Absent if self.given_up.has(id) => {
                                if let Err(refusals) = self.rejoin(Some(id)).await {
                                    if self.has_moved_away(id, &refusals).await {
                                        return self.group.ended().cancel();
                                    }
                                    info!(%shard, %refusals, "cannot join under a new id yet");
                                }
                            }
                            Listing::Absent if !is_voter && self.is_needed_again(id, &reply) => {
                                if let Err(refusals) = self.rejoin(None).await {
                                    info!(%shard, %refusals, "cannot rejoin the group yet");
                                }
                            }
                            Listing::Absent if self.may_delete(id, &reply).await => {
                                return self.group.ended().cancel();
                            }
                            Listing::Absent => self.note_removal(id, &reply),
                        }
                    }
                    (settled_at, verified) = (Instant::now(), false);
                }
                MembershipState::Learning => {
                    // A new resync invalidates the earlier comparison.
                    verified &= self.resync.borrow_and_update().is_none();
                    if let Err(reason) = self.try_promote(id, &mut verified).await
                        && logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
                    {
                        logged = Some(Instant::now());
                        info!(%shard, replica = %id, %reason, "learner not promoted yet");
                    }
                }
            }
        }
    }

    /// Replaces the superseded replica `id`, but only after an operator has added this node.
    async fn rejoin_if_readmitted(&self, id: ReplicaId) {
        if let Ok(reply) = self.members().await
            && listed(&reply, id, self.identity.directory) == Listing::Readmitted
            && let Err(refusals) = self.rejoin(None).await
        {
            info!(shard = %self.group.shard(), %refusals, "cannot rejoin the group yet");
        }
    }

    /// Whether the replica `id` should end, although it waits for a new id. If another node has
    /// taken its place meanwhile, the `refusals` of its join never stop.
    async fn has_moved_away(&self, id: ReplicaId, refusals: &Refusals) -> bool {
        if !refusals.is_barred {
            return false;
        }
        let Ok(reply) = self.members().await else { return false };
        listed(&reply, id, self.identity.directory) == Listing::Absent
            && self.may_delete(id, &reply).await
    }

    /// Whether the removed learner `id` must still replace the voter of this node's earlier disk. A
    /// move of that voter removes a silent learner first, and may then fail.
    fn is_needed_again(&self, id: ReplicaId, reply: &v1::MembersReply) -> bool {
        let replicas = reply.members.iter().filter_map(|member| member.replica.as_ref());
        let own = replicas.filter(|replica| replica.node == self.identity.node.as_str());
        let term = self.group.status().term;
        self.addresses.cluster().follows_map()
            && own.map(|replica| replica.id).max().is_some_and(|newest| newest < id.get())
            // A replica that a recovery has left out keeps its data.
            && (term == Term::ZERO || term.recovery() == Term(reply.term).recovery())
    }

    /// Records that the group has removed the replica `id`, and logs this once.
    fn note_removal(&self, id: ReplicaId, members: &v1::MembersReply) {
        let (shard, removal) = (self.group.shard(), Removal::of(members, &self.identity.node));
        if self.removed.add(shard, removal) {
            match removal {
                Removal::Removed => info!(%shard, replica = %id, "{}", removal.advice()),
                Removal::Replaced | Removal::Superseded(_) => {
                    warn!(%shard, replica = %id, "{}", removal.advice())
                }
            }
        }
    }

    /// Requests promotion if the learner has caught up and its data matches the leader's. The error
    /// describes the obstacle.
    async fn try_promote(&self, id: ReplicaId, verified: &mut bool) -> Result<(), String> {
        if self.resync.borrow().is_some() {
            return Err("data is being fetched".to_owned());
        }
        let text = |status: tonic::Status| nbd_rpc::reason(&status);
        let committed = LogIndex(self.members().await.map_err(text)?.committed);
        let applied = self.group.reader().applied();
        if !has_caught_up(applied, committed) {
            self.group.standing().note_replayed(applied);
            return Err(format!("applied {applied} of {committed} entries"));
        }
        let route = self.group.route().borrow().clone();
        let leader = route.leader.ok_or("no leader is known")?;
        if !*verified {
            let reader = self.group.reader();
            let (node, grpc) = (&leader.node, &leader.grpc);
            let wrong = self.comparer.verify_and_repair(reader, leader.replica, node, grpc).await;
            let wrong = wrong.map_err(|error| format!("cannot compare: {error}"))?;
            if wrong > 0 {
                return Err(format!("{wrong} chunks differ from the leader's: fetched again"));
            }
            *verified = true;
        }
        let shard = self.group.shard();
        let (to, applied) = (self.identity.address(shard), self.group.reader().applied().0);
        let request = v1::PromoteRequest { to, replica: id.get(), applied };
        let mut client = client_of(&self.peers, leader.callee(), &leader.grpc).map_err(text)?;
        client.promote(with_timeout(COMMIT_DEADLINE, request)).await.map_err(text)?;
        info!(%shard, replica = %id, "promoted to voter");
        Ok(())
    }

    /// Replaces the local replica with a new one. The group has either removed the old replica, or
    /// removes it now as `outdated`. The error lists the failure at each node.
    async fn rejoin(&self, outdated: Option<ReplicaId>) -> Result<(), Refusals> {
        let (shard, mut refusals) = (self.group.shard(), Refusals::default());
        for grpc in self.others() {
            match join_through(&self.peers, &self.identity, shard, outdated, &grpc).await {
                Ok(formation) => {
                    self.removed.remove(shard);
                    // Fails only if the node is stopping.
                    let _ = self.group.renew(formation).await;
                    return Ok(());
                }
                Err(status) => {
                    refusals.is_barred |= is_barred(&status);
                    refusals.reasons.push(format!("{grpc}: {}", nbd_rpc::reason(&status)));
                }
            }
        }
        Err(refusals)
    }

    /// Returns the gRPC addresses of the shard's other nodes, with the leader first.
    fn others(&self) -> Vec<String> {
        let leader = self.group.client_route().borrow().leader.clone();
        let leader = leader.filter(|leader| !leader.local).map(|leader| leader.grpc);
        let known = self.addresses.resolve(self.group.reader().replicas());
        let known = known.iter().filter(|info| info.node != self.identity.node);
        let known = known.map(|info| info.addresses.grpc.clone());
        let cluster = self.addresses.cluster().current();
        let configured = cluster.replicas(self.group.shard()).iter();
        let configured = configured.filter(|node| **node != self.identity.node);
        let configured = configured.filter_map(|node| self.addresses.configured(node));
        let mut others = Vec::new();
        for grpc in leader.into_iter().chain(known).chain(configured) {
            if !others.contains(&grpc) {
                others.push(grpc);
            }
        }
        others
    }

    /// Fetches the committed member list from the leader, directly or through another node.
    async fn members(&self) -> Result<v1::MembersReply, tonic::Status> {
        self.members_through(None).await
    }

    /// Asks `first` before the others, which may be dead or removed. An address that this node
    /// does not know is ignored, because it may belong to a copy of the cluster.
    async fn members_through(
        &self,
        first: Option<String>,
    ) -> Result<v1::MembersReply, tonic::Status> {
        let mut failure = tonic::Status::unavailable("no other node of the shard is known");
        let mut others = self.others();
        others.sort_by_key(|grpc| Some(grpc) != first.as_ref());
        for grpc in others {
            let request = v1::MembersRequest { to: self.identity.address(self.group.shard()) };
            match client_of(&self.peers, None, &grpc)?
                .members(with_timeout(COMMIT_DEADLINE, request))
                .await
            {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => failure = status,
            }
        }
        Err(failure)
    }
}

/// Finds the replica `id`, or else its `directory`, in the member list.
pub(crate) fn listed(reply: &v1::MembersReply, id: ReplicaId, directory: u128) -> Listing {
    let replicas = reply.members.iter().filter_map(|member| member.replica.as_ref());
    let has = |directory| replicas.clone().any(|it| it.directory == directory_to_bytes(directory));
    if replicas.clone().any(|listed| listed.id == id.get()) {
        Listing::Member
    } else if has(directory) {
        Listing::Readmitted
    } else if has(placeholder_of(directory)) {
        Listing::Awaited
    } else {
        Listing::Absent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_depends_on_membership_leader_and_time() {
        let (short, long) = (DOUBT_AFTER / 2, DOUBT_AFTER);
        // As voter, learner, or neither; with a leader or without.
        assert_eq!(membership_state(true, false, true, long), MembershipState::Settled);
        assert_eq!(membership_state(true, false, false, short), MembershipState::Settled);
        assert_eq!(membership_state(true, false, false, long), MembershipState::InDoubt);
        assert_eq!(membership_state(false, true, true, short), MembershipState::Learning);
        assert_eq!(membership_state(false, true, false, short), MembershipState::Settled);
        assert_eq!(membership_state(false, false, true, short), MembershipState::Settled);
        assert_eq!(membership_state(false, false, true, long), MembershipState::InDoubt);
    }

    #[test]
    fn a_learner_may_lag_slightly() {
        assert!(has_caught_up(LogIndex(1000), LogIndex(1000 + LAG_MAX)));
        assert!(!has_caught_up(LogIndex(1000), LogIndex(1001 + LAG_MAX)));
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
        assert_eq!(listed(4, 40), Listing::Member);
        assert_eq!(listed(2, 20), Listing::Absent);
        assert_eq!(listed(2, 40), Listing::Readmitted, "the directory has another replica by now");
    }

    #[test]
    fn a_placeholder_reminds_a_replica_that_it_has_given_up_its_id() {
        let directory = directory_to_bytes(placeholder_of(20));
        let replica = Some(v1::ReplicaInfo { id: 4, directory, ..Default::default() });
        let members = vec![v1::Member { replica, ..Default::default() }];
        let reply = v1::MembersReply { members, ..Default::default() };
        let listed = |directory| listed(&reply, ReplicaId::new(2).unwrap(), directory);
        assert_eq!((listed(20), listed(30)), (Listing::Awaited, Listing::Absent));
    }

    #[test]
    fn removed_shards_are_remembered() {
        let removed = RemovedShards::default();
        assert!(!removed.contains(ShardId(3)));
        let add = |removal| removed.add(ShardId(3), removal);
        assert!(add(Removal::Replaced) && !add(Removal::Replaced) && add(Removal::Removed));
        assert!(removed.contains(ShardId(3)));
        removed.remove(ShardId(3));
        assert!(!removed.contains(ShardId(3)));
    }
}
