//! Finds the chunks in which two snapshots differ.
//!
//! Each chunk of a snapshot has an *origin*: the newest layer or stored version that a read meets
//! on its way through the ancestors. Equal origins prove equal bytes. Equal checksums would not.
//! A flatten changes origins but no bytes. Only the chunks that it may have copied are read.
//!
//! A chunk without a row and without an unflushed write has only zeroes. The scan skips such
//! chunks, so its time does not depend on the size of the volume or of a trim. It also skips the
//! regions in which the [map of changes](crate::shard::change_map) has nothing new.
//!
//! - [`unflushed`]: what the overlays have.
//! - [`rows`]: what the metadata database has.
//! - [`copies`]: what a flatten has copied.

mod copies;
mod rows;
mod unflushed;

use std::ops::Range;
use std::sync::Arc;

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{ChunkIndex, VolumeId};

use self::copies::may_be_copy;
use self::rows::Rows;
use self::unflushed::{Run, Touch, Unflushed};
use super::StoredShard;
use crate::chunk::Target;
use crate::chunk::meta::ChunkMeta;
use crate::limits::{CHANGED_RANGES_MAX, COMPARED_CHUNK_COST, LAYER_LOOKUPS_PER_LOCK, SEEK_COST};
use crate::shard::plan::ReadError;
use crate::shard::state::ShardState;

/// One page of the ranges in which two snapshots may differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesPage {
    /// In ascending order. May be empty although more pages follow.
    pub ranges: Vec<ChangedRange>,
    /// The start of the next page, unless this is the last one.
    pub next: Option<ChunkIndex>,
}

/// A run of chunks that may differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedRange {
    /// Whole chunks, except at the end of the snapshot.
    pub bytes: Range<u64>,
    /// Whether the snapshot is known to have only zeroes there.
    pub is_zero: bool,
}

/// What determines the bytes of one chunk in one snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Zeroes,
    /// The state of a branch after one of its layers, which are counted from the oldest.
    Layer {
        branch: VolumeId,
        number: usize,
    },
    /// Includes the slot, so only the versions of one transaction can be compared.
    Stored {
        branch: VolumeId,
        meta: ChunkMeta,
    },
}

/// A page in the making.
struct Scan {
    ranges: Vec<ChangedRange>,
    /// The chunks in `ranges` that may be copies.
    copies: Vec<ChunkIndex>,
    /// The chunks that are not compared yet.
    rest: Range<ChunkIndex>,
    size: u64,
    budget: u64,
}

impl StoredShard<'_> {
    /// Lists the ranges of `snapshot`, from the chunk `from` on, that may differ from `since`. Any
    /// snapshot of the shard can be `since`. It counts as zeroes past its end, or if it is `None`.
    ///
    /// The page ends after about `budget` rows and lookups, but always advances. Other replicas can
    /// continue it. **Blocks** on the metadata database, and after a flatten on the data file.
    ///
    /// # Errors
    /// [`ReadError::UnknownVolume`] unless both are snapshots, or a failure of the database.
    pub fn changes(
        &self,
        snapshot: VolumeId,
        since: Option<VolumeId>,
        from: ChunkIndex,
        budget: u64,
    ) -> Result<ChangesPage, ReadError> {
        let (_, size) = find_snapshot(&self.shard.state.read(), snapshot)?;
        let rest = from..ChunkIndex(size.div_ceil(CHUNK_BYTES));
        let mut scan =
            Scan { ranges: Vec::new(), copies: Vec::new(), rest, size, budget: budget.max(1) };
        while !scan.rest.is_empty() && !scan.is_full() {
            self.compare_some(snapshot, since, &mut scan)?;
        }
        for chunk in std::mem::take(&mut scan.copies) {
            if since.is_some_and(|since| self.has_equal_bytes([snapshot, since], chunk)) {
                scan.remove(chunk);
            }
        }
        // A deletion may have removed versions meanwhile.
        chains(&self.shard.state.read(), snapshot, since)?;
        let next = (!scan.rest.is_empty()).then_some(scan.rest.start);
        Ok(ChangesPage { ranges: scan.ranges, next })
    }

    /// Continues the scan as far as one short look at the overlays reaches.
    ///
    /// That look comes before the transaction. A checkpoint in between is then harmless: for these
    /// snapshots, it stores only changes that the look has seen.
    fn compare_some(
        &self,
        snapshot: VolumeId,
        since: Option<VolumeId>,
        scan: &mut Scan,
    ) -> Result<(), ReadError> {
        let state = self.shard.state.read();
        let chains = chains(&state, snapshot, since)?;
        let lookups_max = scan.budget.min(LAYER_LOOKUPS_PER_LOCK);
        let unflushed = Unflushed::of(&state, &chains, scan.rest.clone(), lookups_max);
        let mut regions = state.changes.between(&chains);
        // A flatten may end meanwhile. The pin keeps the former parent for the transaction.
        let pin = Arc::clone(&state.pin);
        drop(state);
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        drop(pin);

        let rows_from = |chunk| Rows::open(&reader, chains.iter().flatten(), chunk);
        let mut rows = rows_from(scan.rest.start)?;
        for run in &unflushed.runs {
            let mut written = run.is_written().then_some(scan.rest.start);
            while let Some(chunk) = written.take().or_else(|| rows.next_before(run.end)) {
                let regions = regions.as_mut().filter(|_| run.is_flushed());
                let changed = regions.map_or(chunk, |it| it.next_from(chunk).min(run.end));
                if changed > chunk {
                    rows = rows_from(changed)?;
                    scan.spend(SEEK_COST);
                } else {
                    scan.spend(rows.load(chunk)?);
                    let origins =
                        [0, 1].map(|side| origin(&chains[side], run.touches[side], &rows));
                    scan.compare(chunk, origins, run);
                }
                if scan.is_full() {
                    scan.rest.start = changed.max(chunk.next());
                    return Ok(());
                }
            }
            scan.rest.start = run.end;
        }
        scan.spend(unflushed.lookups);
        Ok(())
    }
}

impl Scan {
    const fn spend(&mut self, work: u64) {
        self.budget = self.budget.saturating_sub(work);
    }

    const fn is_full(&self) -> bool {
        // The removal of a copy can split a range.
        self.budget == 0 || self.ranges.len() + self.copies.len() >= CHANGED_RANGES_MAX
    }

    fn compare(&mut self, chunk: ChunkIndex, [new, old]: [Origin; 2], run: &Run) {
        if new != old {
            self.push(chunk, new == Origin::Zeroes);
            if may_be_copy([new, old], run) {
                self.copies.push(chunk);
                self.spend(COMPARED_CHUNK_COST);
            }
        }
    }

    fn push(&mut self, chunk: ChunkIndex, is_zero: bool) {
        let start = chunk.0 * CHUNK_BYTES;
        let end = self.size.min(start + CHUNK_BYTES);
        match self.ranges.last_mut() {
            Some(last) if last.bytes.end == start && last.is_zero == is_zero => {
                last.bytes.end = end
            }
            _ => self.ranges.push(ChangedRange { bytes: start..end, is_zero }),
        }
    }

    /// Takes back the [`Self::push`] of `chunk`.
    fn remove(&mut self, chunk: ChunkIndex) {
        let start = chunk.0 * CHUNK_BYTES;
        let at = self.ranges.partition_point(|range| range.bytes.end <= start);
        let ChangedRange { bytes, is_zero } = self.ranges[at].clone();
        let parts = [bytes.start..start, start + CHUNK_BYTES..bytes.end].into_iter();
        let parts = parts.filter(|bytes| !bytes.is_empty());
        self.ranges.splice(at..=at, parts.map(|bytes| ChangedRange { bytes, is_zero }));
    }
}

fn find_snapshot(state: &ShardState, id: VolumeId) -> Result<(Target, u64), ReadError> {
    let found = state.visible_target(id).filter(|(target, _)| target.index.is_some());
    found.ok_or(ReadError::UnknownVolume)
}

/// Each of the two snapshots, followed by its ancestors.
fn chains(
    state: &ShardState,
    snapshot: VolumeId,
    since: Option<VolumeId>,
) -> Result<[Vec<Target>; 2], ReadError> {
    let chain = |id| -> Result<_, ReadError> {
        let (target, _) = find_snapshot(state, id)?;
        Ok([vec![target], state.ancestors(target)?].concat())
    };
    Ok([chain(snapshot)?, since.map(chain).transpose()?.unwrap_or_default()])
}

/// The origin of the chunk that `rows` has loaded. A shrink clears what it cuts off, so the size of
/// the snapshot does not matter.
fn origin(chain: &[Target], touch: Option<Touch>, rows: &Rows<'_>) -> Origin {
    // A stored version is whole, so it hides the layers of all later ancestors.
    let above = &chain[..touch.map_or(chain.len(), |touch| touch.depth)];
    match above.iter().find_map(|target| Some((target.branch, rows.seen_by(target)?))) {
        Some((_, meta)) if meta.present == 0 => Origin::Zeroes,
        Some((branch, meta)) => Origin::Stored { branch, meta },
        None => touch.map_or(Origin::Zeroes, |touch| touch.origin),
    }
}
