//! What a process knows about the identity of its cluster, and the checks that follow from it.
//!
//! Each call has a label: `NAME`, or `NAME/ID` once the caller knows that the shard has the ID.
//! Earlier releases refuse the second form, but no shard with an ID has such a member.
//!
//! | label | replica without an ID | with an ID | in a restored copy |
//! | --- | --- | --- | --- |
//! | `NAME` | accepts | accepts | refuses |
//! | `NAME/ID` | refuses | compares | compares |
//!
//! Raft streams differ, because a replica gets the ID through them; see
//! [`KnownCluster::check_peer`].

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::{ClusterId, ClusterName, InvalidName, ShardId};
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::error::CallRefusal;
use crate::identity::check_cluster;
use crate::security::Security;

/// How long a conflict is reported. Refused processes try again within a few seconds.
const CONFLICT_SHOWN: Duration = Duration::from_secs(10);

/// Interval between log lines while conflicts continue.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The name of this process's cluster, its ID once that is known, and the means to authenticate its
/// processes. A known ID never changes. Clones share their state.
#[derive(Debug, Clone)]
pub struct KnownCluster(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: ClusterName,
    /// The ID in the configuration.
    pinned: Option<ClusterId>,
    security: Security,
    /// A leaf lock.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    id: Option<ClusterId>,
    /// The shards that are known to have the ID.
    shards: BTreeSet<ShardId>,
    in_all_shards: bool,
    /// The shards whose replica on this node is formed, but has stored no ID.
    lacking: BTreeSet<ShardId>,
    is_copy: bool,
    conflict: Option<(Instant, String)>,
    logged_at: Option<Instant>,
}

impl KnownCluster {
    /// `pinned` is the ID in the configuration, which holds for all shards.
    #[must_use]
    pub fn new(name: ClusterName, pinned: Option<ClusterId>, security: Security) -> Self {
        let state = State { id: pinned, in_all_shards: pinned.is_some(), ..State::default() };
        Self(Arc::new(Inner { name, pinned, security, state: Mutex::new(state) }))
    }

    /// Registers the counter of conflicts, so that an alert sees its first increase.
    pub fn describe_metrics() {
        metrics::describe_counter!(
            "cluster_id_conflicts_total",
            "Contacts with processes of another cluster."
        );
        metrics::counter!("cluster_id_conflicts_total").increment(0);
    }

    #[must_use]
    pub fn name(&self) -> &ClusterName {
        &self.0.name
    }

    /// How this process secures its connections to and from node ports.
    #[must_use]
    pub fn security(&self) -> &Security {
        &self.0.security
    }

    #[must_use]
    pub fn id(&self) -> Option<ClusterId> {
        self.0.state.lock().id
    }

    /// The ID in the configuration.
    #[must_use]
    pub fn pinned(&self) -> Option<ClusterId> {
        self.0.pinned
    }

    /// The ID, if `shard` is known to have it.
    #[must_use]
    pub fn id_of(&self, shard: ShardId) -> Option<ClusterId> {
        let state = self.0.state.lock();
        state.id.filter(|_| state.in_all_shards || state.shards.contains(&shard))
    }

    /// Whether this node belongs to a restored copy.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.0.state.lock().is_copy
    }

    /// Records that the pinned ID overrides the IDs in the logs of the shards.
    pub fn mark_as_copy(&self) {
        self.0.state.lock().is_copy = self.0.pinned.is_some();
    }

    /// Records that `shard` has `id`.
    ///
    /// # Errors
    /// The other ID that this process has.
    pub fn learn(&self, shard: ShardId, id: ClusterId) -> Result<(), ClusterId> {
        let mut state = self.0.state.lock();
        match state.id {
            Some(known) if known != id && !state.is_copy => return Err(known),
            Some(_) => {}
            None => {
                info!(%id, "cluster ID found");
                state.id = Some(id);
            }
        }
        state.shards.insert(shard);
        Ok(())
    }

    /// Demands the known ID from all shards.
    pub fn require_in_all_shards(&self) {
        self.0.state.lock().in_all_shards = true;
    }

    /// Records whether this node's replica of `shard` is formed without an ID. It may have formed
    /// again on an empty disk, so only a pinned ID approves it, and not that of the cluster map.
    pub fn set_lacks_id(&self, shard: ShardId, lacks_id: bool) {
        let mut state = self.0.state.lock();
        if lacks_id && self.0.pinned.is_none() {
            state.lacking.insert(shard);
        } else {
            state.lacking.remove(&shard);
        }
    }

    /// Whether this node's replica of `shard` accepts calls that name the ID.
    #[must_use]
    pub fn replica_has_id(&self, shard: ShardId) -> bool {
        let lacks_id = self.0.state.lock().lacking.contains(&shard);
        !lacks_id && self.id_of(shard).is_some()
    }

    /// The field `cluster` of a call to `shard`.
    #[must_use]
    pub fn label(&self, shard: ShardId) -> String {
        self.label_with(self.id_of(shard))
    }

    /// The field `cluster` of a Raft stream, which serves many shards, and of a search for the ID.
    #[must_use]
    pub fn peer_label(&self) -> String {
        self.label_with(self.0.pinned)
    }

    /// The field `cluster` of a call to a whole node.
    #[must_use]
    pub fn node_label(&self) -> String {
        self.label_with(self.id())
    }

    /// Checks the label of a call to this whole node.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn check_node(&self, label: &str) -> Result<(), CallRefusal> {
        self.check_peer(label, "")
    }

    /// Checks the label of a request for diagnostics. A node without an ID answers too, because an
    /// empty or lagging node is the one that an operator must examine.
    ///
    /// # Errors
    /// The caller belongs to another cluster.
    pub fn check_observer(&self, label: &str) -> Result<(), CallRefusal> {
        self.compare(self.parse(label)?)
    }

    /// Checks the label of a call to this node's replica of `shard`.
    ///
    /// # Errors
    /// The caller belongs to another cluster, or the replica lacks the caller's ID.
    pub fn check(&self, label: &str, shard: ShardId) -> Result<(), CallRefusal> {
        let found = self.parse(label)?;
        self.compare(found)?;
        match found {
            Some(id) if !self.replica_has_id(shard) => Err(CallRefusal::NodeWithoutId(id)),
            _ => Ok(()),
        }
    }

    /// Checks the hello of a Raft stream. A node without an ID accepts any `id`, unless the label
    /// has one too. That keeps a restored copy away from an original at format level 1.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn check_peer(&self, label: &str, id: &str) -> Result<(), CallRefusal> {
        let pinned = self.parse(label)?;
        self.compare(pinned.or(parse_id(id)?))?;
        match pinned {
            Some(id) if self.id().is_none() => Err(CallRefusal::NodeWithoutId(id)),
            _ => Ok(()),
        }
    }

    /// Counts and logs a contact with a process of another cluster.
    pub fn note_conflict(&self, reason: String) {
        metrics::counter!("cluster_id_conflicts_total").increment(1);
        let (now, mut state) = (Instant::now(), self.0.state.lock());
        if state.logged_at.is_none_or(|at| now - at >= LOG_INTERVAL) {
            state.logged_at = Some(now);
            warn!(reason, "processes of two clusters are in contact");
        }
        state.conflict = Some((now, reason));
    }

    /// Describes the last contact with another cluster, if it was recent.
    #[must_use]
    pub fn conflict(&self) -> Option<String> {
        let (at, reason) = self.0.state.lock().conflict.clone()?;
        (at.elapsed() < CONFLICT_SHOWN).then_some(reason)
    }

    fn label_with(&self, id: Option<ClusterId>) -> String {
        let name = &self.0.name;
        id.map_or_else(|| name.to_string(), |id| format!("{name}/{id}"))
    }

    /// Checks the name in a label, and returns the ID.
    fn parse(&self, label: &str) -> Result<Option<ClusterId>, CallRefusal> {
        let (name, id) = label.split_once('/').unwrap_or((label, ""));
        check_cluster(name, &self.0.name)?;
        parse_id(id)
    }

    fn compare(&self, found: Option<ClusterId>) -> Result<(), CallRefusal> {
        let Some(expected) = self.id() else { return Ok(()) };
        let refusal = match found {
            Some(found) if found != expected => CallRefusal::ClusterId { found, expected },
            None if self.is_copy() => CallRefusal::CallerWithoutId(expected),
            _ => return Ok(()),
        };
        self.note_conflict(refusal.to_string());
        Err(refusal)
    }
}

/// Parses the name of a cluster whose ID is unknown, for a process without TLS.
impl FromStr for KnownCluster {
    type Err = InvalidName;

    fn from_str(name: &str) -> Result<Self, InvalidName> {
        Ok(Self::new(name.parse()?, None, Security::default()))
    }
}

/// Encodes an ID for a message. No ID is the empty string.
#[must_use]
pub fn id_to_wire(id: Option<ClusterId>) -> String {
    id.map(|id| id.to_string()).unwrap_or_default()
}

/// Decodes the result of [`id_to_wire`].
///
/// # Errors
/// [`CallRefusal::Malformed`].
pub fn parse_id(text: &str) -> Result<Option<ClusterId>, CallRefusal> {
    let id = (!text.is_empty()).then(|| text.parse()).transpose();
    id.map_err(|_| CallRefusal::Malformed("a cluster ID has 32 hexadecimal digits"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);

    fn known(pinned: Option<u128>) -> KnownCluster {
        KnownCluster::new(
            "demo".parse().unwrap(),
            pinned.map(ClusterId::from_random),
            Security::default(),
        )
    }

    /// A process without an ID, two that have learned different IDs, and a copy.
    fn processes() -> [KnownCluster; 4] {
        let all = [known(None), known(None), known(None), known(Some(3))];
        all[1].learn(SHARD, ClusterId::from_random(1)).unwrap();
        all[2].learn(SHARD, ClusterId::from_random(2)).unwrap();
        all[3].mark_as_copy();
        all
    }

    #[test]
    fn calls_and_raft_streams_stay_within_their_cluster() {
        for (from, caller) in processes().iter().enumerate() {
            for (to, node) in processes().iter().enumerate() {
                let call = node.check(&caller.label(SHARD), SHARD);
                assert_eq!(call.is_ok(), from == to || (from == 0 && to != 3), "{from} to {to}");
                let stream = node.check_peer(&caller.peer_label(), &id_to_wire(caller.id()));
                let is_accepted = from == to || (from.min(to) == 0 && from.max(to) != 3);
                assert_eq!(stream.is_ok(), is_accepted, "{from} to {to}");
                assert_eq!(node.conflict().is_some(), to != 0 && !is_accepted, "{from} to {to}");
            }
        }
    }

    #[test]
    fn diagnostics_are_refused_only_between_clusters() {
        let [empty, member, stranger, copy] = processes();
        let answers = [&empty, &member, &stranger, &copy]
            .map(|node| node.check_observer(&member.node_label()).is_ok());
        assert_eq!(answers, [true, true, false, false]);
        assert!(empty.check_observer("other").is_err() && copy.check_observer("demo").is_err());
    }

    #[test]
    fn the_id_holds_only_for_the_shards_that_have_it() {
        let ([_, node, _, copy], other) = (processes(), ShardId(1));
        assert_eq!(node.label(other), "demo", "the shard may have members of an earlier release");
        assert!(matches!(
            node.check(&node.label(SHARD), other),
            Err(CallRefusal::NodeWithoutId(_))
        ));
        assert_eq!(node.learn(other, ClusterId::from_random(2)), Err(ClusterId::from_random(1)));
        copy.learn(other, ClusterId::from_random(1)).unwrap();
        assert_eq!(copy.id_of(other), copy.pinned());
        assert!(matches!(node.check("demo/x", SHARD), Err(CallRefusal::Malformed(_))));
        assert!(matches!(node.check("other", SHARD), Err(CallRefusal::Cluster { .. })));
    }
}
