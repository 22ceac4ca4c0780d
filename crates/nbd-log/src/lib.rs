//! Disk access and the node log: durable, group-committed, self-checking.
//!
//! All file I/O of the store passes through this crate. The crate is passive: no thread outlives a
//! call, it reads no clock, and the caller supplies random numbers. The log knows nothing about
//! Raft's rules or entry contents. It stores `(shard, index, term, kind, bytes)`.
//!
//! ```text
//!   records ──▶ LogWriter ── one aligned write per batch ──▶ Disk ──▶ files, or MemoryDisk
//!                  │  takes spares, reports indexes             ▲
//!                  ▼                                            │ read, pin
//!              SegmentPool ◀── prepare_spare, free_through   LogReader ◀── any thread
//! ```
//!
//! - [`io`]: the [`io::Disk`] trait, the real [`io::FileDisk`], and [`io::MemoryDisk`], which loses
//!   unsynced writes on demand.
//! - [`log`]: [`log::Log::open`] recovers the log and returns the writer, the reader and the pool
//!   of segment files. [`log::format`] describes the on-disk format.
//! - [`limits`]: the limits of this crate and their reasons.

#![warn(missing_docs)]

pub mod io;
pub mod limits;
pub mod log;
