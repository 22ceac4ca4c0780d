//! Chooses the packs that a new backup stops using. A prune then only deletes whole packs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use nbd_model::limits::to_usize;

use crate::Id;
use crate::limits::format::PACK_BYTES_MAX;
use crate::limits::{OLD_MAP_PACKS_MAX, SMALL_PACKS_MAX};
use crate::piece::Place;

/// The bytes that a map uses in each pack.
#[derive(Debug, Default)]
pub(super) struct Usage(BTreeMap<Id, u64>);

impl Usage {
    pub(super) fn add(&mut self, place: Place) {
        *self.0.entry(place.pack).or_default() += u64::from(place.length);
    }

    /// The packs of chunks that waste space, or that are small and too many.
    pub(super) fn poor_chunk_packs(&self, sizes: &BTreeMap<Id, u32>) -> BTreeSet<Id> {
        let fewest = self.0.values().sum::<u64>().div_ceil(PACK_BYTES_MAX.into());
        let limit = SMALL_PACKS_MAX.max(2 * to_usize(fewest));
        // Going well below the limit spares the next backups from merging again.
        self.all_but_best(if self.0.len() > limit { limit * 3 / 4 } else { limit }, sizes)
    }

    /// The packs of pages that waste space, or that are too many.
    pub(super) fn poor_map_packs(&self, sizes: &BTreeMap<Id, u32>) -> BTreeSet<Id> {
        self.all_but_best(OLD_MAP_PACKS_MAX, sizes)
    }

    /// Spares the `count` most used of the packs that are at least half used.
    fn all_but_best(&self, count: usize, sizes: &BTreeMap<Id, u32>) -> BTreeSet<Id> {
        let (mut good, wasteful): (Vec<_>, Vec<_>) = self.0.iter().partition(|(pack, used)| {
            sizes.get(pack).is_some_and(|size| 2 * **used >= u64::from(*size))
        });
        good.sort_by_key(|(_, used)| Reverse(**used));
        good.into_iter().skip(count).chain(wasteful).map(|(pack, _)| *pack).collect()
    }
}
