//! Space reservation: accepts a mutation only if a checkpoint will have the disk space for it.
//!
//! A log entry cannot be taken back, so its space must be reserved before it is proposed. The gauge
//! compares two numbers of slots:
//!
//! ```text
//!   usable  = free slots + free disk space - reserve - SPARE_SLOTS
//!   claimed = chunks in the overlays (each may need a slot) + reservations not yet applied
//! ```
//!
//! Backlogs count as free disk space, because they shrink whenever the data file grows. Space that
//! the data file cannot use, because the file system limits its length, does not count.
//!
//! `claimed` is an upper bound, because most changed chunks already have a slot. While `claimed`
//! fits, a reservation takes a few atomic operations. Otherwise the mutation's chunks and the
//! pending chunks are looked up one by one.
//!
//! A chunk that shares its slot with a snapshot needs a new slot for its next change, unless the
//! whole chunk becomes a hole. Overwrites and the edges of trims can then be refused too.

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nbd_log::io::Disk;
use nbd_log::log::SegmentPool;
use nbd_model::limits::{BLOCK_BYTES, CHUNK_BYTES, to_usize};
use nbd_planted::{Fault, is_planted};

use crate::backlog::BacklogPool;
use crate::chunk::slots::SlotMap;
use crate::limits::{
    BACKLOG_FREE_PERCENT, GROWTH_SLOTS, HOLE_ROWS_PER_SLOT, LOGS_PER_DISK, META_BYTES_PER_CHUNK,
    META_HEADROOM_BYTES, META_HEADROOM_BYTES_MIN, REPLICAS_PER_DISK, SLOTS_MAX,
    SLOTS_PER_STEP_SCALE, SPARE_SLOTS, STEP_SCALE_MAX,
};

/// The kind of a mutation, which determines the space that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReservationKind {
    /// A write may need a slot for each chunk that it touches.
    Write,
    /// A trim needs no space, except for partly trimmed chunks that a snapshot shares, and for the
    /// hole rows of a clone.
    Trim,
    /// A write-zeroes needs space only for partial blocks, unless `no_hole` is set.
    WriteZeroes {
        /// The whole range stays allocated, and therefore needs space.
        no_hole: bool,
    },
}

/// Whether a mutation may be proposed.
#[derive(Debug)]
pub enum ReservationResult {
    /// The space is reserved. Hold the reservation until the mutation is applied or abandoned.
    Reserved(SpaceReservation),
    /// The result depends on the space that pending changes really need. Run a checkpoint and
    /// retry.
    NeedCheckpoint,
    /// Retry later. A deleted or rolled back volume may still free the space. Or the mutation needs
    /// no new space, but checkpoints fail on a full disk, and the log is kept for trims.
    RetryLater,
    /// The disk is full.
    NoSpace,
}

/// Disk space that is set aside for a mutation. Dropping the value releases the space.
#[derive(Debug)]
pub struct SpaceReservation {
    gauge: Arc<SpaceGauge>,
    slots: u64,
    tally: Option<Arc<ReservationTally>>,
}

/// Counts the slots in a shard's reservations. Both counters only grow, except that a rejected
/// reservation is briefly counted.
#[derive(Debug, Default)]
pub struct ReservationTally {
    reserved: AtomicU64,
    released: AtomicU64,
}

/// The disk space of a node, in slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceStatus {
    /// Free slots of the data file.
    pub file: u64,
    /// Slots that fit in the free disk space and in the data file. Other nodes on the same disk
    /// count this space too.
    pub disk: u64,
    /// Slots by which the log may still grow into the free disk space. `disk` excludes them.
    pub log: u64,
    /// The size of the file system, or 0 if it is unknown. At most the largest data file.
    pub total: u64,
    /// Slots that are pending, reserved, or kept as spares.
    pub claimed: u64,
    /// Checkpoints lack space, and the rest of the log is kept for mutations that free space.
    pub trims_only: bool,
}

/// How large the file system lets the data file grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileLimit {
    /// The greatest size in bytes.
    pub bytes_max: u64,
    /// How many of these bytes have no disk space yet.
    pub unallocated_bytes: u64,
}

/// The bytes that reclaim will certainly free. Omits the branches that snapshots still read,
/// because only their scan finds out how much of them is unneeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Freeing {
    /// The chunks of deleted or rolled back volumes.
    pub volumes: u64,
    /// The preserved versions of deleted snapshots.
    pub snapshots: u64,
    /// All data of the replicas that the node no longer hosts.
    pub replicas: u64,
}

/// Tracks the free and claimed space of a node. Sessions, shard writers and the checkpointer share
/// the gauge. It needs no lock, because each counter is a conservative estimate by itself.
pub struct SpaceGauge {
    disk: Arc<dyn Disk>,
    segments: Arc<SegmentPool>,
    backlogs: Arc<BacklogPool>,
    /// See [`Self::set_backlog_bytes_max`].
    backlog_bytes_max: AtomicU64,
    /// Disk space that reservations never use.
    reserve_bytes: u64,
    /// The same as a share of the file system. The larger amount counts.
    reserve_percent: AtomicU64,
    /// Slots that fitted in the free disk space at the last refresh, excluding the reserve.
    disk_slots: AtomicU64,
    /// The size of the file system at the last refresh, in slots.
    total_slots: AtomicU64,
    /// Slots that are free for the next checkpoint, or will be during it.
    free_slots: AtomicU64,
    /// See [`SlotMap::len_max`].
    slots_max: AtomicU64,
    /// See [`SlotMap::allocatable`].
    allocatable_slots: AtomicU64,
    /// The space that the spare file holds.
    spare_bytes: AtomicU64,
    /// Chunks in overlays, active and frozen.
    pending: AtomicU64,
    /// Slots in live reservations.
    reserved: AtomicU64,
    /// A range was cleared since the last checkpoint, so the next one may free slots.
    cleared: AtomicBool,
    /// The last checkpoint ran out of space, so the log cannot be flushed for now.
    checkpoint_lacks_space: AtomicBool,
    /// A shard of the node has had a snapshot since the start, so trims may need slots.
    has_snapshots: AtomicBool,
    /// Deleted snapshots or volumes may still occupy slots, so the next checkpoint may free some.
    is_reclaimable: AtomicBool,
    /// Deleted or rolled back volumes still have rows.
    has_ended: AtomicBool,
    /// The fields of [`Freeing`].
    freeing: [AtomicU64; 3],
    used_slots: AtomicU64,
}

impl fmt::Debug for SpaceGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpaceGauge")
            .field("usable_slots", &self.usable())
            .field("claimed_slots", &self.claimed())
            .finish_non_exhaustive()
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.gauge.reserved.fetch_sub(self.slots, Ordering::Relaxed);
        if let Some(tally) = &self.tally {
            tally.released.fetch_add(self.slots, Ordering::Relaxed);
        }
    }
}

impl SpaceReservation {
    /// The number of reserved slots. May be more than the mutation needs.
    #[must_use]
    pub const fn slots(&self) -> u64 {
        self.slots
    }

    /// Releases all but `slots` slots. Has no effect once the reservation is in a tally.
    pub fn shrink_to(&mut self, slots: u64) {
        if slots < self.slots && self.tally.is_none() {
            self.gauge.reserved.fetch_sub(self.slots - slots, Ordering::Relaxed);
            self.slots = slots;
        }
    }

    /// Adds the slots to `tally`. Returns `false` and counts nothing if the tally would exceed
    /// `limit`.
    pub fn count_in(&mut self, tally: &Arc<ReservationTally>, limit: u64) -> bool {
        // Add before checking, so that concurrent reservations never take the same space.
        let before = tally.reserved.fetch_add(self.slots, Ordering::Relaxed);
        let fits = before.saturating_add(self.slots) <= limit;
        if fits {
            self.tally = Some(Arc::clone(tally));
        } else {
            tally.reserved.fetch_sub(self.slots, Ordering::Relaxed);
        }
        fits
    }
}

impl ReservationTally {
    /// The total number of slots ever reserved.
    #[must_use]
    pub fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::Relaxed)
    }

    /// The total number of slots released, because their mutations were applied or abandoned.
    #[must_use]
    pub fn released(&self) -> u64 {
        self.released.load(Ordering::Relaxed)
    }
}

impl ReservationKind {
    /// Whether the mutation can free slots. Such mutations may use the rest of the log on a full
    /// disk.
    #[must_use]
    pub const fn frees_space(self) -> bool {
        matches!(self, Self::Trim | Self::WriteZeroes { no_hole: false })
    }

    /// The whole chunks that become holes.
    pub(crate) const fn holes(self, offset: u64, len: u64) -> Range<u64> {
        let (first, end) = (offset.div_ceil(CHUNK_BYTES), offset.saturating_add(len) / CHUNK_BYTES);
        if self.frees_space() && first < end { first..end } else { 0..0 }
    }

    /// The chunks that may need a slot, as at most two ranges. `is_shared` says whether the volume
    /// may have a snapshot.
    pub(crate) fn chunks(
        self,
        offset: u64,
        len: u64,
        is_shared: bool,
    ) -> impl Iterator<Item = Range<u64>> {
        let end = offset.saturating_add(len);
        let whole = offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES);
        let none = 0..0;
        let (first, second) = match self {
            Self::Trim if !is_shared => (none.clone(), none),
            Self::Write | Self::WriteZeroes { no_hole: true } => (whole, none),
            Self::Trim | Self::WriteZeroes { no_hole: false } => {
                // Only partial blocks at the edges are written, or partial chunks under a snapshot.
                let unit = if is_shared { CHUNK_BYTES } else { BLOCK_BYTES };
                let edge = |at: u64| {
                    let chunk = at / CHUNK_BYTES;
                    if at.is_multiple_of(unit) { 0..0 } else { chunk..chunk + 1 }
                };
                let (head, tail) = (edge(offset), edge(end));
                if head == tail { (head, none) } else { (head, tail) }
            }
        };
        [first, second].into_iter().filter(|range| !range.is_empty())
    }
}

impl SpaceGauge {
    /// Creates a gauge that keeps `reserve_bytes` of `disk` free, and at least the headroom of the
    /// metadata database.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        segments: Arc<SegmentPool>,
        reserve_bytes: u64,
    ) -> io::Result<Self> {
        let gauge = Self {
            backlogs: Arc::new(BacklogPool::new(Arc::clone(&disk), Arc::clone(&segments))),
            backlog_bytes_max: AtomicU64::new(0),
            disk,
            segments,
            reserve_bytes: reserve_bytes.max(META_HEADROOM_BYTES),
            reserve_percent: AtomicU64::new(0),
            disk_slots: AtomicU64::new(0),
            total_slots: AtomicU64::new(0),
            free_slots: AtomicU64::new(0),
            slots_max: AtomicU64::new(SLOTS_MAX),
            allocatable_slots: AtomicU64::new(SLOTS_MAX),
            spare_bytes: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            reserved: AtomicU64::new(0),
            cleared: AtomicBool::new(false),
            checkpoint_lacks_space: AtomicBool::new(false),
            has_snapshots: AtomicBool::new(false),
            is_reclaimable: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            freeing: Default::default(),
            used_slots: AtomicU64::new(0),
        };
        gauge.refresh()?;
        Ok(gauge)
    }

    /// Keeps at least this share of the file system free, also after the file system has grown.
    ///
    /// # Errors
    /// An I/O error.
    pub fn set_reserve_percent(&self, percent: u8) -> io::Result<()> {
        self.reserve_percent.store(percent.into(), Ordering::Relaxed);
        self.refresh()
    }

    /// Limits the total size of the node's backlogs, from the next [`Self::limit_backlogs`] on. The
    /// default, 0, turns them off.
    pub fn set_backlog_bytes_max(&self, bytes: u64) {
        self.backlog_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// The disk space that the node's backlogs take.
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.backlogs.bytes()
    }

    pub(crate) fn backlogs(&self) -> Arc<BacklogPool> {
        Arc::clone(&self.backlogs)
    }

    /// Shrinks the backlogs to half of the disk's surplus, and deletes released files. The other
    /// half is for programs and nodes that do not know of the backlogs. **Blocks.**
    ///
    /// # Errors
    /// An I/O error.
    pub fn limit_backlogs(&self) -> io::Result<()> {
        let total = self.total_slots.load(Ordering::Relaxed) * CHUNK_BYTES;
        let margin = total / 100 * BACKLOG_FREE_PERCENT + self.segments.bytes_max();
        let surplus = self.free_disk_bytes()?.saturating_sub(margin);
        self.backlogs.limit_to(self.backlog_bytes_max.load(Ordering::Relaxed).min(surplus / 2));
        Ok(())
    }

    /// The bytes by which the data file may grow.
    fn free_disk_bytes(&self) -> io::Result<u64> {
        // Set aside space for the log's growth, so that the log never runs out first.
        let kept = self.kept_free() + self.segments.unreserved_bytes();
        let available = self.disk.space_available()?;
        Ok(available.saturating_add(self.backlogs.bytes()).saturating_sub(kept))
    }

    fn kept_free(&self) -> u64 {
        let hundredth = self.total_slots.load(Ordering::Relaxed) * CHUNK_BYTES / 100;
        let share = hundredth.saturating_mul(self.reserve_percent.load(Ordering::Relaxed));
        share.max(self.reserve_bytes)
    }

    /// Measures the free disk space. Call this about once a second, because other programs may fill
    /// the disk.
    ///
    /// # Errors
    /// An I/O error.
    pub fn refresh(&self) -> io::Result<()> {
        self.total_slots.store(self.disk.space_total()? / CHUNK_BYTES, Ordering::Relaxed);
        let bytes = self.free_disk_bytes()?;
        self.disk_slots.store(bytes / (CHUNK_BYTES + META_BYTES_PER_CHUNK), Ordering::Relaxed);
        Ok(())
    }

    /// Like [`Self::refresh`]. If the disk may fill up soon, first allocates the space by which the
    /// log may grow. Other nodes on the file system would otherwise count this space as theirs.
    /// Also calls [`Self::limit_backlogs`].
    ///
    /// # Errors
    /// An I/O error.
    pub fn reserve_log_and_refresh(&self) -> io::Result<()> {
        self.limit_backlogs()?;
        let logs = (self.segments.bytes_max() / CHUNK_BYTES + GROWTH_SLOTS) * LOGS_PER_DISK;
        let is_short =
            self.disk_slots.load(Ordering::Relaxed) < logs + self.claimed() * REPLICAS_PER_DISK;
        let reserves = is_short && !is_planted(Fault::OwnLogOnly);
        let reserved =
            if reserves { self.segments.reserve_growth(self.kept_free()) } else { Ok(()) };
        self.refresh().and(reserved)
    }

    /// The bytes available for new chunks, as of the last refresh. Returns 0 if the last checkpoint
    /// ran out of space, even if slots are free.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        if self.checkpoint_lacks_space.load(Ordering::Relaxed) {
            return 0;
        }
        self.usable().saturating_sub(self.claimed()) * CHUNK_BYTES
    }

    /// Reserves space without blocking if there is clearly enough. After `None`, call
    /// [`crate::StoredShard::reserve`] on a thread that may block.
    #[must_use]
    pub fn try_reserve(
        self: &Arc<Self>,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Option<SpaceReservation> {
        self.try_reserve_chunks(offset, len, kind, self.has_snapshots.load(Ordering::Relaxed))
    }

    /// Like [`Self::try_reserve`], but the space suffices even if a snapshot of the volume is taken
    /// before the mutation is applied.
    #[must_use]
    pub fn try_reserve_shared(
        self: &Arc<Self>,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Option<SpaceReservation> {
        self.try_reserve_chunks(offset, len, kind, true)
    }

    fn try_reserve_chunks(
        self: &Arc<Self>,
        offset: u64,
        len: u64,
        kind: ReservationKind,
        is_shared: bool,
    ) -> Option<SpaceReservation> {
        if self.log_is_for_trims_only(kind) {
            return None;
        }
        let chunks = kind.chunks(offset, len, is_shared);
        let mut needed = chunks.map(|range| range.end - range.start).sum();
        let holes = kind.holes(offset, len);
        if !holes.is_empty() && self.has_snapshots.load(Ordering::Relaxed) {
            // The volume may be a clone. A guess for a long trim would take the space of writes.
            if holes.end - holes.start > HOLE_ROWS_PER_SLOT {
                return None;
            }
            needed += 1;
        }
        self.reserve_slots(needed, 0)
    }

    /// Whether `kind` is barred from the log. The log fills while checkpoints lack space. Its
    /// second half is kept for trims, because a full log could not accept them.
    pub(crate) fn log_is_for_trims_only(&self, kind: ReservationKind) -> bool {
        !kind.frees_space() && self.keeps_log_for_trims()
    }

    /// Whether checkpoints lack space and only the half of the log that is kept for trims remains.
    #[must_use]
    pub fn keeps_log_for_trims(&self) -> bool {
        self.checkpoint_lacks_space.load(Ordering::Relaxed)
            && self.segments.live_bytes() > self.segments.bytes_max() / 2
    }

    /// The space report for other nodes. `allocated` is the number of pending chunks that already
    /// have a slot; see [`crate::StoredShard::pending_allocated`].
    #[must_use]
    pub fn status(&self, allocated: u64) -> SpaceStatus {
        SpaceStatus {
            file: self.free_slots.load(Ordering::Relaxed),
            disk: self.growth_slots(),
            log: self.segments.unreserved_bytes().div_ceil(CHUNK_BYTES),
            total: self
                .total_slots
                .load(Ordering::Relaxed)
                .min(self.slots_max.load(Ordering::Relaxed)),
            claimed: self.claimed().saturating_sub(allocated) + SPARE_SLOTS,
            trims_only: self.keeps_log_for_trims(),
        }
    }

    /// How large the data file can grow, whatever the size of the disk.
    #[must_use]
    pub fn file_limit(&self) -> FileLimit {
        FileLimit {
            bytes_max: self.slots_max.load(Ordering::Relaxed) * CHUNK_BYTES,
            unallocated_bytes: self.allocatable_slots.load(Ordering::Relaxed) * CHUNK_BYTES,
        }
    }

    /// Whether the limit of the data file is so low that other nodes on the disk do not matter.
    #[must_use]
    pub fn is_far_below_disk(&self) -> bool {
        self.allocatable_slots.load(Ordering::Relaxed) * REPLICAS_PER_DISK
            < self.disk_slots.load(Ordering::Relaxed)
    }

    /// Whether only the reserve of the disk is left. The limit of the data file does not count.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk_slots.load(Ordering::Relaxed) == 0
    }

    /// Whether a deletion frees space even if other programs have filled the disk completely.
    #[must_use]
    pub fn has_spare_file(&self) -> bool {
        self.spare_bytes() > META_HEADROOM_BYTES_MIN
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_spare_bytes(&self, bytes: u64) {
        self.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records whether the last checkpoint ran out of space.
    pub(crate) fn set_checkpoint_lacks_space(&self, checkpoint_lacks_space: bool) {
        self.checkpoint_lacks_space.store(checkpoint_lacks_space, Ordering::Relaxed);
    }

    /// Measures the disk again and reserves `unallocated` slots. `allocated` is the number of
    /// pending chunks that already have a slot.
    pub(crate) fn reserve_exact(
        self: &Arc<Self>,
        unallocated: u64,
        allocated: u64,
    ) -> io::Result<ReservationResult> {
        self.refresh()?;
        if let Some(reservation) = self.reserve_slots(unallocated, allocated) {
            return Ok(ReservationResult::Reserved(reservation));
        }
        if self.has_ended.load(Ordering::Relaxed) && !self.checkpoint_lacks_space() {
            return Ok(ReservationResult::RetryLater);
        }
        // A checkpoint helps only if it settles other claims or frees cleared slots.
        let fits_alone = self.claimed() > 0 && unallocated <= self.usable();
        let may_free =
            self.cleared.load(Ordering::Relaxed) || self.is_reclaimable.load(Ordering::Relaxed);
        Ok(if fits_alone || may_free {
            ReservationResult::NeedCheckpoint
        } else {
            ReservationResult::NoSpace
        })
    }

    pub(crate) fn reserve_slots(
        self: &Arc<Self>,
        slots: u64,
        allocated: u64,
    ) -> Option<SpaceReservation> {
        // Add before checking. Of two concurrent reservations, at least one then sees the other.
        self.reserved.fetch_add(slots, Ordering::Relaxed);
        let reservation = SpaceReservation { gauge: Arc::clone(self), slots, tally: None };
        (slots == 0 || self.claimed().saturating_sub(allocated) <= self.usable())
            .then_some(reservation)
    }

    /// The slots that applied and in-flight mutations may need.
    pub(crate) fn claimed(&self) -> u64 {
        self.pending.load(Ordering::Relaxed) + self.reserved.load(Ordering::Relaxed)
    }

    fn usable(&self) -> u64 {
        (self.free_slots.load(Ordering::Relaxed) + self.growth_slots()).saturating_sub(SPARE_SLOTS)
    }

    /// The slots for which the data file can still get disk space.
    fn growth_slots(&self) -> u64 {
        self.disk_slots.load(Ordering::Relaxed).min(self.allocatable_slots.load(Ordering::Relaxed))
    }

    /// Records that the number of chunks in a shard's overlays has changed.
    pub(crate) fn pending_changed(&self, before: u64, after: u64) {
        if after >= before {
            self.pending.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.pending.fetch_sub(before - after, Ordering::Relaxed);
        }
    }

    /// Records whether a range was cleared since the last freeze.
    pub(crate) fn set_cleared(&self, cleared: bool) {
        if self.cleared.load(Ordering::Relaxed) != cleared {
            self.cleared.store(cleared, Ordering::Relaxed);
        }
    }

    /// Records that a shard has snapshots.
    pub(crate) fn note_snapshots(&self) {
        if !self.has_snapshots.load(Ordering::Relaxed) {
            self.has_snapshots.store(true, Ordering::Relaxed);
        }
    }

    /// Records whether deleted snapshots or volumes may still occupy slots.
    pub(crate) fn set_reclaimable(&self, is_reclaimable: bool) {
        self.is_reclaimable.store(is_reclaimable, Ordering::Relaxed);
    }

    /// Records whether ended branches have rows, and what reclaim will free.
    pub(crate) fn set_freeing(&self, has_ended: bool, freeing: Freeing) {
        self.has_ended.store(has_ended, Ordering::Relaxed);
        let Freeing { volumes, snapshots, replicas } = freeing;
        for (field, bytes) in self.freeing.iter().zip([volumes, snapshots, replicas]) {
            field.store(bytes, Ordering::Relaxed);
        }
    }

    /// The space that deleted data still occupies after its checkpoint.
    #[must_use]
    pub fn freeing(&self) -> Freeing {
        let [volumes, snapshots, replicas] =
            self.freeing.each_ref().map(|field| field.load(Ordering::Relaxed));
        Freeing { volumes, snapshots, replicas }
    }

    /// The sum of [`Self::freeing`].
    #[must_use]
    pub fn freeing_bytes(&self) -> u64 {
        self.freeing.iter().map(|field| field.load(Ordering::Relaxed)).sum()
    }

    /// The factor for the size of steps that each need a commit; see [`SLOTS_PER_STEP_SCALE`].
    pub(crate) fn step_scale(&self) -> usize {
        let scale = self.used_slots.load(Ordering::Relaxed) / SLOTS_PER_STEP_SCALE;
        to_usize(scale.clamp(1, STEP_SCALE_MAX))
    }

    /// Whether deleted snapshots or volumes may still occupy slots.
    #[must_use]
    pub fn is_reclaimable(&self) -> bool {
        self.is_reclaimable.load(Ordering::Relaxed)
    }

    /// Whether the last checkpoint ran out of space.
    #[must_use]
    pub fn checkpoint_lacks_space(&self) -> bool {
        self.checkpoint_lacks_space.load(Ordering::Relaxed)
    }

    /// Upper bound of the slots that the overlays will need.
    pub(crate) fn pending(&self) -> u64 {
        self.pending.load(Ordering::Relaxed)
    }

    /// Updates the free disk space and the free slots after the data file's size may have changed.
    pub(crate) fn measure(&self, slots: &SlotMap) -> io::Result<()> {
        // In this order, space that moved into the data file is briefly uncounted, but never
        // counted twice.
        self.refresh()?;
        self.set_slots(slots);
        Ok(())
    }

    /// Records the free slots of the data file, and how far it can grow.
    pub(crate) fn set_slots(&self, slots: &SlotMap) {
        self.slots_max.store(slots.len_max(), Ordering::Relaxed);
        self.used_slots.store(slots.used(), Ordering::Relaxed);
        // In this order, no slot counts as both free and allocatable.
        self.allocatable_slots.fetch_min(slots.allocatable(), Ordering::Relaxed);
        self.free_slots.store(slots.free(), Ordering::Relaxed);
        self.allocatable_slots.store(slots.allocatable(), Ordering::Relaxed);
    }
}
