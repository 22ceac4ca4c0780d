//! A volume of the cluster, as a repository sees it.

use std::sync::OnceLock;

use async_trait::async_trait;
use nbd_api::{BACKUP_LABEL, Labels, RangeKind, Volume};
use nbd_api_client::requests;
use nbd_backup::{ChangedRange, Changes, Id, Snapshot, Source, SourceError};
use tokio::sync::Mutex;

use super::identity::{PROOF_LABEL, identity_of, origin};
use super::{IS_IMPORTING, WhyUnfit, refusal};
use crate::endpoint::Endpoint;
use crate::engine::lock;
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotFound};
use crate::managed::{ManagedCluster, export_name};
use crate::without_fill::claim;

/// The snapshots of one volume that belong to one repository.
pub(super) struct VolumeSource<'a> {
    cluster: &'a ManagedCluster,
    cluster_id: &'a str,
    pub(super) volume: &'a Volume,
    /// The value of [`BACKUP_LABEL`].
    repository: String,
    why_unfit: WhyUnfit,
    /// Why the volume has turned out to be unfit for a backup.
    pub(super) unfit: OnceLock<&'static str>,
    /// The snapshots that the repository has been told of.
    known: std::sync::Mutex<Vec<nbd_api::Snapshot>>,
    /// The snapshot that is being read.
    attached: Mutex<Option<(Snapshot, Endpoint)>>,
}

impl<'a> VolumeSource<'a> {
    pub(super) fn new(
        cluster: &'a ManagedCluster,
        cluster_id: &'a str,
        volume: &'a Volume,
        repository: Id,
        why_unfit: WhyUnfit,
    ) -> Self {
        let ((unfit, known, attached), repository) = (Default::default(), repository.to_string());
        Self { cluster, cluster_id, volume, repository, why_unfit, unfit, known, attached }
    }

    /// Attaches `snapshot` at the first call.
    pub(super) async fn attach(&self, snapshot: &Snapshot) -> Result<Endpoint, Failure> {
        let mut attached = self.attached.lock().await;
        if let Some((_, endpoint)) = attached.as_ref().filter(|(it, _)| it == snapshot) {
            return Ok(endpoint.clone());
        }
        let endpoint = self.cluster.attach_snapshot(&self.look_up(snapshot)?).await?;
        *attached = Some((snapshot.clone(), endpoint.clone()));
        Ok(endpoint)
    }

    pub(super) async fn detach(&self, snapshot: &Snapshot) {
        self.attached.lock().await.take_if(|(it, _)| it == snapshot);
    }

    /// Checks that the volume can get a snapshot with this name. Returns the snapshot's labels.
    pub(super) async fn before_snapshot(&self, name: &str) -> Result<Labels, Failure> {
        export_name(&format!("{}@{name}", self.volume.name))
            .map_err(|_| refusal("its name is too long for NBD to read a snapshot"))?;
        self.require_fit().await?;
        Ok([(BACKUP_LABEL.to_owned(), self.repository.clone())].into())
    }

    /// Checks that a new snapshot is fit for a backup.
    pub(super) async fn after_snapshot(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        self.require_fit().await?;
        self.require_whole(snapshot).await
    }

    /// All snapshots of the volume, which the repository may then use.
    pub(super) async fn list(&self) -> Result<Vec<Snapshot>, Failure> {
        self.list_if(|_| true).await
    }

    async fn list_if(
        &self,
        is_wanted: impl Fn(&nbd_api::Snapshot) -> bool,
    ) -> Result<Vec<Snapshot>, Failure> {
        let snapshots = self.cluster.snapshots(&self.volume.name).await?;
        self.require_fit().await?;
        Ok(snapshots.into_iter().filter(is_wanted).map(|it| self.introduce(it)).collect())
    }

    fn is_own(&self, snapshot: &nbd_api::Snapshot) -> bool {
        snapshot.labels.get(BACKUP_LABEL) == Some(&self.repository)
    }

    /// A restore or a mirror can begin to write the volume at any time. Requests go by its name,
    /// which another volume can get at any time.
    async fn require_fit(&self) -> Result<(), Failure> {
        let volume = self.cluster.ask(requests::volume(&self.volume.name)).await?;
        if origin(&volume) != origin(self.volume) {
            let message = "another volume has got this name during the backup";
            return Err(Failure::new(Conflict, message).hint("repeat the command"));
        }
        (self.why_unfit)(&volume).map_or(Ok(()), |why| Err(self.refuse(why)))
    }

    /// Fails if the snapshot shows the middle of an import.
    pub(super) async fn require_whole(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        match claim::is_present(&self.attach(snapshot).await?).await? {
            true => Err(self.refuse(IS_IMPORTING)),
            false => Ok(()),
        }
    }

    fn refuse(&self, why: &'static str) -> Failure {
        refusal(self.unfit.get_or_init(|| why))
    }

    pub(super) fn introduce(&self, snapshot: nbd_api::Snapshot) -> Snapshot {
        lock(&self.known).push(snapshot.clone());
        identity_of(self.cluster_id, &snapshot)
    }

    fn look_up(&self, Snapshot { id, name, .. }: &Snapshot) -> Result<nbd_api::Snapshot, Failure> {
        let found = lock(&self.known).iter().rfind(|it| it.id == *id && it.name == *name).cloned();
        found.ok_or_else(|| Failure::new(NotFound, format!("there is no snapshot {name:?}")))
    }
}

#[async_trait]
impl Source for VolumeSource<'_> {
    async fn snapshots(&self) -> Result<Vec<Snapshot>, SourceError> {
        Ok(self.list_if(|it| self.is_own(it)).await?)
    }

    async fn other_snapshots(&self) -> Result<Vec<Snapshot>, SourceError> {
        Ok(self.list_if(|it| !self.is_own(it)).await?)
    }

    fn proofs(&self) -> Vec<(Snapshot, Id)> {
        let with_proof = |it: &nbd_api::Snapshot| {
            let proof = it.labels.get(PROOF_LABEL)?.parse().ok()?;
            Some((identity_of(self.cluster_id, it), proof))
        };
        lock(&self.known).iter().filter_map(with_proof).collect()
    }

    async fn take_snapshot(&self, name: &str) -> Result<Snapshot, SourceError> {
        let labels = self.before_snapshot(name).await?;
        let snapshot = self.cluster.take_snapshot(&self.volume.name, name, labels).await?;
        let snapshot = self.introduce(snapshot);
        if let Err(failure) = self.after_snapshot(&snapshot).await {
            // The next backup deletes a snapshot that stays.
            let _ = self.delete_snapshot(&snapshot).await;
            return Err(failure.into());
        }
        Ok(snapshot)
    }

    async fn delete_snapshot(&self, snapshot: &Snapshot) -> Result<(), SourceError> {
        self.detach(snapshot).await;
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
