//! The replicated state about a shard's replicas: membership, addresses, cordons, replacements and
//! the format level that all members support.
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
//! ```

use std::collections::{BTreeMap, BTreeSet};

use nbd_model::input::Input;
use nbd_model::limits::{CORDONED_MAX, REPLICAS_KNOWN_MAX};
use nbd_model::members::{decode_node, put_node_and_addresses, take_node_and_addresses};
use nbd_model::tail::{put_field, take_field};
use nbd_model::{
    FormatLevel, Formation, Membership, MembershipChange, NodeName, Rejection, ReplicaId,
    ReplicaInfo, ReplicaRegistration,
};

const TAG_LEVEL: u8 = 1;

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
    /// A replica that joined late starts with the level of its formation, ahead of its log. So the
    /// effect of other commands must not depend on the level.
    pub(crate) level: FormatLevel,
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
            level: FormatLevel::FIRST,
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
        }
    }

    fn is_valid(&self) -> bool {
        let replacing = self.replacements.iter().flat_map(|(old, new)| [*old, *new]);
        let ids = self.membership.all().chain(self.replicas.keys().copied()).chain(replacing);
        self.cordoned.len() <= CORDONED_MAX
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

    /// Records that `new` will replace the member `old`. `None` cancels the replacement.
    pub(crate) fn replace(
        &mut self,
        old: ReplicaId,
        new: Option<ReplicaId>,
    ) -> Result<(), Rejection> {
        let Some(new) = new else {
            self.replacements.remove(&old);
            return Ok(());
        };
        if old == new || !self.membership.contains(old) || !self.replicas.contains_key(&new) {
            return Err(Rejection::BadCommand);
        }
        self.replacements.insert(old, new);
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
        let has_tail = self.level != FormatLevel::FIRST;
        if self.cordoned.is_empty() && self.replacements.is_empty() && !has_tail {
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
        if has_tail {
            put_field(&mut out, TAG_LEVEL, &self.level.get().to_le_bytes());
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
        let members =
            Self { membership, replicas: infos, next_replica, cordoned, replacements, level };
        // Encoding the result again detects duplicates and a wrong order.
        (rest.0.is_empty() && members.is_valid() && members.encode() == body).then_some(members)
    }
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
