//! What a backup needs from a cluster.

use async_trait::async_trait;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Id, Key, Repository};

/// Why a [`Source`] failed.
pub type SourceError = Box<dyn std::error::Error + Send + Sync>;

/// One volume, with the snapshots that belong to one repository.
#[async_trait]
pub trait Source: Send + Sync {
    /// Only the snapshots of this repository. A backup deletes those that it does not need.
    async fn snapshots(&self) -> Result<Vec<Snapshot>, SourceError>;

    /// The other snapshots of the volume. A backup may build on one, and never deletes it.
    async fn other_snapshots(&self) -> Result<Vec<Snapshot>, SourceError> {
        Ok(Vec::new())
    }

    /// Those of the listed snapshots that carry a [proof](Repository::proof_of_base), each with it.
    fn proofs(&self) -> Vec<(Snapshot, Id)> {
        Vec::new()
    }

    /// Takes a snapshot that belongs to this repository.
    async fn take_snapshot(&self, name: &str) -> Result<Snapshot, SourceError>;

    /// Deletes a snapshot of this repository.
    async fn delete_snapshot(&self, snapshot: &Snapshot) -> Result<(), SourceError>;

    /// The ranges from offset `from` on that may differ from `since`, or else from zeroes. `since`
    /// reads as zeroes past its end. `from` is a multiple of 64 KiB.
    async fn changes(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        from: u64,
    ) -> Result<Changes, SourceError>;

    /// Reads exactly `len` bytes, at most 1 MiB. Several calls run at once.
    async fn read(
        &self,
        snapshot: &Snapshot,
        offset: u64,
        len: usize,
    ) -> Result<Vec<u8>, SourceError>;
}

/// The volumes of [`back_up_together`](crate::back_up_together).
#[async_trait]
pub trait GroupSource: Send + Sync {
    /// Like [`Source::take_snapshot`], for all volumes at one instant. Returns the ID of the group,
    /// and one snapshot for each member, in their order.
    async fn take_snapshots(&self, name: &str) -> Result<(String, Vec<Snapshot>), SourceError>;
}

/// The identity of a snapshot. A rebuilt cluster repeats ids, so all fields must match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The ID of the cluster.
    pub cluster: String,
    pub id: String,
    pub name: String,
    /// The size of the volume in bytes.
    pub size: u64,
    /// The time by the cluster's clock.
    pub created: Timestamp,
}

impl Snapshot {
    pub(crate) fn proof(&self, key: &Key, backup: Id) -> Id {
        let Self { cluster, id, name, size, created } = self;
        let all = serde_json::json!([backup, cluster, id, name, size, created]);
        key.hash("base", &all.to_string())
    }
}

impl Repository {
    /// States that `snapshot` has the content of `backup`, so that later backups may build on it.
    /// Only a holder of the key can make a proof, and it fits no other snapshot or backup.
    #[must_use]
    pub fn proof_of_base(&self, backup: Id, snapshot: &Snapshot) -> Id {
        snapshot.proof(&self.key, backup)
    }
}

/// One page of changed ranges.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// Ascending, and without overlaps.
    pub ranges: Vec<ChangedRange>,
    /// The offset at which the next page starts. The last page has none.
    pub next: Option<u64>,
}

/// A range of bytes. It consists of whole chunks of 64 KiB, except at the end of the volume.
#[derive(Debug, Clone, Copy)]
pub struct ChangedRange {
    pub offset: u64,
    pub length: u64,
    /// Whether the range is known to read as zeroes.
    pub zero: bool,
}
