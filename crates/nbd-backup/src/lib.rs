//! Encrypted, incremental backups of volumes in S3 or a directory.
//!
//! This crate knows no cluster. A backup reads from a [`Source`], and a restore reads from a
//! [`Reader`]. Start with [`Repository`]. docs/internals/REPOSITORY.md describes the format.

mod backup;
mod buffer;
mod catalog;
mod check;
mod cluster_settings;
mod error;
mod group;
mod id;
mod identity;
mod key;
mod lease;
mod limits;
mod lock;
mod manifest;
mod map;
mod pack;
mod piece;
mod progress;
mod prune;
mod reader;
mod repository;
mod retention;
mod runs;
mod series;
pub mod serve;
mod source;
pub mod store;

pub use backup::{BackupOptions, BackupReport, FullReason, GroupError, Member, back_up_together};
pub use catalog::Catalog;
pub use check::CheckReport;
pub use cluster_settings::ClusterSettings;
pub use error::{Damage, Error, Result};
pub use group::Group;
pub use id::{Id, VolumeId};
pub use identity::{Home, Homes, LiveVolume, Origin};
pub use key::Key;
pub use lease::{Lease, Leases};
pub use manifest::{Backup, Listing, Settings};
pub use progress::{Downloads, Progress};
pub use prune::{PruneOptions, PruneReport};
pub use reader::{Reader, Region};
pub use repository::Repository;
pub use retention::{Job, JobFilter};
pub use runs::{Census, Deletions};
pub use source::{ChangedRange, Changes, GroupSource, Snapshot, Source, SourceError};

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
