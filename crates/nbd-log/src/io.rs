//! Access to one node's data directory, behind a trait.
//!
//! All disk I/O goes through [`Disk`] and [`DiskFile`]. The same code therefore runs on real files
//! ([`FileDisk`]) and on a simulated disk that can lose unsynced writes ([`MemoryDisk`]).
//! [`CopyOnWriteDisk`] reads real files without ever changing them.
//!
//! Names are relative to the data directory and consist of `a-z 0-9 . / -`. Names never come from
//! users, so any other character is a bug and panics. `""` is the directory itself.
//!
//! A file's contents are durable once [`DiskFile::sync`] returns. [`DiskFile::write_durable_at`]
//! covers only the bytes that it writes. A file's *name* is durable only after [`Disk::sync_dir`]
//! of its directory.

mod aligned;
mod cached_reads;
mod copy_on_write;
mod disk;
mod file;
mod file_system;
mod memory;
mod queue;

pub use aligned::AlignedBuf;
pub use copy_on_write::CopyOnWriteDisk;
pub use disk::{Disk, DiskFile, DiskLock, FileBirth, OpenMode, is_out_of_space, is_unreadable};
pub use file::{FileDisk, create_dir_durably};
pub use memory::{CrashStyle, MemoryDisk};
