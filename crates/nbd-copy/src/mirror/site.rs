//! The volume of a mirror in one of the two clusters, and its snapshots.

use nbd_api::{MIRROR_LABEL, Snapshot, UpdateVolume, Volume, VolumeDetails};
use nbd_api_client::requests;
use nbd_model::snapshot::KEEP_LABEL;

use crate::failure::Failure;
use crate::human;
use crate::managed::ManagedCluster;
use crate::standby::ORIGIN_LABEL;

pub(super) struct Site<'a> {
    pub(super) cluster: &'a ManagedCluster,
    /// The volume as it was before the round.
    pub(super) volume: Volume,
    /// The ID of the other cluster. It marks the snapshots, because a source can have many mirrors.
    pub(super) peer: String,
}

impl Site<'_> {
    /// The volume as it is now. Fails if it was rolled back or recreated.
    pub(super) async fn details(&self) -> Result<VolumeDetails, Failure> {
        self.cluster.same_branch(&self.volume).await
    }

    /// Sets labels of the volume. `None` removes one.
    pub(super) async fn label(&self, labels: &[(&str, Option<&str>)]) -> Result<(), Failure> {
        let labels = labels.iter().map(|&(name, it)| (name.to_owned(), it.map(str::to_owned)));
        let update = UpdateVolume { labels: labels.collect(), ..UpdateVolume::default() };
        self.cluster.send(requests::update_volume(&self.volume.name, &update)).await.map(drop)
    }

    pub(super) async fn snapshots(&self) -> Result<Vec<Snapshot>, Failure> {
        self.cluster.snapshots(&self.volume.name).await
    }

    /// Takes a snapshot that belongs to this mirror.
    pub(super) async fn take(&self, name: &str) -> Result<Snapshot, Failure> {
        let labels = [(MIRROR_LABEL.to_owned(), self.peer.clone())].into();
        self.cluster.take_snapshot(&self.volume.name, name, labels).await
    }

    pub(super) fn owns(&self, snapshot: &Snapshot) -> bool {
        snapshot.labels.get(MIRROR_LABEL) == Some(&self.peer)
    }

    /// Deletes those of `snapshots` that belong to this mirror. The next round tries again if one
    /// stays, so a user can read a snapshot for as long as necessary.
    pub(super) async fn delete(&self, snapshots: Vec<&Snapshot>) {
        for snapshot in snapshots {
            let is_unused = snapshot.sessions == 0 && !snapshot.labels.contains_key(KEEP_LABEL);
            if self.owns(snapshot)
                && is_unused
                && let Err(failure) = self.cluster.delete_snapshot(snapshot, false).await
            {
                let (name, failure) = (human::name(&snapshot.export), failure.without_notes());
                self.cluster.progress.warn(&format!("warning: cannot delete {name}: {failure}"));
            }
        }
    }
}

/// Whether a completed round has copied one of these snapshots to the other. The direction does
/// not matter, so a failback finds its base too.
pub(super) fn are_equal(one: &Snapshot, other: &Snapshot) -> bool {
    let is_copy = |copy: &Snapshot, of: &Snapshot| copy.labels.get(ORIGIN_LABEL) == Some(&of.id);
    one.name == other.name && (is_copy(one, other) || is_copy(other, one))
}
