//! The names under which backups are served.

use std::collections::{BTreeMap, BTreeSet};

use nbd_proto::{ExportInfo, ExportName};

use crate::{Backup, Error, Lease, Leases, Listing, Reader, Repository, Result, VolumeId};

/// Each backup as `VOLUME@TIME` and `VOLUME@ID`, and the newest of a volume as `VOLUME`.
///
/// The names are fixed before the server starts. A client with several connections, or one that
/// reconnects, would otherwise mix the blocks of two backups.
#[derive(Debug)]
pub struct Exports {
    repository: Repository,
    listed: BTreeMap<String, Backup>,
    /// The volumes whose newest backup is damaged.
    damaged: BTreeSet<String>,
    leases: Leases,
}

impl Exports {
    /// Starts without an export.
    #[must_use]
    pub fn new(repository: Repository) -> Self {
        let (listed, damaged, leases) = Default::default();
        Self { repository, listed, damaged, leases }
    }

    /// Makes each connection take the lease on its backup from `leases`, which the caller ends.
    #[must_use]
    pub fn with_leases(self, leases: Leases) -> Self {
        Self { leases, ..self }
    }

    /// Adds the backups in the listing of a volume.
    pub async fn add(&mut self, volume: VolumeId, listing: Listing) -> Result<()> {
        let newest = if listing.damaged.is_empty() {
            listing.backups.last().cloned()
        } else {
            match self.repository.find(volume, None).await {
                // An older backup must not pass for the newest one.
                Err(Error::Damaged(_)) => None,
                found => found?,
            }
        };
        if let Some(newest) = newest {
            let is_later = |namesake: &Backup| namesake.sequence > newest.sequence;
            if !self.listed.get(&newest.volume).is_some_and(is_later) {
                self.listed.insert(newest.volume.clone(), newest);
            }
        } else {
            self.damaged.extend(listing.backups.last().map(|backup| backup.volume.clone()));
        }
        self.damaged.iter().for_each(|name| _ = self.listed.remove(name));
        for backup in listing.backups {
            let name = format!("{}@{:.0}", backup.volume, backup.snapshot.created);
            // Of two backups within one second, the older one is listed by its ID.
            if let Some(older) = self.listed.insert(name, backup) {
                self.listed.insert(name_by_id(&older), older);
            }
        }
        Ok(())
    }

    /// The names that clients can list, in order, with their backups.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Backup)> {
        self.listed.iter().map(|(name, backup)| (name.as_str(), backup))
    }

    pub(super) fn listing(&self) -> impl Iterator<Item = (ExportName, String)> {
        self.iter().filter_map(|(name, backup)| Some((name.parse().ok()?, description(backup))))
    }

    pub(super) fn find(&self, name: ExportName) -> Option<(ExportInfo, &Backup)> {
        let by_id = || self.listed.values().find(|backup| name_by_id(backup) == name.as_str());
        let backup = self.listed.get(name.as_str()).or_else(by_id)?;
        let (description, size) = (description(backup), backup.snapshot.size);
        Some((ExportInfo { name, description, size, read_only: true }, backup))
    }

    /// A failure leaves the backup without a lease. The first read then reports the cause.
    pub(super) async fn open(&self, backup: &Backup) -> (Reader, Option<Lease>) {
        let lease = self.leases.take(&self.repository, backup).await;
        (self.repository.reader(backup), lease.ok().flatten())
    }
}

fn name_by_id(backup: &Backup) -> String {
    format!("{}@{}", backup.volume, backup.id)
}

fn description(backup: &Backup) -> String {
    format!("backup {} of {:.0}", backup.id, backup.snapshot.created)
}
