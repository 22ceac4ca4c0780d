//! Frees what the source no longer has, after a pass has filled the receiver's disk.
//!
//! A pass stores and removes chunks in the order of their keys. It may thus need space that only a
//! later key returns. A walk over the whole manifest frees that space, and the pass starts again:
//!
//! ```text
//!   Prune ─▶ Page ─▶ Remove ─▶ Fetch ─┬─▶ Page ...
//!                                     └─▶ Snapshot
//! ```
//!
//! The walk fetches only trimmed chunks, whose histories replace the receiver's old content. It
//! spares all branches below a flattened branch that the pass has yet to copy. Any of them may be
//! its former parent; see `flattens.rs`.

use nbd_model::{LogIndex, VolumeId};
use nbd_store::{ChunkKey, ChunkVersion, ManifestPage, ShardSnapshot};

use super::flattens::{is_outdated, start_of};
use super::{FETCH_CHUNKS_MAX, PAUSE_MAX, ResyncStep, ResyncStepResult, SourceChunks};

/// Attempts after which a spared branch counts as the obstacle. The second attempt is the first one
/// whose snapshot is newer than the lack of space.
const SPARING_ATTEMPTS_MAX: u32 = 3;

/// Why a resync cannot continue on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceObstacle {
    /// The receiver has freed all that the source no longer has.
    DiskFull,
    /// A flattened branch does not fit beside its possible parents. An empty replica would not
    /// need both.
    FormerParents,
}

/// The attempts that have run out of space without progress in between.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SpaceAttempts {
    count: u32,
    /// The last chunk of the fetch that has failed last.
    blocked: Option<ChunkKey>,
    spares_branches: bool,
}

/// One walk that frees space.
#[derive(Debug)]
pub(super) struct Freeing {
    snapshot: Box<ShardSnapshot>,
    /// The pass after this walk copies the changes after this entry.
    pub(super) since: LogIndex,
    /// The lowest branch that may change, or `None` for all.
    first: Option<VolumeId>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Pause,
    Prune,
    Page { after: Option<ChunkKey> },
    Remove { present: SourceChunks, trimmed: Vec<ChunkVersion> },
    Fetch { trimmed: Vec<ChunkVersion>, next: Option<ChunkKey> },
}

impl SpaceAttempts {
    pub(super) const fn obstacle(self) -> Option<SpaceObstacle> {
        match self.count {
            0 | 1 => None,
            SPARING_ATTEMPTS_MAX.. if self.spares_branches => Some(SpaceObstacle::FormerParents),
            _ => Some(SpaceObstacle::DiskFull),
        }
    }

    /// Records that a pass has stored `chunks`, which may be of a flattened branch. The blocked
    /// chunk may be gone by now, so it suffices that the pass has come further.
    pub(super) fn stored(&mut self, chunks: &[ChunkVersion], are_flattened: bool) {
        let Some(blocked) = self.blocked else { return };
        let is_beyond = |key: ChunkKey| !are_flattened && (self.spares_branches || key > blocked);
        if chunks.iter().map(|it| (it.volume, it.chunk)).any(|it| it == blocked || is_beyond(it)) {
            *self = Self::default();
        }
    }

    /// Records that not even a removal has space. An empty replica would not help then.
    pub(super) const fn cannot_free(&mut self) {
        self.spares_branches = false;
    }

    /// Records that the pass for `snapshot` could not store `blocked`, and begins a walk.
    /// `flattened` is the highest flattened branch that the pass has yet to copy.
    pub(super) fn begin_freeing(
        &mut self,
        (snapshot, since): (Box<ShardSnapshot>, LogIndex),
        blocked: Option<ChunkKey>,
        flattened: Option<VolumeId>,
    ) -> Freeing {
        let stage = if self.count == 0 { Stage::Prune } else { Stage::Pause };
        let spares_branches = flattened.is_some();
        // Attempts that had another obstacle do not show that the spared branches are in the way.
        let before =
            if spares_branches == self.spares_branches { self.count } else { self.count.min(1) };
        *self = Self { count: before.saturating_add(1), blocked, spares_branches };
        Freeing { snapshot, since, first: flattened, stage }
    }
}

impl Freeing {
    /// Whether the current step only removes data.
    pub(super) const fn removes(&self) -> bool {
        matches!(self.stage, Stage::Prune | Stage::Remove { .. })
    }

    pub(super) fn next_step(&self) -> ResyncStep {
        match &self.stage {
            Stage::Pause => ResyncStep::Pause(PAUSE_MAX),
            Stage::Prune => {
                ResyncStep::Prune { snapshot: self.snapshot.clone(), first: self.first }
            }
            Stage::Page { after } => {
                ResyncStep::Page { since: ManifestPage::ONLY_TRIMMED, after: *after }
            }
            Stage::Remove { present, .. } => ResyncStep::Remove(present.clone()),
            Stage::Fetch { trimmed, .. } => {
                let chunks = trimmed[..trimmed.len().min(FETCH_CHUNKS_MAX)].to_vec();
                ResyncStep::Fetch { chunks, upto: self.snapshot.last_entry() }
            }
        }
    }

    /// Takes the result of the last step. Returns `None` at the end of the walk.
    pub(super) fn step(self, result: ResyncStepResult) -> Option<Self> {
        let upto = self.snapshot.last_entry();
        let continue_page = |trimmed: Vec<_>, next: Option<ChunkKey>| {
            if trimmed.is_empty() {
                next.map(|next| Stage::Page { after: Some(next) })
            } else {
                Some(Stage::Fetch { trimmed, next })
            }
        };
        let stage = match (self.stage, result) {
            (Stage::Pause, _) => Stage::Prune,
            // This is the pause after a failed step, which is repeated.
            (stage, ResyncStepResult::Paused) => stage,
            (Stage::Prune, ResyncStepResult::Removed) => {
                Stage::Page { after: self.first.map(start_of) }
            }
            (
                Stage::Page { after },
                ResyncStepResult::Page { chunks, present, next, last_flatten },
            ) if !is_outdated(last_flatten, upto.index) => {
                let present = SourceChunks { upto, after, next, present };
                Stage::Remove { present, trimmed: chunks }
            }
            (
                Stage::Remove { present, trimmed },
                ResyncStepResult::Removed | ResyncStepResult::LogSuffices,
            ) => continue_page(trimmed, present.next)?,
            // The next pass finds the chunks that were gone or did not fit.
            (
                Stage::Fetch { mut trimmed, next },
                ResyncStepResult::Stored { .. } | ResyncStepResult::NoSpace,
            ) => {
                trimmed.drain(..trimmed.len().min(FETCH_CHUNKS_MAX));
                continue_page(trimmed, next)?
            }
            // A flatten has outdated the snapshot, or not even a removal has space.
            _ => return None,
        };
        Some(Self { stage, ..self })
    }
}
