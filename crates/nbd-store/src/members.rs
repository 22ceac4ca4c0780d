//! The replicated state about a shard's replicas: membership, addresses, cordons, replacements,
//! removed nodes, the cluster ID and the format level that all members support.
//!
//! The database record is little-endian, and sealed as in `chunk::record`. Snapshots contain the
//! same body:
//!
//! ```text
//! 0                 8            12             16              20
//! +-----------------+------------+--------------+---------------+
//! | next replica u64| voters u32 | learners u32 | replicas u32  | ...
//! +-----------------+------------+--------------+---------------+
//! 20: voters x u64, learners x u64, then each replica:
//! +--------+----------------+----------------+-----------+-----------+-----------+-----------+
//! | id u64 | directory u128 | lengths 4 x u16| node name | NBD addr. | gRPC addr.| HTTP addr.|
//! +--------+----------------+----------------+-----------+-----------+-----------+-----------+
//! then, unless nothing follows: cordoned u32, replacements u32,
//!     each cordoned node: | length u16 | name |   each replacement: | old u64 | new u64 |
//! then the tagged tail: 1 format level u32, unless it is 1
//!                       2 cluster ID u128, if there is one
//!                       3 an empty value, if all shards have the cluster ID
//!                       4 barred nodes, oldest first, if there are any: | length u8 | name |
//!                       5 the move, if there is one: | old u64 | reason u8 |
//!                       6 the cluster map, if there is one; the tag repeats for each 65,535 bytes
//!                       7 the lineage, unless it is empty; the tag repeats in the same way
//! ```

mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nbd_model::input::Input;
use nbd_model::limits::{BARRED_MAX, CORDONED_MAX, REPLICAS_KNOWN_MAX};
use nbd_model::members::{decode_node, put_node_and_addresses, take_node_and_addresses};
use nbd_model::tail::{put_field, take_field};
use nbd_model::{
    ClusterId, ClusterMap, FormatLevel, Formation, Lineage, Membership, MembershipChange, Move,
    NodeName, Rejection, ReplicaId, ReplicaInfo, ReplicaRegistration,
};

const TAG_LEVEL: u8 = 1;
const TAG_CLUSTER_ID: u8 = 2;
const TAG_ID_IN_ALL_SHARDS: u8 = 3;
const TAG_BARRED: u8 = 4;
const TAG_MOVE: u8 = 5;
const TAG_MAP: u8 = 6;
const TAG_LINEAGE: u8 = 7;

/// The part of a shard's state that describes its replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) membership: Membership,
    pub(crate) replicas: BTreeMap<ReplicaId, ReplicaInfo>,
    /// The next replica id to assign. Never decreases.
    pub(crate) next_replica: u64,
    /// Nodes that should neither lead nor get new replicas.
    pub(crate) cordoned: BTreeSet<NodeName>,
    /// Maps a member to its planned replacement.
    pub(crate) replacements: BTreeMap<ReplicaId, ReplicaId>,
    /// The one of `replacements` that the planner has ordered.
    pub(crate) running_move: Option<Move>,
    /// A replica that joined late starts with the level of its formation, ahead of its log. So the
    /// effect of other commands must not depend on the level.
    pub(crate) level: FormatLevel,
    pub(crate) cluster_id: Option<ClusterId>,
    /// Set only in shard 0. From then on, a shard without the ID has lost its data.
    pub(crate) id_in_all_shards: bool,
    /// Removed nodes that must not join by themselves, oldest first.
    pub(crate) barred: Vec<NodeName>,
    /// Set only in shard 0. A formation lacks it, because a joining replica replays old versions.
    pub(crate) map: Option<Arc<ClusterMap>>,
    /// A formation has it, because a replica of a shard that was split replays no earlier entry.
    pub(crate) lineage: Arc<Lineage>,
}

impl Default for Members {
    /// The state of a shard that is not formed yet.
    fn default() -> Self {
        Self {
            membership: Membership::default(),
            replicas: BTreeMap::new(),
            next_replica: 1,
            cordoned: BTreeSet::new(),
            replacements: BTreeMap::new(),
            running_move: None,
            level: FormatLevel::FIRST,
            cluster_id: None,
            id_in_all_shards: false,
            barred: Vec::new(),
            map: None,
            lineage: Arc::default(),
        }
    }
}

impl Members {
    /// Returns `None` if the formation is inconsistent or too large.
    pub(crate) fn from_formation(formation: &Formation) -> Option<Self> {
        let replicas: BTreeMap<_, _> =
            formation.replicas.iter().map(|info| (info.id, info.clone())).collect();
        let ids_are_unique = replicas.len() == formation.replicas.len();
        let members = Self {
            membership: formation.membership.clone(),
            replicas,
            next_replica: formation.next_replica,
            level: formation.level,
            cluster_id: formation.cluster_id,
            lineage: Arc::clone(&formation.lineage),
            ..Self::default()
        };
        let own_id_is_assigned = formation.replica.get() < formation.next_replica;
        (ids_are_unique && own_id_is_assigned && members.is_valid()).then_some(members)
    }

    /// This state as a formation for `replica`.
    pub(crate) fn formation(&self, replica: ReplicaId) -> Formation {
        Formation {
            replica,
            membership: self.membership.clone(),
            replicas: self.replicas.values().cloned().collect(),
            next_replica: self.next_replica,
            level: self.level,
            cluster_id: self.cluster_id,
            lineage: Arc::clone(&self.lineage),
        }
    }

    fn is_valid(&self) -> bool {
        let replacing = self.replacements.iter().flat_map(|(old, new)| [*old, *new]);
        let ids = self.membership.all().chain(self.replicas.keys().copied()).chain(replacing);
        self.cordoned.len() <= CORDONED_MAX
            && self.barred.len() <= BARRED_MAX
            && self.replacements.len() <= REPLICAS_KNOWN_MAX
            && self.replicas.len() <= REPLICAS_KNOWN_MAX
            && self.membership.all().count() <= REPLICAS_KNOWN_MAX
            && self.replicas.values().all(|info| info.addresses.is_bounded())
            && ids.max().is_none_or(|highest| highest.get() < self.next_replica)
    }

    /// Applies a membership change. Removing a member also deletes its registration.
    pub(crate) fn change(&mut self, change: MembershipChange) {
        if let Some(next) = self.membership.after(change) {
            self.membership = next;
            if let MembershipChange::Remove(replica) = change {
                self.forget(replica);
            }
        }
    }

    fn forget(&mut self, replica: ReplicaId) {
        self.replicas.remove(&replica);
        self.replacements.retain(|old, new| *old != replica && *new != replica);
        self.forget_ended_move();
    }

    /// Cordons or uncordons a node.
    pub(crate) fn cordon(&mut self, node: NodeName, cordoned: bool) -> Result<(), Rejection> {
        if !cordoned {
            self.cordoned.remove(&node);
            return Ok(());
        }
        if self.cordoned.len() >= CORDONED_MAX && !self.cordoned.contains(&node) {
            return Err(Rejection::LimitReached);
        }
        self.cordoned.insert(node);
        Ok(())
    }

    /// Bars a node, or admits it again.
    pub(crate) fn bar(&mut self, node: NodeName, barred: bool) {
        self.barred.retain(|other| *other != node);
        if barred {
            if self.barred.len() >= BARRED_MAX {
                self.barred.remove(0);
            }
            self.barred.push(node);
        }
    }

    /// Replaces the map of version `expected` with a newer one.
    pub(crate) fn set_map(&mut self, expected: u64, map: Arc<ClusterMap>) -> Result<(), Rejection> {
        if self.map.as_ref().map_or(0, |old| old.version) != expected || map.version <= expected {
            return Err(Rejection::BadCommand);
        }
        self.map = Some(map);
        Ok(())
    }

    /// Stores the cluster ID. Rejects any other ID than the first.
    pub(crate) fn set_cluster_id(
        &mut self,
        id: ClusterId,
        in_all_shards: bool,
    ) -> Result<(), Rejection> {
        if *self.cluster_id.get_or_insert(id) != id {
            return Err(Rejection::BadCommand);
        }
        self.id_in_all_shards |= in_all_shards;
        Ok(())
    }

    /// Records that `new` will replace the member `old`. `None` cancels the replacement.
    pub(crate) fn replace(
        &mut self,
        old: ReplicaId,
        new: Option<ReplicaId>,
    ) -> Result<(), Rejection> {
        let Some(new) = new else {
            self.replacements.remove(&old);
            self.forget_ended_move();
            return Ok(());
        };
        if old == new || !self.membership.contains(old) || !self.replicas.contains_key(&new) {
            return Err(Rejection::BadCommand);
        }
        self.replacements.insert(old, new);
        self.forget_ended_move();
        Ok(())
    }

    /// Whether `prepared` lists all members.
    pub(crate) fn are_prepared(&self, prepared: &[ReplicaId]) -> bool {
        self.membership.all().all(|member| prepared.contains(&member))
    }

    /// Raises the format level by one. A level that is already reached changes nothing.
    pub(crate) fn raise_level(
        &mut self,
        level: FormatLevel,
        prepared: &[ReplicaId],
    ) -> Result<(), Rejection> {
        if level <= self.level {
            return Ok(());
        }
        if level != self.level.next() || !self.are_prepared(prepared) {
            return Err(Rejection::BadCommand);
        }
        self.level = level;
        Ok(())
    }

    /// Registers a replica under `id`. A directory that is already registered keeps its id and gets
    /// the new node name and addresses. Otherwise, an id that was assigned before is rejected.
    pub(crate) fn register(
        &mut self,
        id: ReplicaId,
        new: ReplicaRegistration,
    ) -> Result<ReplicaInfo, Rejection> {
        let ReplicaRegistration { node, directory, addresses } = new;
        let known = self.replicas.values_mut().find(|info| info.directory == directory);
        if let Some(info) = known {
            (info.node, info.addresses) = (node, addresses);
            return Ok(info.clone());
        }
        if id.get() < self.next_replica {
            return Err(Rejection::BadCommand);
        }
        let next_replica = id.get().checked_add(1).ok_or(Rejection::BadCommand)?;
        if self.replicas.len() >= REPLICAS_KNOWN_MAX {
            // Evict a replica that never became a member. Repeated disk wipes leave such entries.
            let is_evictable = |id: &ReplicaId| {
                !self.membership.contains(*id) && !self.replacements.values().any(|new| new == id)
            };
            let evicted = self.replicas.keys().copied().find(is_evictable);
            self.forget(evicted.ok_or(Rejection::LimitReached)?);
        }
        let info = ReplicaInfo { id, node, directory, addresses };
        self.replicas.insert(id, info.clone());
        self.next_replica = next_replica;
        Ok(info)
    }

    /// Encodes the record without its seal.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let count =
            |count: usize| u32::try_from(count).expect("replicas are bounded").to_le_bytes();
        let (voters, learners) = (self.membership.voters(), self.membership.learners());
        let mut out = Vec::new();
        out.extend(self.next_replica.to_le_bytes());
        out.extend(count(voters.len()));
        out.extend(count(learners.len()));
        out.extend(count(self.replicas.len()));
        for id in voters.iter().chain(learners) {
            out.extend(id.get().to_le_bytes());
        }
        for ReplicaInfo { id, node, directory, addresses } in self.replicas.values() {
            out.extend(id.get().to_le_bytes());
            out.extend(directory.to_le_bytes());
            put_node_and_addresses(&mut out, node, addresses);
        }
        let tail = self.encode_tail();
        if self.cordoned.is_empty() && self.replacements.is_empty() && tail.is_empty() {
            return out;
        }
        out.extend(count(self.cordoned.len()));
        out.extend(count(self.replacements.len()));
        for node in &self.cordoned {
            let len = u16::try_from(node.as_str().len()).expect("names are bounded");
            out.extend(len.to_le_bytes());
            out.extend(node.as_str().as_bytes());
        }
        for (old, new) in &self.replacements {
            out.extend(old.get().to_le_bytes());
            out.extend(new.get().to_le_bytes());
        }
        out.extend(tail);
        out
    }

    fn encode_tail(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if self.level != FormatLevel::FIRST {
            put_field(&mut out, TAG_LEVEL, &self.level.get().to_le_bytes());
        }
        if let Some(id) = self.cluster_id {
            put_field(&mut out, TAG_CLUSTER_ID, &id.to_bytes());
        }
        if self.id_in_all_shards {
            put_field(&mut out, TAG_ID_IN_ALL_SHARDS, &[]);
        }
        if !self.barred.is_empty() {
            let mut names = Vec::new();
            for name in self.barred.iter().map(NodeName::as_str) {
                names.push(u8::try_from(name.len()).expect("names are bounded"));
                names.extend(name.as_bytes());
            }
            put_field(&mut out, TAG_BARRED, &names);
        }
        if let Some(step) = self.running_move {
            put_field(&mut out, TAG_MOVE, &moves::encode(step));
        }
        if let Some(map) = &self.map {
            let map = map.encode().expect("a decoded map is within the limits");
            map.chunks(u16::MAX.into()).for_each(|piece| put_field(&mut out, TAG_MAP, piece));
        }
        for piece in self.lineage.encode().chunks(u16::MAX.into()) {
            put_field(&mut out, TAG_LINEAGE, piece);
        }
        out
    }

    /// Returns `None` if `body` is malformed. Safe for untrusted input.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut rest = Input(body);
        let next_replica = rest.u64()?;
        let counts = [rest.u32()?, rest.u32()?, rest.u32()?];
        if counts.iter().any(|count| *count as usize > REPLICAS_KNOWN_MAX) {
            return None;
        }
        let [voters, learners, replicas] = counts;
        let mut ids = |count: u32| -> Option<Vec<ReplicaId>> {
            (0..count).map(|_| ReplicaId::new(rest.u64()?)).collect()
        };
        let (voters, learners) = (ids(voters)?, ids(learners)?);
        let mut membership = Membership::of_voters(voters);
        for learner in learners {
            membership = membership.after(MembershipChange::AddLearner(learner))?;
        }
        let mut infos = BTreeMap::new();
        for _ in 0..replicas {
            let (id, directory) = (ReplicaId::new(rest.u64()?)?, rest.u128()?);
            let (node, addresses) = take_node_and_addresses(&mut rest)?;
            infos.insert(id, ReplicaInfo { id, node, directory, addresses });
        }
        let (cordoned, replacements) = if rest.0.is_empty() {
            Default::default()
        } else {
            take_cordons_and_replacements(&mut rest)?
        };
        let level = match take_field(&mut rest, TAG_LEVEL) {
            None => FormatLevel::FIRST,
            Some(value) => FormatLevel::new(u32::from_le_bytes(value.try_into().ok()?))?,
        };
        let cluster_id = match take_field(&mut rest, TAG_CLUSTER_ID) {
            None => None,
            Some(value) => Some(ClusterId::from_bytes(value)?),
        };
        let members = Self {
            membership,
            replicas: infos,
            next_replica,
            cordoned,
            level,
            cluster_id,
            id_in_all_shards: take_field(&mut rest, TAG_ID_IN_ALL_SHARDS).is_some(),
            barred: decode_barred(take_field(&mut rest, TAG_BARRED).unwrap_or_default())?,
            running_move: take_field(&mut rest, TAG_MOVE)
                .and_then(|it| moves::decode(it, &replacements)),
            replacements,
            map: ClusterMap::decode(&take_pieces(&mut rest, TAG_MAP)).map(Arc::new),
            lineage: Lineage::decode(&take_pieces(&mut rest, TAG_LINEAGE))?.into(),
        };
        // Encoding the result again detects duplicates and a wrong order.
        (rest.0.is_empty() && members.is_valid() && members.encode() == body).then_some(members)
    }
}

/// Joins the values of a tag that repeats.
fn take_pieces(rest: &mut Input<'_>, tag: u8) -> Vec<u8> {
    std::iter::from_fn(|| take_field(rest, tag)).collect::<Vec<_>>().concat()
}

fn decode_barred(mut value: &[u8]) -> Option<Vec<NodeName>> {
    let mut barred = Vec::new();
    while let Some((len, rest)) = value.split_first() {
        let (name, rest) = rest.split_at_checked(usize::from(*len))?;
        barred.push(decode_node(name)?);
        value = rest;
    }
    Some(barred)
}

/// The cordoned nodes and the replacements in a stored body.
fn take_cordons_and_replacements(
    rest: &mut Input<'_>,
) -> Option<(BTreeSet<NodeName>, BTreeMap<ReplicaId, ReplicaId>)> {
    let counts = [rest.u32()? as usize, rest.u32()? as usize];
    if counts[0] > CORDONED_MAX || counts[1] > REPLICAS_KNOWN_MAX {
        return None;
    }
    let mut cordoned = BTreeSet::new();
    for _ in 0..counts[0] {
        let len = usize::from(rest.u16()?);
        cordoned.insert(decode_node(rest.take(len)?)?);
    }
    let mut replacements = BTreeMap::new();
    for _ in 0..counts[1] {
        replacements.insert(ReplicaId::new(rest.u64()?)?, ReplicaId::new(rest.u64()?)?);
    }
    Some((cordoned, replacements))
}

#[cfg(test)]
mod tests;
