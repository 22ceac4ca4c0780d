//! The snapshots that backups, mirrors and clones copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use nbd_api::{ChangedRange, Changes, CreateSnapshot, Labels, Snapshot, UpdateSnapshot};
use nbd_api_client::requests;
use nbd_model::snapshot::KEEP_LABEL;
use nbd_proto::ExportName;

use super::endpoint::Endpoint;
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, NotFound};
use super::managed::{DETACH_INTERVAL, DETACH_TIMEOUT, ManagedCluster, export_name};
use super::outcome::check_complete;
use super::remote::Remote;
use crate::human;
use crate::volume_ref::{SnapshotQuery, VolumeRef};

/// A name that no snapshot of any cluster has had: `PREFIX-ID`.
pub(super) fn unique_name(prefix: &str) -> String {
    format!("{prefix}-{:032x}", rand::random::<u128>())
}

impl ManagedCluster {
    /// Takes one snapshot, even if a response is lost.
    pub(super) async fn take_snapshot(
        &self,
        volume: &str,
        name: &str,
        labels: Labels,
    ) -> Result<Snapshot, Failure> {
        let request = CreateSnapshot { name: Some(name.to_owned()), labels };
        self.ask(requests::take_snapshot(volume, &request, Some(&unique_name("nbdctl")))).await
    }

    /// All snapshots of a volume, oldest first.
    pub(super) async fn snapshots(&self, volume: &str) -> Result<Vec<Snapshot>, Failure> {
        let list = requests::snapshots(Some(volume));
        self.retry(self.options.retry_for, || async {
            let page = self.api.collect(&list).await?;
            check_complete(&page.missing_shards).map(|()| page.items)
        })
        .await
    }

    /// Sets labels. `None` removes one.
    pub(super) async fn label_snapshot(
        &self,
        snapshot: &Snapshot,
        labels: BTreeMap<String, Option<String>>,
    ) -> Result<Snapshot, Failure> {
        self.ask(requests::update_snapshot(snapshot, &UpdateSnapshot { labels })).await
    }

    /// Deletes a snapshot if it exists, or hides it while clones need it. Without `force`, a client
    /// that stays attached causes a conflict.
    pub(super) async fn delete_snapshot(
        &self,
        snapshot: &Snapshot,
        force: bool,
    ) -> Result<(), Failure> {
        let started_at = Instant::now();
        let request =
            requests::delete_snapshot(snapshot).force(force).when_unused(snapshot.clone_count > 0);
        loop {
            let Err(failure) = self.send(request.clone()).await else { return Ok(()) };
            match failure.kind() {
                NotFound => return Ok(()),
                Conflict if started_at.elapsed() < DETACH_TIMEOUT => {
                    tokio::time::sleep(DETACH_INTERVAL).await;
                }
                _ => return Err(failure),
            }
        }
    }

    /// Deletes a snapshot of a copy, unless a user has run `nbdctl snapshot keep` on it.
    pub(super) async fn release(&self, snapshot: &Snapshot, force: bool) -> Result<(), Failure> {
        match self.ask(requests::snapshot(snapshot)).await {
            Ok(now) if now.labels.contains_key(KEEP_LABEL) => Ok(()),
            Ok(now) => self.delete_snapshot(&now, force).await,
            Err(failure) if failure.kind() == NotFound => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Like [`Self::release`], but only warns of a failure, which does not spoil the copy.
    pub(super) async fn discard(&self, snapshot: &Snapshot, force: bool) {
        if let Err(failure) = self.release(snapshot, force).await {
            let (name, why) = (human::name(&snapshot.export), failure.without_notes());
            self.progress.warn(&format!("warning: the temporary snapshot {name} stays: {why}"));
        }
    }

    /// One page of the ranges in which `snapshot` may differ from `since`, or else from zeroes.
    pub(super) async fn changes(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        from: u64,
    ) -> Result<Changes, Failure> {
        self.ask(requests::changes(snapshot, since, from)).await
    }

    /// Passes on the ranges of all pages of [`Self::changes`]. They may not fit into memory.
    pub(super) async fn each_change(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        mut found: impl FnMut(ChangedRange),
    ) -> Result<(), Failure> {
        let mut next = Some(0);
        while let Some(from) = next {
            let page = self.changes(snapshot, since, from).await?;
            page.ranges.into_iter().for_each(&mut found);
            next = page.next;
        }
        Ok(())
    }

    /// The snapshot that the NBD server has under this name.
    pub(super) async fn find_snapshot(
        &self,
        export: &ExportName,
    ) -> Result<Option<VolumeRef>, Failure> {
        match SnapshotQuery::new(&self.options.nbd, self.options.certificates.as_ref(), export) {
            Some(query) => query.find(self.options.retry_for).await,
            None => Ok(None),
        }
    }

    /// Attaches a snapshot. Each connection checks that the name still has the snapshot's id.
    ///
    /// Other clusters have the same ids, so the snapshot needs a [`unique_name`].
    pub(super) async fn attach_snapshot(&self, snapshot: &Snapshot) -> Result<Endpoint, Failure> {
        let export = export_name(&snapshot.export)?;
        let found = self.find_snapshot(&export).await?;
        // The NBD server describes a snapshot with its id in decimal digits.
        let id = u64::from_str_radix(&snapshot.id, 16).ok().map(|id| format!("snapshot {id}"));
        let Some(known) = found.filter(|found| Some(found.id()) == id.as_deref()) else {
            // The servers disagree only if the snapshot still exists.
            self.send(requests::snapshot(snapshot)).await?;
            return Err(self.mismatch());
        };
        let config = self.options.remote_config(&export, Some(known));
        Ok(Endpoint::Remote(Arc::new(Remote::open(config, Arc::clone(&self.progress)).await?)))
    }
}
