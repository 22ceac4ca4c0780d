//! The limits of this crate. Sizes are in bytes.

/// The alignment of durable writes and batches. Direct I/O accepts it on all common disks. It is
/// also the page size, so two durable writes never share a page.
pub const BLOCK_BYTES: usize = 4096;

/// Maximum data in one log entry: twice the largest mutation, so that any mutation fits with its
/// headers. A higher limit would lengthen the longest disk write.
pub const ENTRY_BYTES_MAX: usize = 2 << 20;

/// Maximum size of a batch, including header and padding. A batch is one device write, and
/// throughput levels off well below 8 MiB. The staging buffer grows to this size.
pub const BATCH_BYTES_MAX: usize = 8 << 20;

/// Minimum segment size. Smaller segments would spend a noticeable share of writes on headers.
/// Small segments also limit the entry size (see `LogOptions::entry_bytes_max`).
pub const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Maximum segment size. Prefilling and recovery process whole segments, so larger segments would
/// cause noticeable delays.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Minimum number of segments in `log_bytes_max`: the active segment, one that a checkpoint is
/// about to free, and a spare.
pub const SEGMENTS_MIN: u64 = 3;

/// The I/O size for prefilling a segment and for scanning it during recovery.
pub const SCAN_BYTES: usize = 1 << 20;

/// Maximum size of a folio in the page cache. Linux evicts only whole folios.
pub const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// Size of a huge page on x86-64, and on arm64 with pages of 4 KiB.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Minimum size of a write buffer in huge pages. Smaller writes gain nothing from them.
pub const HUGE_BUFFER_BYTES_MIN: usize = 256 << 10;

/// Writes that `write_many_at` keeps in flight at once. Random direct writes stop gaining at about
/// this depth on a single NVMe or virtio disk.
pub const WRITES_IN_FLIGHT_MAX: usize = 8;

/// Minimum number of separate writes for which `write_many_at` starts threads. For fewer writes,
/// threads cost more time than they save.
pub const PARALLEL_WRITES_MIN: usize = 8;

/// Maximum buffers in one vectored write. The kernel accepts at most 1,024.
pub const GATHER_BUFFERS_MAX: usize = 256;

/// Maximum bytes in one vectored write, so that a long sequential run still keeps several writes in
/// flight.
pub const GATHER_BYTES_MAX: usize = 1 << 20;

/// With this many calls in flight, the queue of a disk may be full. Few disks have less than 32
/// places, and one read can take several.
pub const CONGESTED_CALLS: usize = 8;

/// A disk may hang if calls wait for it, and none has ended for this long.
pub const CONGESTED_NANOS: u64 = 10_000_000;

/// The longest range that a cached read looks up beyond its own. A MiB takes up to 10 µs.
pub const READAHEAD_CHECK_BYTES_MAX: u64 = 2 << 20;

const _: () = {
    assert!(BLOCK_BYTES.is_power_of_two());
    assert!(BATCH_BYTES_MAX.is_multiple_of(BLOCK_BYTES) && SCAN_BYTES.is_multiple_of(BLOCK_BYTES));
    // An entry, its record header and the batch header always fit in one batch.
    assert!(ENTRY_BYTES_MAX + BLOCK_BYTES <= BATCH_BYTES_MAX);
    // The format stores block numbers and body lengths in 32 bits.
    assert!(SEGMENT_BYTES_MAX / (BLOCK_BYTES as u64) < u32::MAX as u64);
};
