//! The keys between the runs of a manifest. The receiver of a resync removes its chunks there, and
//! reads no other rows.

use nbd_model::{ChunkIndex, VolumeId};

use super::meta::ChunkKey;
use crate::transfer::ChunkRun;

/// The keys in `(after, through]`. `None` means unbounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) after: Option<ChunkKey>,
    pub(crate) through: Option<ChunkKey>,
}

impl Gap {
    pub(crate) const ALL: Self = Self { after: None, through: None };

    /// The parts outside of all `runs`, ascending. The runs come from a peer, so they may have any
    /// order, overlap, or lie elsewhere.
    pub(crate) fn without(mut self, runs: &[ChunkRun]) -> Vec<Self> {
        let mut runs = Vec::from_iter(runs.iter().filter(|run| run.start < run.end));
        runs.sort_unstable_by_key(|run| (run.volume, run.start));
        let mut gaps = Vec::new();
        for run in runs {
            if let Some(last) = key_before((run.volume, run.start)) {
                let through = Some(self.through.map_or(last, |through| through.min(last)));
                gaps.push(Self { through, ..self });
            }
            self.after = self.after.max(key_before((run.volume, run.end)));
        }
        gaps.push(self);
        gaps.retain(|gap| gap.through.is_none() || gap.after < gap.through);
        gaps
    }

    pub(crate) fn ends_before(self, key: ChunkKey) -> bool {
        self.through.is_some_and(|through| through < key)
    }
}

fn key_before((volume, chunk): ChunkKey) -> Option<ChunkKey> {
    match chunk.0.checked_sub(1) {
        Some(chunk) => Some((volume, ChunkIndex(chunk))),
        None => Some((VolumeId(volume.0.checked_sub(1)?), ChunkIndex(u64::MAX))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_of_a_range_is_in_a_run_or_in_one_gap() {
        let keys = || (0..3).flat_map(|id| (0..4).map(move |at| (VolumeId(id), ChunkIndex(at))));
        let bounds = || keys().map(Some).chain([None]);
        let runs = || {
            keys().flat_map(|(volume, start)| {
                [0, 1, 3].map(|len| ChunkRun { volume, start, end: ChunkIndex(start.0 + len) })
            })
        };
        let has = |gap: &Gap, key| gap.after < Some(key) && !gap.ends_before(key);
        for all in bounds().flat_map(|after| bounds().map(move |through| Gap { after, through })) {
            for runs in runs().flat_map(|one| runs().step_by(5).map(move |other| [one, other])) {
                let gaps = all.without(&runs);
                for key in keys() {
                    let is_in =
                        |it: &ChunkRun| it.volume == key.0 && (it.start..it.end).contains(&key.1);
                    let expected = usize::from(has(&all, key) && !runs.iter().any(is_in));
                    let found = gaps.iter().filter(|gap| has(gap, key)).count();
                    assert_eq!(found, expected, "{key:?} in {all:?} without {runs:?}");
                }
            }
        }
    }
}
