//! Keeps the backups and prunes of a volume apart, without conditional writes.
//!
//! A run writes its lock, and then lists the locks. It goes on only after it has deleted all
//! others. Renewals write a second object, so a deleted lock never returns. A run that still finds
//! its lock has therefore been alone, however long its process stood still.

use std::collections::BTreeMap;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryFutureExt as _};
use jiff::Timestamp;
use tokio::time::{sleep, timeout};

use crate::limits::format::LOCK_EXPIRY;
use crate::limits::{LOCK_PATIENCE, LOCK_RENEWAL, STOP_GRACE};
use crate::repository::VolumeStore;
use crate::{Error, GroupError, Id, Progress, Repository, Result, VolumeId};

const RENEWAL: &str = ".alive";

/// The lock of one run.
pub(crate) struct Lock {
    volume: VolumeStore,
    name: LockName,
    renewed: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LockName {
    holder: Id,
    run: Id,
}

/// What a listing shows of a lock.
struct LockState {
    /// False if only a renewal is left.
    held: bool,
    renewed: Timestamp,
}

impl Repository {
    /// Removes the locks and leases of a volume, and returns their number. A run that still lives
    /// fails with [`Error::LockLost`], and a reader renews its lease.
    ///
    /// # Errors
    /// The store fails.
    pub async fn unlock(&self, volume: VolumeId) -> Result<usize> {
        let volume = self.volume(volume);
        let locks = list(&volume).await?;
        for name in locks.keys() {
            name.delete(&volume, true).await?;
        }
        let leases = volume.list_leases().await?;
        for (_, lease) in &leases {
            volume.store.delete(&lease.path).await?;
        }
        Ok(locks.values().filter(|lock| lock.held).count() + leases.len())
    }
}

impl Lock {
    /// Makes no request.
    pub(crate) fn new(volume: &VolumeStore, holder: Option<Id>) -> Self {
        let name = LockName { holder: holder.unwrap_or_else(Id::random), run: Id::random() };
        Self { volume: volume.clone(), name, renewed: AtomicBool::new(false) }
    }

    /// Takes the lock, renews it while `work` runs, and removes it. `work` gets the store's time.
    pub(crate) async fn hold<T, F: Future<Output = Result<T>>>(
        &self,
        progress: &Progress,
        work: impl FnOnce(Timestamp) -> F,
    ) -> Result<T> {
        let work = |now| work(now).map_err(GroupError::from);
        Self::hold_all(slice::from_ref(self), progress, work).await.map_err(|failed| failed.error)
    }

    /// Like [`Self::hold`]. No run waits for a lock, so their order does not matter.
    pub(crate) async fn hold_all<T, F: Future<Output = Result<T, GroupError>>>(
        locks: &[Self],
        progress: &Progress,
        work: impl FnOnce(Timestamp) -> F,
    ) -> Result<T, GroupError> {
        let locked = async {
            let (mut now, mut renewals) = (Timestamp::UNIX_EPOCH, FuturesUnordered::new());
            for (at, lock) in locks.iter().enumerate() {
                now = lock.acquire().await.map_err(GroupError::of(at))?;
                renewals.push(lock.renew_until_lost());
            }
            tokio::select! {
                biased;
                Some(()) = renewals.next() => Err(Error::LockLost.into()),
                result = work(now) => result,
            }
        };
        let overdue = async {
            progress.stopped().await;
            sleep(STOP_GRACE).await;
        };
        let result = tokio::select! {
            result = locked => result,
            () = overdue => Err(Error::Stopped.into()),
        };
        // A lock that stays behind expires, and does not undo the work.
        let mut removals = Vec::new();
        for lock in locks {
            removals.push(lock.name.delete(&lock.volume, lock.renewed.load(Ordering::Relaxed)));
        }
        let _ = timeout(STOP_GRACE, join_all(removals)).await;
        result
    }

    /// Proves that no other run has started since this one did.
    pub(crate) async fn confirm(&self) -> Result<()> {
        match list(&self.volume).await?.get(&self.name) {
            Some(LockState { held: true, .. }) => Ok(()),
            _ => Err(Error::LockLost),
        }
    }

    async fn acquire(&self) -> Result<Timestamp> {
        self.volume.store.put(&self.name.path(&self.volume), Bytes::new()).await?;
        let mut locks = list(&self.volume).await?;
        // The time of the new lock is the present by the store's clock.
        let now = locks.remove(&self.name).ok_or(Error::LockLost)?.renewed;
        for (name, lock) in locks {
            if lock.held && now < lock.expires() && name.holder != self.name.holder {
                return Err(lock.refusal());
            }
            name.delete(&self.volume, true).await?;
        }
        Ok(now)
    }

    async fn renew_until_lost(&self) {
        while let Ok(Ok(())) = timeout(LOCK_PATIENCE, self.renew()).await {}
    }

    /// Waits until a renewal is due, and tries until the store answers.
    async fn renew(&self) -> Result<()> {
        let path = self.name.path(&self.volume) + RENEWAL;
        loop {
            sleep(LOCK_RENEWAL).await;
            self.renewed.store(true, Ordering::Relaxed);
            if self.volume.store.put(&path, Bytes::new()).await.is_ok() {
                match self.confirm().await {
                    Err(Error::Store(_)) => {}
                    answer => return answer,
                }
            }
        }
    }
}

impl LockState {
    fn expires(&self) -> Timestamp {
        self.renewed.checked_add(LOCK_EXPIRY).unwrap_or(Timestamp::MAX)
    }

    fn refusal(&self) -> Error {
        Error::Locked { renewed: self.renewed, expires: self.expires() }
    }
}

impl LockName {
    fn parse(name: &str) -> Option<Self> {
        let (holder, run) = name.split_once('-')?;
        Some(Self { holder: holder.parse().ok()?, run: run.parse().ok()? })
    }

    fn path(self, volume: &VolumeStore) -> String {
        volume.path(&format!("locks/{}-{}", self.holder, self.run))
    }

    async fn delete(self, volume: &VolumeStore, with_renewal: bool) -> Result<()> {
        volume.store.delete(&self.path(volume)).await?;
        if with_renewal {
            volume.store.delete(&(self.path(volume) + RENEWAL)).await?;
        }
        Ok(())
    }
}

async fn list(volume: &VolumeStore) -> Result<BTreeMap<LockName, LockState>> {
    let mut locks = BTreeMap::new();
    for (name, object) in volume.list("locks").await? {
        let stem = name.strip_suffix(RENEWAL);
        let Some(lock) = LockName::parse(stem.unwrap_or(&name)) else { continue };
        let lock = locks.entry(lock).or_insert(LockState { held: false, renewed: object.modified });
        lock.held |= stem.is_none();
        lock.renewed = lock.renewed.max(object.modified);
    }
    Ok(locks)
}
