//! The numbers of the format, and the limits of this implementation.

use std::time::Duration;

/// The numbers that stored data and other releases depend on. They must never change.
pub(crate) mod format {
    use std::time::Duration;

    /// The version of `repository.json` and of manifests.
    pub(crate) const VERSION: u64 = 1;

    /// The unit of a backup. Snapshots track changes in the same unit.
    pub(crate) const CHUNK_BYTES: u64 = 64 << 10;

    /// A page covers 256 MiB, and takes about 10 KiB in a pack.
    pub(crate) const PAGE_CHUNKS: u64 = 4096;

    /// A section covers 256 GiB. Its map and the list of its packs fit in memory.
    pub(crate) const SECTION_CHUNKS: u64 = 1024 * PAGE_CHUNKS;

    /// A section's number has two hexadecimal digits, which gives 64 TiB.
    pub(crate) const VOLUME_BYTES_MAX: u64 = 256 * SECTION_CHUNKS * CHUNK_BYTES;
    const _: () = assert!(VOLUME_BYTES_MAX >= nbd_model::limits::VOLUME_BYTES_MAX);

    /// Requests cost little at this size, and one request still uploads a pack.
    pub(crate) const PACK_BYTES_MAX: u32 = 32 << 20;

    /// An index with 25,000 packs takes about 1 MiB. Compaction keeps a section below that number.
    pub(crate) const INDEX_BYTES_MAX: usize = 8 << 20;

    /// The largest volume with the longest settings needs less than a quarter of this.
    pub(crate) const MANIFEST_BYTES_MAX: usize = 1 << 20;

    /// `repository.json` has three short fields.
    pub(crate) const HEADER_BYTES_MAX: u64 = 64 << 10;

    /// Others remove a lock or lease that is this old by the store's clock.
    pub(crate) const LOCK_EXPIRY: Duration = Duration::from_mins(30);
}

/// Several renewals in a row may fail within [`LOCK_PATIENCE`].
pub(crate) const LOCK_RENEWAL: Duration = Duration::from_mins(1);

/// A run stops after this time without a renewal, long before its lock expires.
pub(crate) const LOCK_PATIENCE: Duration = Duration::from_mins(10);

/// A restore can hold a thousand leases. Several renewals in a row may fail before one expires.
pub(crate) const LEASE_RENEWAL: Duration = Duration::from_mins(5);

/// A manifest lists this many former names of its volume. Each can have 4 KiB.
pub(crate) const FORMER_NAMES_MAX: usize = 16;

/// The backups of a volume read each inherited pack once in this many days.
pub(crate) const READ_BACK_DAYS: u64 = 30;

/// A backup reads back a day's share at once, as far as that is no more than one request's worth.
pub(crate) const READ_BACK_BYTES_MIN: u64 = SPAN_BYTES_MAX as u64;

/// How long a run may save its work after a stop, and how long it tries to unlock. A user waits.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(10);

/// A killed backup loses this much work. Each checkpoint costs about five requests.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(5);

/// One read from the source has at most 1 MiB, as in other copies.
pub(crate) const READ_CHUNKS_MAX: u64 = 16;

/// Concurrent reads from the source. They hide its latency, and keep several cores compressing.
pub(crate) const READS_MAX: usize = 16;

/// Concurrent uploads. With the pack that is being filled, they take 96 MiB.
pub(crate) const UPLOADS_MAX: usize = 2;

/// Concurrent requests for manifests and deletions, whose time is all latency.
pub(crate) const SMALL_REQUESTS_MAX: usize = 16;

/// A section may always have this many packs of chunks. Merging fewer would save few requests.
pub(crate) const SMALL_PACKS_MAX: usize = 16;

/// A new map uses pages in this many older packs. Each costs every later backup a request.
pub(crate) const OLD_MAP_PACKS_MAX: usize = 2;

/// The most that one request downloads. Several requests at once are faster than a long one.
pub(crate) const SPAN_BYTES_MAX: u32 = 4 << 20;

/// Downloading this many unwanted bytes takes less time than another request.
pub(crate) const SPAN_GAP_MAX: u32 = 512 << 10;

/// Concurrent downloads of the largest size.
pub(crate) const SPANS_MAX: usize = 4;

/// Readers count a download as at least this large, which allows 32 small ones at once.
pub(crate) const SPAN_COST_MIN: u32 = 512 << 10;

/// Smaller downloads stay on the heap, because a process may have only about 65,000 mappings.
pub(crate) const MAPPING_BYTES_MIN: usize = 16 << 10;

/// A check sorts the chunks of this many neighbouring pages by pack, which covers 4 GiB.
pub(crate) const CHECK_PAGES_MAX: u64 = 16;

/// A long history has many versions of these chunks. This many references take about 40 MiB.
/// Tests must reach the limit with little data.
pub(crate) const CHECK_CHUNKS_MAX: usize = if cfg!(test) { 64 } else { 1 << 18 };

/// The stored bytes that one step of read-ahead fetches, with about one request for each pack.
pub(crate) const WINDOW_BYTES_MAX: u64 = 24 << 20;

/// Holds the window that is being read, the one before and the one after, with room to spare.
pub(crate) const CACHE_BYTES_MAX: u64 = 7 * WINDOW_BYTES_MAX / 2;

/// The memory that the cache needs for a piece besides its content.
pub(crate) const CACHE_ENTRY_BYTES: u64 = 512;

/// Decoded pages and indexes in the cache. They take at most 20 MiB.
pub(crate) const CACHE_TABLES_MAX: usize = 128;

/// A reader looks this many pages ahead. They have about as many bytes as three chunks.
pub(crate) const PAGES_AHEAD_MAX: usize = 16;

/// Read-ahead starts after this many sequential bytes, so that a small file causes none.
pub(crate) const SEQUENTIAL_BYTES_MIN: u64 = 256 << 10;

/// The sequential callers that a reader tells apart. Copy programs use about four connections.
pub(crate) const STREAMS_MAX: usize = 8;
