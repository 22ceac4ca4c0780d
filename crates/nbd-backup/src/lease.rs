//! Keeps prunes away from the backups that are being read.
//!
//! A reader writes its lease, and then looks for the manifest. A prune deletes manifests, and then
//! looks at the leases once more before it deletes packs. So one of the two notices the other.

use std::collections::BTreeSet;

use bytes::Bytes;
use jiff::Timestamp;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::limits::format::LOCK_EXPIRY;
use crate::limits::{LEASE_RENEWAL, STOP_GRACE};
use crate::repository::VolumeStore;
use crate::store::Object;
use crate::{Backup, Id, Repository, Result, VolumeId};

const SUFFIX: &str = ".lease";

/// Stands for each backup of a volume in the name of a lease.
const ALL: Id = Id([0; 16]);

/// The leases of one command.
#[derive(Debug, Clone, Default)]
pub struct Leases {
    /// The task of each lease has a receiver until it has deleted its object.
    is_ending: watch::Sender<bool>,
}

/// Is renewed until it is dropped, or its [`Leases`] end.
#[derive(Debug)]
pub struct Lease {
    _holder: oneshot::Sender<()>,
}

/// The backups of a volume that have a lease.
#[derive(Debug, Default)]
pub(crate) struct Leased {
    backups: BTreeSet<Id>,
    /// The paths of the leases that killed readers have left.
    pub(crate) expired: Vec<String>,
}

impl Leases {
    /// Protects a backup. Returns `None` if the store refuses the lease, as it does for read-only
    /// credentials.
    ///
    /// # Errors
    /// The store fails, or a prune has deleted the backup already.
    pub async fn take(&self, repository: &Repository, backup: &Backup) -> Result<Option<Lease>> {
        let volume = repository.volume(repository.directory_of(backup));
        let lease = self.start(volume.clone(), backup.id).await;
        volume.rule_out_prune(backup.name()).await.map(|()| lease)
    }

    /// Like [`Self::take`], for all backups of a volume.
    pub async fn take_all(&self, repository: &Repository, volume: VolumeId) -> Option<Lease> {
        self.start(repository.volume(volume), ALL).await
    }

    /// Deletes all leases. One that stays behind expires.
    pub async fn end(&self) {
        self.is_ending.send_replace(true);
        let _ = timeout(STOP_GRACE, self.is_ending.closed()).await;
    }

    async fn start(&self, volume: VolumeStore, backup: Id) -> Option<Lease> {
        let path = volume.path(&format!("locks/{backup}-{}{SUFFIX}", Id::random()));
        let ((holder, dropped), (written, is_written)) = (oneshot::channel(), oneshot::channel());
        let (leases, mut is_ending) = (self.clone(), self.is_ending.subscribe());
        tokio::spawn(async move {
            // A lease can outlive the caller's `Leases`, and the channel must stay open.
            let _leases = leases;
            if volume.store.put(&path, Bytes::new()).await.is_err() {
                return;
            }
            let _ = written.send(());
            let renew = async {
                loop {
                    sleep(LEASE_RENEWAL).await;
                    let _ = volume.store.put(&path, Bytes::new()).await;
                }
            };
            tokio::select! {
                () = renew => {}
                _ = dropped => {}
                _ = is_ending.wait_for(|is_ending| *is_ending) => {}
            }
            let _ = volume.store.delete(&path).await;
        });
        is_written.await.ok().map(|()| Lease { _holder: holder })
    }
}

impl Leased {
    pub(crate) fn contains(&self, backup: Id) -> bool {
        self.backups.contains(&backup) || self.backups.contains(&ALL)
    }

    /// Whether a reader has a backup that is not among `kept`.
    pub(crate) fn has_other_than(&self, kept: &[Backup]) -> bool {
        self.backups.iter().any(|id| *id != ALL && kept.iter().all(|backup| backup.id != *id))
    }
}

impl VolumeStore {
    /// `now` is the time by the store's clock.
    pub(crate) async fn leased(&self, now: Timestamp) -> Result<Leased> {
        let mut leased = Leased::default();
        for (backup, object) in self.list_leases().await? {
            if object.modified.checked_add(LOCK_EXPIRY).is_ok_and(|expiry| expiry <= now) {
                leased.expired.push(object.path);
            } else {
                leased.backups.insert(backup);
            }
        }
        Ok(leased)
    }

    pub(crate) async fn list_leases(&self) -> Result<Vec<(Id, Object)>> {
        let backup = |name: &str| name.strip_suffix(SUFFIX)?.split_once('-')?.0.parse().ok();
        let objects = self.list("locks").await?.into_iter();
        Ok(objects.filter_map(|(name, object)| Some((backup(&name)?, object))).collect())
    }
}
