//! A volume of the cluster, as a repository sees it.

use async_trait::async_trait;
use nbd_api::{BACKUP_LABEL, RangeKind};
use nbd_api_client::requests;
use nbd_backup::{ChangedRange, Changes, Id, Snapshot, Source, SourceError};
use tokio::sync::Mutex;

use super::{refusal, why_unfit};
use crate::endpoint::Endpoint;
use crate::engine::lock;
use crate::failure::Failure;
use crate::failure::FailureKind::NotFound;
use crate::managed::{ManagedCluster, export_name};

/// The snapshots of one volume that belong to one repository.
pub(super) struct VolumeSource<'a> {
    cluster: &'a ManagedCluster,
    cluster_id: &'a str,
    volume: &'a str,
    /// The value of [`BACKUP_LABEL`].
    repository: String,
    /// The snapshots that the repository has been told of.
    known: std::sync::Mutex<Vec<nbd_api::Snapshot>>,
    /// The snapshot that is being read.
    attached: Mutex<Option<(Snapshot, Endpoint)>>,
}

impl<'a> VolumeSource<'a> {
    pub(super) fn new(
        cluster: &'a ManagedCluster,
        cluster_id: &'a str,
        volume: &'a str,
        repository: Id,
    ) -> Self {
        let (known, attached) = Default::default();
        Self { cluster, cluster_id, volume, repository: repository.to_string(), known, attached }
    }

    /// Attaches `snapshot` at the first call. A backup without changes needs no connection.
    pub(super) async fn attach(&self, snapshot: &Snapshot) -> Result<Endpoint, Failure> {
        let mut attached = self.attached.lock().await;
        if let Some((_, endpoint)) = attached.as_ref().filter(|(it, _)| it == snapshot) {
            return Ok(endpoint.clone());
        }
        let endpoint = self.cluster.attach_snapshot(&self.look_up(snapshot)?).await?;
        *attached = Some((snapshot.clone(), endpoint.clone()));
        Ok(endpoint)
    }

    /// A restore or a mirror can begin to write the volume at any time.
    async fn require_fit(&self) -> Result<(), Failure> {
        let volume = self.cluster.ask(requests::volume(self.volume)).await?;
        why_unfit(&volume).map_or(Ok(()), |why| Err(refusal(why)))
    }

    fn introduce(&self, snapshot: nbd_api::Snapshot) -> Snapshot {
        lock(&self.known).push(snapshot.clone());
        let nbd_api::Snapshot { id, name, size, created, .. } = snapshot;
        let (cluster, created) = (self.cluster_id.to_owned(), created.unwrap_or_default());
        Snapshot { cluster, id, name, size, created }
    }

    fn look_up(&self, Snapshot { id, name, .. }: &Snapshot) -> Result<nbd_api::Snapshot, Failure> {
        let found = lock(&self.known).iter().rfind(|it| it.id == *id && it.name == *name).cloned();
        found.ok_or_else(|| Failure::new(NotFound, format!("there is no snapshot {name:?}")))
    }
}

#[async_trait]
impl Source for VolumeSource<'_> {
    async fn snapshots(&self) -> Result<Vec<Snapshot>, SourceError> {
        let mut snapshots = self.cluster.snapshots(self.volume).await?;
        snapshots.retain(|it| it.labels.get(BACKUP_LABEL) == Some(&self.repository));
        Ok(snapshots.into_iter().map(|it| self.introduce(it)).collect())
    }

    async fn take_snapshot(&self, name: &str) -> Result<Snapshot, SourceError> {
        export_name(&format!("{}@{name}", self.volume))
            .map_err(|_| refusal("its name is too long for NBD to read a snapshot"))?;
        let labels = [(BACKUP_LABEL.to_owned(), self.repository.clone())].into();
        self.require_fit().await?;
        let snapshot = self.cluster.take_snapshot(self.volume, name, labels).await?;
        if let Err(failure) = self.require_fit().await {
            self.cluster.release(&snapshot, false).await?;
            return Err(failure.into());
        }
        Ok(self.introduce(snapshot))
    }

    async fn delete_snapshot(&self, snapshot: &Snapshot) -> Result<(), SourceError> {
        self.attached.lock().await.take_if(|(it, _)| it == snapshot);
        let deleted = self.cluster.release(&self.look_up(snapshot)?, false).await;
        Ok(deleted.map_err(Failure::without_notes)?)
    }

    async fn changes(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        from: u64,
    ) -> Result<Changes, SourceError> {
        let since = since.map(|since| self.look_up(since)).transpose()?;
        let page = self.cluster.changes(&self.look_up(snapshot)?, since.as_ref(), from).await?;
        let range = |nbd_api::ChangedRange { offset, length, kind }| ChangedRange {
            offset,
            length,
            zero: kind == RangeKind::Zero,
        };
        Ok(Changes { ranges: page.ranges.into_iter().map(range).collect(), next: page.next })
    }

    async fn read(
        &self,
        snapshot: &Snapshot,
        offset: u64,
        len: usize,
    ) -> Result<Vec<u8>, SourceError> {
        let endpoint = self.attach(snapshot).await?;
        Ok(endpoint.read(offset, vec![0; len]).await.map_err(Failure::from)?)
    }
}
