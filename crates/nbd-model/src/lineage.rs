//! The splits of a shard, and the names and ids that it owns after them.
//!
//! The first N shards are *roots*. Each begins with all names of one remainder `hash % N`. A split
//! gives the upper part of a shard's hashes to a new shard, together with the ids of some families.
//! Nothing ever returns, so a caller that is sent on reaches the owner after finitely many steps.
//!
//! The encoding is empty for a root that was never split. Integers are little-endian.
//!
//! ```text
//! | N u32 | is splitting u8 | is root u8 | unless root: origin, ids |
//! then each split, oldest first: | origin | index u64 | ids |
//! origin: | shard u32 | parent u32 | root u32 | first hash u64 | last hash u64 |
//! ids: see `id_ranges`
//! ```

use std::num::NonZeroU32;

use crate::id_ranges::IdRanges;
use crate::ids::{LogIndex, ShardId, VolumeId};
use crate::input::Input;
use crate::placement::{name_hash, root_of};

/// Maximum size of an encoded [`Lineage`], which must fit into one gRPC message.
pub const LINEAGE_BYTES_MAX: usize = 3 << 20;

/// Where a shard that is no root comes from. This is enough to route names to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardOrigin {
    /// The new shard. Its number is above that of its parent.
    pub shard: ShardId,
    /// The shard that was split.
    pub parent: ShardId,
    /// The remainder of the hashes.
    pub root: ShardId,
    /// The lowest hash of the new shard. It never changes.
    pub first_hash: u64,
    /// Its highest hash, until it splits itself.
    pub last_hash: u64,
}

/// The names that a shard owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashRange {
    /// The remainder of the hashes.
    pub root: ShardId,
    /// The lowest hash.
    pub first: u64,
    /// The highest hash.
    pub last: u64,
}

/// One split of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Split {
    /// The new shard.
    pub origin: ShardOrigin,
    /// The entry of the split. The log of the new shard continues after it.
    pub index: LogIndex,
    /// The ids that the new shard has received.
    pub ids: IdRanges,
}

/// What a shard has received from its parent.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Birth {
    origin: ShardOrigin,
    ids: IdRanges,
}

/// The replicated record of a shard's splits. The default is a root that was never split.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lineage {
    /// N. A log knows it only from the first split on.
    roots: Option<NonZeroU32>,
    birth: Option<Birth>,
    /// Oldest first, so the first hashes descend.
    splits: Vec<Split>,
    is_splitting: bool,
}

impl ShardOrigin {
    /// The length of [`Self::to_bytes`].
    pub const BYTES: usize = 28;

    /// The encoding, for messages.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Returns `None` unless `bytes` begin with a valid origin.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(&mut Input(bytes))
    }

    /// Whether a split can have this result.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.root <= self.parent
            && self.parent < self.shard
            && (1..=self.last_hash).contains(&self.first_hash)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.shard, self.parent, self.root].iter().flat_map(|it| it.0.to_le_bytes()));
        out.extend([self.first_hash, self.last_hash].iter().flat_map(|hash| hash.to_le_bytes()));
    }

    pub(crate) fn decode(rest: &mut Input<'_>) -> Option<Self> {
        let [shard, parent, root] = [rest.u32()?, rest.u32()?, rest.u32()?].map(ShardId);
        let (first_hash, last_hash) = (rest.u64()?, rest.u64()?);
        Some(Self { shard, parent, root, first_hash, last_hash }).filter(Self::is_valid)
    }
}

impl HashRange {
    /// Whether a name can be in both ranges.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.root == other.root && self.first <= other.last && other.first <= self.last
    }

    /// Whether the range has `name`, in a cluster with this number of `roots`.
    #[must_use]
    pub fn contains(&self, name: &str, roots: NonZeroU32) -> bool {
        let hash = name_hash(name.as_bytes());
        root_of(hash, roots) == self.root && (self.first..=self.last).contains(&hash)
    }
}

impl From<ShardOrigin> for HashRange {
    /// The part that the shard owns whatever splits follow.
    fn from(origin: ShardOrigin) -> Self {
        Self { root: origin.root, first: origin.first_hash, last: origin.first_hash }
    }
}

impl Lineage {
    /// A shard that a split has just created, with the `ids` that it has received.
    #[must_use]
    pub fn of_new_shard(origin: ShardOrigin, ids: IdRanges, roots: NonZeroU32) -> Self {
        Self { roots: Some(roots), birth: Some(Birth { origin, ids }), ..Self::default() }
    }

    /// Whether the shard is a root that was never split.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.roots.is_none()
    }

    /// The number of roots. `None` while the lineage is empty.
    #[must_use]
    pub const fn roots(&self) -> Option<NonZeroU32> {
        self.roots
    }

    /// `None` for a root.
    #[must_use]
    pub fn origin(&self) -> Option<ShardOrigin> {
        self.birth.as_ref().map(|birth| birth.origin)
    }

    /// The ids that the shard has received from its parent.
    #[must_use]
    pub fn received_ids(&self) -> Option<&IdRanges> {
        self.birth.as_ref().map(|birth| &birth.ids)
    }

    /// The splits of this shard, oldest first.
    #[must_use]
    pub fn splits(&self) -> &[Split] {
        &self.splits
    }

    /// The last split, until the new shard has committed an entry and the map lists it.
    #[must_use]
    pub fn running_split(&self) -> Option<&Split> {
        self.splits.last().filter(|_| self.is_splitting)
    }

    /// The names that `shard` owns, whose lineage this is.
    #[must_use]
    pub fn hashes(&self, shard: ShardId) -> HashRange {
        let whole = self.hashes_at_birth(shard);
        let last = self.splits.last().map_or(whole.last, |split| split.origin.first_hash - 1);
        HashRange { last, ..whole }
    }

    /// The ids that `shard` owns, whose lineage this is.
    #[must_use]
    pub fn ids(&self, shard: ShardId) -> IdRanges {
        let mut ids = IdRanges::created_by(shard);
        if let Some(birth) = &self.birth {
            ids = ids.union(&birth.ids);
        }
        self.splits.iter().fold(ids, |ids, split| ids.without(&split.ids))
    }

    /// Whether [`Self::ids`] has `id`.
    #[must_use]
    pub fn owns_id(&self, shard: ShardId, id: VolumeId) -> bool {
        let is_received = self.birth.as_ref().is_some_and(|birth| birth.ids.contains(id));
        (id.creator() == shard || is_received) && self.moved_id(id).is_none()
    }

    /// The shard to which a split has given `id`. That shard may have passed it on.
    #[must_use]
    pub fn moved_id(&self, id: VolumeId) -> Option<ShardOrigin> {
        self.splits.iter().find(|split| split.ids.contains(id)).map(|split| split.origin)
    }

    /// The shard to which a split has given `name`. That shard may have passed it on.
    #[must_use]
    pub fn moved_name(&self, name: &str) -> Option<ShardOrigin> {
        let (roots, shard) = (self.roots?, self.splits.first()?.origin.parent);
        let hash = name_hash(name.as_bytes());
        let mut origins = self.splits.iter().map(|split| split.origin);
        let found = origins.find(|origin| origin.first_hash <= hash);
        found.filter(|_| self.hashes_at_birth(shard).contains(name, roots))
    }

    /// Records a split, and returns the lineage of the new shard. It must take an upper part of
    /// [`Self::hashes`].
    pub fn split(&mut self, split: Split, roots: NonZeroU32) -> Self {
        let new = Self::of_new_shard(split.origin, split.ids.clone(), roots);
        self.splits.push(split);
        (self.roots, self.is_splitting) = (Some(roots), true);
        new
    }

    /// Ends the [running split](Self::running_split).
    pub const fn finish_split(&mut self) {
        self.is_splitting = false;
    }

    /// The stored form.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Some(roots) = self.roots else { return Vec::new() };
        let mut out = roots.get().to_le_bytes().to_vec();
        out.extend([self.is_splitting, self.birth.is_none()].map(u8::from));
        let birth = self.birth.iter().map(|it| (it.origin, None, &it.ids));
        let splits = self.splits.iter().map(|it| (it.origin, Some(it.index.0), &it.ids));
        for (origin, index, ids) in birth.chain(splits) {
            origin.encode(&mut out);
            out.extend(index.into_iter().flat_map(u64::to_le_bytes));
            ids.encode(&mut out);
        }
        out
    }

    /// Returns `None` if `bytes` are malformed. Safe for untrusted input.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() || bytes.len() > LINEAGE_BYTES_MAX {
            return bytes.is_empty().then(Self::default);
        }
        let rest = &mut Input(bytes);
        let roots = NonZeroU32::new(rest.u32()?)?;
        let (is_splitting, is_root) = (rest.u8()? != 0, rest.u8()? != 0);
        let mut lineage = Self { roots: Some(roots), is_splitting, ..Self::default() };
        while !rest.0.is_empty() {
            let origin = ShardOrigin::decode(rest)?;
            if !is_root && lineage.birth.is_none() {
                lineage.birth = Some(Birth { origin, ids: IdRanges::decode(rest)? });
                continue;
            }
            let split =
                Split { origin, index: LogIndex(rest.u64()?), ids: IdRanges::decode(rest)? };
            let own = lineage.hashes(origin.parent);
            let is_inside = own.first < origin.first_hash && own.overlaps(&origin.into());
            lineage.splits.push(is_inside.then_some(split)?);
        }
        (lineage.encode() == bytes).then_some(lineage)
    }

    fn hashes_at_birth(&self, shard: ShardId) -> HashRange {
        match &self.birth {
            Some(birth) => HashRange { last: birth.origin.last_hash, ..birth.origin.into() },
            None => HashRange { root: shard, first: 0, last: u64::MAX },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::shard_map::ShardMap;

    const ROOTS: NonZeroU32 = NonZeroU32::new(2).unwrap();

    fn id(number: u32) -> VolumeId {
        VolumeId::new(ShardId(1), number)
    }

    /// Shard 1 has given ids to 2 and 5, and shard 2 has passed one on to 3.
    fn shards() -> BTreeMap<ShardId, Lineage> {
        let mut all = BTreeMap::from([0, 1].map(|root| (ShardId(root), Lineage::default())));
        for (parent, shard, quarter, ids) in
            [(1, 2, 2, [2, 4]), (2, 3, 3, [4, 4]), (1, 5, 1, [3, 7])]
        {
            let (shard, parent) = (ShardId(shard), ShardId(parent));
            let (first_hash, last_hash) = (quarter << 62, all[&parent].hashes(parent).last);
            let origin = ShardOrigin { shard, parent, root: ShardId(1), first_hash, last_hash };
            let split =
                Split { origin, index: LogIndex(9), ids: ids.map(id).into_iter().collect() };
            let child = all.get_mut(&parent).unwrap().split(split, ROOTS);
            all.insert(shard, child);
        }
        all
    }

    #[test]
    fn splits_and_the_map_lead_each_name_to_its_only_owner() {
        let all = shards();
        let mut map = ShardMap::new(vec![vec!["a".parse().unwrap()]; 2]).unwrap();
        all.values().filter_map(Lineage::origin).for_each(|origin| map.add_split(origin));
        for name in (0..200).map(|number| format!("volume-{number}")) {
            let mut shard = crate::shard_of(name.as_bytes(), ROOTS);
            while let Some(next) = all[&shard].moved_name(&name) {
                shard = next.shard;
            }
            let owners = all.iter().filter(|(id, it)| it.hashes(**id).contains(&name, ROOTS));
            assert_eq!(owners.map(|(id, _)| *id).collect::<Vec<_>>(), [shard]);
            assert_eq!(map.shard_of(name.as_bytes()), shard);
        }
    }

    #[test]
    fn a_map_that_lacks_an_earlier_split_still_leads_to_the_owner() {
        let (all, mut map) =
            (shards(), ShardMap::new(vec![vec!["a".parse().unwrap()]; 2]).unwrap());
        map.add_split(all[&ShardId(5)].origin().unwrap());
        for name in (0..200).map(|number| format!("volume-{number}")) {
            let shard = map.shard_of(name.as_bytes());
            let is_owner = all[&shard].hashes(shard).contains(&name, ROOTS);
            assert!(is_owner || all[&shard].moved_name(&name).is_some(), "{name}");
        }
    }

    #[test]
    fn splits_lead_each_id_to_its_only_owner() {
        let all = shards();
        for (number, expected) in [(1, 1), (2, 2), (3, 5), (4, 3), (5, 1)] {
            let mut shard = id(number).creator();
            while let Some(next) = all[&shard].moved_id(id(number)) {
                shard = next.shard;
            }
            assert_eq!(shard, ShardId(expected));
            for (other, lineage) in &all {
                assert_eq!(lineage.owns_id(*other, id(number)), *other == shard);
                assert_eq!(lineage.ids(*other).contains(id(number)), *other == shard);
            }
        }
    }

    #[test]
    fn the_encoding_is_fixed() {
        for lineage in shards().into_values() {
            assert_eq!(Lineage::decode(&lineage.encode()), Some(lineage));
        }
        let words = |words: &[u32]| words.iter().flat_map(|it| it.to_le_bytes()).collect();
        let birth: Vec<u8> = words(&[3, 2, 1, 0, 3 << 30, u32::MAX, u32::MAX, 1, 4, 1, 0]);
        let bytes = [&[2, 0, 0, 0, 0, 0][..], &birth].concat();
        assert_eq!(shards()[&ShardId(3)].encode(), bytes);
        assert_eq!(Lineage::decode(&bytes[..bytes.len() - 1]), None);
    }
}
