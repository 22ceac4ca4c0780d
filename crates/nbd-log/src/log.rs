//! The write-ahead log that all Raft groups of a node share. Until a checkpoint, the log holds the
//! node's only durable copy of an acknowledged write.
//!
//! ```text
//! log/000000.seg   sealed   ┐
//! log/000001.seg   sealed   │ live: consecutive segment sequence numbers, oldest to newest
//! log/000004.seg   active   ┘ ◀── LogWriter, one batch in flight at a time
//! log/000002.seg   waiting    freed, but a LogPin from before is still held
//! log/000003.seg   spare      prefilled or recycled: the next one to write
//! log/000005.new   being prefilled; renamed once it is complete and synced
//! ```
//!
//! - [`record`]: records and their positions ([`LogPosition`]).
//! - [`options`]: configurable sizes.
//! - [`mod@format`]: the on-disk format.
//! - [`writer`]: [`LogWriter::append`], the write path.
//! - [`pool`]: [`SegmentPool`], which creates, frees and recycles segment files.
//! - [`reader`]: [`LogReader`], which reads entry data from the cache or from files.
//! - [`slots`]: [`LogSlots`], the slots of the data file that hold large payloads.
//! - [`recovery`]: [`Log::open`], which distinguishes a torn tail from damage inside the log.
//! - [`error`]: error types.
//!
//! # Invariants
//!
//! - At most one batch is in flight, so all earlier batches are durable.
//! - Live segments have consecutive sequence numbers.
//! - The position of acknowledged data is never reused.
//! - A segment file is overwritten only after a durable batch or header records it as freed.
//!   The same holds for the slots to which the segment refers.
//! - A batch is written only after the slots to which it refers are durable.

mod cache;
pub mod error;
pub mod format;
pub mod options;
pub mod pool;
pub mod reader;
pub mod record;
pub mod recovery;
mod references;
pub mod slots;
pub mod writer;

pub use error::{AppendError, LogOpenError, LogReadError, OptionsError, RecoveryFinding};
pub use options::LogOptions;
pub use pool::{HardStates, LogPin, Prefilled, SegmentPool};
pub use reader::LogReader;
pub use record::{
    EntryKind, EntryRecord, HardState, LogIdentity, LogPosition, Record, ScannedEntry,
    ScannedRecord,
};
pub use recovery::Log;
pub use slots::LogSlots;
pub use writer::LogWriter;
