//! Sets of volume ids, as sorted ranges.
//!
//! ```text
//! | count u32 | each range: first id u64 | last id minus first id u32 |
//! ```

use std::ops::RangeInclusive;

use crate::ids::{ShardId, VolumeId};
use crate::input::Input;

/// A set of ids of volumes, snapshots and branches.
///
/// The ranges are sorted, and each lies within the ids that one shard creates. Two ranges touch
/// only where the ids of the next shard begin.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IdRanges(Vec<RangeInclusive<VolumeId>>);

impl IdRanges {
    /// All ids that `shard` has created, or may create.
    #[must_use]
    pub fn created_by(shard: ShardId) -> Self {
        Self(vec![VolumeId::new(shard, 0)..=VolumeId::new(shard, u32::MAX)])
    }

    /// Whether the set has no id.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All ranges, ascending.
    #[must_use]
    pub fn ranges(&self) -> &[RangeInclusive<VolumeId>] {
        &self.0
    }

    /// The ranges that end at or after `id`, ascending.
    #[must_use]
    pub fn ranges_from(&self, id: VolumeId) -> &[RangeInclusive<VolumeId>] {
        &self.0[self.0.partition_point(|range| *range.end() < id)..]
    }

    /// Whether the set has `id`.
    #[must_use]
    pub fn contains(&self, id: VolumeId) -> bool {
        self.ranges_from(id).first().is_some_and(|range| range.contains(&id))
    }

    /// Whether both sets have a common id.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.0.iter().any(|own| {
            other.ranges_from(*own.start()).first().is_some_and(|it| it.start() <= own.end())
        })
    }

    /// The ids of both sets.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::joined([&self.0[..], &other.0].concat())
    }

    /// The ids that `other` lacks.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut left = Vec::new();
        for own in &self.0 {
            let (mut next, last) = (Some(*own.start()), *own.end());
            let cuts = other.ranges_from(*own.start()).iter();
            for cut in cuts.take_while(|cut| *cut.start() <= last) {
                let first = next.filter(|first| first < cut.start());
                left.extend(first.map(|first| first..=VolumeId(cut.start().0 - 1)));
                next = (*cut.end() < last).then(|| cut.end().next());
            }
            left.extend(next.map(|first| first..=last));
        }
        Self(left)
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(u32::try_from(self.0.len()).unwrap_or(u32::MAX).to_le_bytes());
        for range in &self.0 {
            out.extend(range.start().0.to_le_bytes());
            out.extend(&(range.end().0 - range.start().0).to_le_bytes()[..4]);
        }
    }

    /// Returns `None` if the input is malformed. Safe for untrusted input.
    pub fn decode(rest: &mut Input<'_>) -> Option<Self> {
        let count = rest.u32()?;
        let range = |_| {
            let first = VolumeId(rest.u64()?);
            let last = VolumeId(first.0.checked_add(rest.u32()?.into())?);
            (first.creator() == last.creator()).then_some(first..=last)
        };
        let ranges: Vec<_> = (0..count).map(range).collect::<Option<_>>()?;
        Some(Self::joined(ranges.clone())).filter(|set| set.0 == ranges)
    }

    fn joined(mut ranges: Vec<RangeInclusive<VolumeId>>) -> Self {
        ranges.sort_unstable_by_key(|range| *range.start());
        ranges.dedup_by(|next, kept| {
            let touches = next.start().0 <= kept.end().0.saturating_add(1)
                && next.start().creator() == kept.start().creator();
            if touches {
                *kept = *kept.start()..=*kept.end().max(next.end());
            }
            touches
        });
        Self(ranges)
    }
}

impl FromIterator<VolumeId> for IdRanges {
    fn from_iter<I: IntoIterator<Item = VolumeId>>(ids: I) -> Self {
        Self::joined(ids.into_iter().map(|id| id..=id).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Eight ids around the first id of shard 1.
    fn ids(mask: u32) -> impl Iterator<Item = VolumeId> {
        let bits = (0..8).filter(move |bit| mask & (1 << bit) != 0);
        bits.map(|bit: u64| VolumeId((1 << 32) - 4 + bit))
    }

    #[test]
    fn all_small_sets_behave_like_bit_masks() {
        let set = |mask| ids(mask).collect::<IdRanges>();
        for (a, b) in (0..256).flat_map(|a| (0..256).map(move |b| (a, b))) {
            assert_eq!(set(a).union(&set(b)), set(a | b));
            assert_eq!(set(a).without(&set(b)), set(a & !b));
            assert_eq!(set(a).overlaps(&set(b)), a & b != 0);
            assert_eq!(ids(b).all(|id| set(a).contains(id)), a & b == b);
        }
    }

    #[test]
    fn only_the_encoding_of_a_set_is_decoded() {
        let set = IdRanges::created_by(ShardId(3)).union(&ids(0b1011_1101).collect());
        let mut bytes = Vec::new();
        set.encode(&mut bytes);
        assert_eq!(IdRanges::decode(&mut Input(&bytes)), Some(set));
        assert_eq!(IdRanges::decode(&mut Input(&bytes[..bytes.len() - 1])), None);
        bytes[4..].rotate_left(12);
        assert_eq!(IdRanges::decode(&mut Input(&bytes)), None, "the ranges must ascend");
    }
}
