//! Room: whether a mutation can be taken without the disk running full later.
//!
//! What is in the log has been promised, so room for it must be certain before it is proposed. The
//! gauge compares, in slots:
//!
//! ```text
//!   room    = free slots + what the disk can still give - reserve - SPARE_SLOTS
//!   claimed = chunks in the overlays (each may need a slot) + grants not yet applied
//! ```
//!
//! `claimed` is an upper bound: most chunks that change have a slot already. While it fits, the
//! answer is a few atomic operations. Only when it does not are chunks looked up one by one, those
//! of the mutation and those pending.

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nbd_log::io::Disk;
use nbd_log::log::SegmentPool;
use nbd_model::limits::{BLOCK_BYTES, CHUNK_BYTES};

use crate::limits::{META_BYTES_PER_CHUNK, META_HEADROOM_BYTES, SPARE_SLOTS};

/// What a mutation does, as far as room is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReservationKind {
    /// A write.
    Write,
    /// A trim: needs no room.
    Trim,
    /// A write-zeroes.
    WriteZeroes {
        /// The range stays allocated, and so needs room.
        no_hole: bool,
    },
}

/// Whether a mutation may be proposed.
#[derive(Debug)]
pub enum ReservationResult {
    /// Yes. Hold the grant until the mutation was applied, or was given up.
    Reserved(SpaceReservation),
    /// Perhaps: a checkpoint has to tell what the changes under way really need. Run one and ask
    /// again.
    NeedCheckpoint,
    /// Yes, but not yet. The mutation needs no new space, but no checkpoint finds room on a full
    /// disk, and the rest of the log is kept for what makes room. Ask again later.
    Later,
    /// No: the disk is full.
    NoSpace,
}

/// Room held for a mutation until it is dropped.
#[derive(Debug)]
pub struct SpaceReservation {
    gauge: Arc<SpaceGauge>,
    slots: u64,
    tally: Option<Arc<ReservationTally>>,
}

/// Counts the slots of a shard's grants. Both numbers only grow, but for a grant that is refused
/// as soon as it was counted.
#[derive(Debug, Default)]
pub struct ReservationTally {
    granted: AtomicU64,
    ended: AtomicU64,
}

/// How much room a node has, in slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceStatus {
    /// Free slots of the data file.
    pub file: u64,
    /// Slots that the disk can still give. Other nodes on the disk see the same ones.
    pub disk: u64,
    /// Slots that are spoken for, those included that are always kept back.
    pub claimed: u64,
    /// No checkpoint finds room, and the rest of the log is kept for what makes room.
    pub trims_only: bool,
}

/// A node's room. Shared by whoever admits mutations, the shard writers and the checkpointer;
/// atomics only, since each number is an estimate on the safe side by itself.
pub struct SpaceGauge {
    disk: Arc<dyn Disk>,
    segments: Arc<SegmentPool>,
    /// Never given out.
    reserve_bytes: u64,
    /// Slots that the disk could still give, the reserve left, when last asked.
    disk_slots: AtomicU64,
    /// Slots that are free for the next checkpoint, or will be during it.
    free_slots: AtomicU64,
    /// Chunks in overlays, active and frozen.
    pending: AtomicU64,
    /// Slots in grants.
    granted: AtomicU64,
    /// A range was cleared since the last checkpoint, so that one may free slots.
    cleared: AtomicBool,
    /// The last checkpoint found no room: what is in the log cannot be brought home for now.
    starved: AtomicBool,
}

impl fmt::Debug for SpaceGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpaceGauge")
            .field("room_slots", &self.room())
            .field("claimed_slots", &self.claimed())
            .finish_non_exhaustive()
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.gauge.granted.fetch_sub(self.slots, Ordering::Relaxed);
        if let Some(tally) = &self.tally {
            tally.ended.fetch_add(self.slots, Ordering::Relaxed);
        }
    }
}

impl SpaceReservation {
    /// Slots that it holds: those that the mutation needs, or more.
    #[must_use]
    pub const fn slots(&self) -> u64 {
        self.slots
    }

    /// Gives up all but `slots` of them. For a grant that is in no tally yet.
    pub fn shrink_to(&mut self, slots: u64) {
        if slots < self.slots && self.tally.is_none() {
            self.gauge.granted.fetch_sub(self.slots - slots, Ordering::Relaxed);
            self.slots = slots;
        }
    }

    /// Counts its slots in a tally that must not pass `limit`. Returns whether there was room for
    /// them: if not, nothing was counted.
    pub fn count_in(&mut self, tally: &Arc<ReservationTally>, limit: u64) -> bool {
        // Added first, as in `SpaceGauge::grant`: two that compete never take the same room.
        let before = tally.granted.fetch_add(self.slots, Ordering::Relaxed);
        let fits = before.saturating_add(self.slots) <= limit;
        if fits {
            self.tally = Some(Arc::clone(tally));
        } else {
            tally.granted.fetch_sub(self.slots, Ordering::Relaxed);
        }
        fits
    }
}

impl ReservationTally {
    /// Slots of all grants so far.
    #[must_use]
    pub fn granted(&self) -> u64 {
        self.granted.load(Ordering::Relaxed)
    }

    /// Of those, the slots of grants that have ended: their mutations were applied or given up.
    #[must_use]
    pub fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }
}

impl ReservationKind {
    /// Whether such a mutation can free slots, and so is let through to the last.
    #[must_use]
    pub const fn makes_room(self) -> bool {
        matches!(self, Self::Trim | Self::WriteZeroes { no_hole: false })
    }

    /// The chunks that the mutation may need room for, as at most two ranges.
    pub(crate) fn chunks(self, offset: u64, len: u64) -> impl Iterator<Item = Range<u64>> {
        let end = offset.saturating_add(len);
        let whole = offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES);
        let none = 0..0;
        let (first, second) = match self {
            Self::Trim => (none.clone(), none),
            Self::Write | Self::WriteZeroes { no_hole: true } => (whole, none),
            Self::WriteZeroes { no_hole: false } => {
                // Only the edges, as far as they are parts of blocks, are written.
                let edge = |at: u64| {
                    let chunk = at / CHUNK_BYTES;
                    if at.is_multiple_of(BLOCK_BYTES) { 0..0 } else { chunk..chunk + 1 }
                };
                let (head, tail) = (edge(offset), edge(end));
                if head == tail { (head, none) } else { (head, tail) }
            }
        };
        [first, second].into_iter().filter(|range| !range.is_empty())
    }
}

/// Bytes that the log's files may still grow by.
pub(crate) fn log_growth(segments: &SegmentPool) -> u64 {
    segments.bytes_max().saturating_sub(segments.file_bytes())
}

impl SpaceGauge {
    /// The gauge of the node on `disk`, of which `reserve_bytes` are never given out (nor, whatever
    /// that is, what the metadata database needs to go on).
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        segments: Arc<SegmentPool>,
        reserve_bytes: u64,
    ) -> io::Result<Self> {
        let gauge = Self {
            disk,
            segments,
            reserve_bytes: reserve_bytes.max(META_HEADROOM_BYTES),
            disk_slots: AtomicU64::new(0),
            free_slots: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            granted: AtomicU64::new(0),
            cleared: AtomicBool::new(false),
            starved: AtomicBool::new(false),
        };
        gauge.refresh()?;
        Ok(gauge)
    }

    /// Asks the disk how much it has left. Others may fill it too, so do this every second or so.
    ///
    /// # Errors
    /// Whatever the disk says.
    pub fn refresh(&self) -> io::Result<()> {
        // What the log may still grow by is spoken for: it must never be what runs out.
        let kept = self.reserve_bytes + log_growth(&self.segments);
        let bytes = self.disk.space_available()?.saturating_sub(kept);
        self.disk_slots.store(bytes / (CHUNK_BYTES + META_BYTES_PER_CHUNK), Ordering::Relaxed);
        Ok(())
    }

    /// Bytes that new chunks may still take, as of the last look. None if the last checkpoint found
    /// no room, whatever the data file has.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        if self.starved.load(Ordering::Relaxed) {
            return 0;
        }
        self.room().saturating_sub(self.claimed()) * CHUNK_BYTES
    }

    /// A grant, if there is clearly room. Never blocks. `None` means that
    /// [`crate::ShardReader::admit`] has to look, on a thread that may block.
    #[must_use]
    pub fn admit_fast(
        self: &Arc<Self>,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Option<SpaceReservation> {
        if self.log_is_for_trims_only(kind) {
            return None;
        }
        let needed = kind.chunks(offset, len).map(|range| range.end - range.start).sum();
        self.grant(needed, 0)
    }

    /// While checkpoints find no room, the log fills. Its second half is kept for what may make
    /// room: it would be too late for a trim once the log is full.
    pub(crate) fn log_is_for_trims_only(&self, kind: ReservationKind) -> bool {
        !kind.makes_room() && self.keeps_log_for_trims()
    }

    /// Whether no checkpoint finds room, and only the part of the log is left that is kept for what
    /// makes room.
    #[must_use]
    pub fn keeps_log_for_trims(&self) -> bool {
        self.starved.load(Ordering::Relaxed)
            && self.segments.live_bytes() > self.segments.bytes_max() / 2
    }

    /// How much room there is, for other nodes to know. `at_home` of the chunks that changed need
    /// no slot: see [`crate::ShardReader::pending_at_home`].
    #[must_use]
    pub fn standing(&self, at_home: u64) -> SpaceStatus {
        SpaceStatus {
            file: self.free_slots.load(Ordering::Relaxed),
            disk: self.disk_slots.load(Ordering::Relaxed),
            claimed: self.claimed().saturating_sub(at_home) + SPARE_SLOTS,
            trims_only: self.keeps_log_for_trims(),
        }
    }

    /// Whether the last checkpoint found no room.
    pub(crate) fn set_starved(&self, starved: bool) {
        self.starved.store(starved, Ordering::Relaxed);
    }

    /// The answer for a mutation of which `homeless` chunks have no slot, when `at_home` of the
    /// pending ones have one and need no other. Asks the disk afresh.
    pub(crate) fn admit_precisely(
        self: &Arc<Self>,
        homeless: u64,
        at_home: u64,
    ) -> io::Result<ReservationResult> {
        self.refresh()?;
        if let Some(grant) = self.grant(homeless, at_home) {
            return Ok(ReservationResult::Reserved(grant));
        }
        // With nothing under way a grant was refused for want of room alone.
        let fits_alone = self.claimed() > 0 && homeless <= self.room();
        Ok(if fits_alone || self.cleared.load(Ordering::Relaxed) {
            ReservationResult::NeedCheckpoint
        } else {
            ReservationResult::NoSpace
        })
    }

    fn grant(self: &Arc<Self>, slots: u64, at_home: u64) -> Option<SpaceReservation> {
        // Added first and looked at second: of two that compete for the last room at most one can
        // miss the other.
        self.granted.fetch_add(slots, Ordering::Relaxed);
        let grant = SpaceReservation { gauge: Arc::clone(self), slots, tally: None };
        (slots == 0 || self.claimed().saturating_sub(at_home) <= self.room()).then_some(grant)
    }

    /// Slots that changes may need which are in the log or on their way there.
    pub(crate) fn claimed(&self) -> u64 {
        self.pending.load(Ordering::Relaxed) + self.granted.load(Ordering::Relaxed)
    }

    fn room(&self) -> u64 {
        let slots =
            self.free_slots.load(Ordering::Relaxed) + self.disk_slots.load(Ordering::Relaxed);
        slots.saturating_sub(SPARE_SLOTS)
    }

    /// The number of chunks in a shard's overlays has changed.
    pub(crate) fn pending_changed(&self, before: u64, after: u64) {
        if after >= before {
            self.pending.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.pending.fetch_sub(before - after, Ordering::Relaxed);
        }
    }

    /// Whether something was cleared that no checkpoint has begun to write home.
    pub(crate) fn set_cleared(&self, cleared: bool) {
        if self.cleared.load(Ordering::Relaxed) != cleared {
            self.cleared.store(cleared, Ordering::Relaxed);
        }
    }

    /// Upper bound of the slots that the overlays will need.
    pub(crate) fn pending(&self) -> u64 {
        self.pending.load(Ordering::Relaxed)
    }

    /// The data file may have grown, and has this many free slots now.
    pub(crate) fn measure(&self, free: u64) -> io::Result<()> {
        // In this order: in between the same room is missing on both sides, never counted on both.
        self.refresh()?;
        self.set_free_slots(free);
        Ok(())
    }

    /// The data file has this many free slots.
    pub(crate) fn set_free_slots(&self, free: u64) {
        self.free_slots.store(free, Ordering::Relaxed);
    }
}
