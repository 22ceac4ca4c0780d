//! Takes and lists snapshots.

use nbd_api::kubernetes::{Handle, KEY_IN_SECRET, SIZE_LABEL, requested_size};
use nbd_api::{
    CreateSnapshot, ENCRYPTION_LABEL, Labels, Page, ProblemType, Snapshot, VolumeDetails,
};
use nbd_api_client::Error;
use nbd_api_client::requests::{self, List};
use tonic::{Result, Status};
use tracing::info;

use super::create::ancestors;
use super::delete::outlives_volume;
use super::{ANCESTORS_LABEL, CREATED_BY, Controller, DRIVER, has_encryption};
use crate::calls::lock;
use crate::limits::PAGE_ITEMS_MAX;
use crate::request::{digest, handle, optional, stored_name, usable};
use crate::status::of_api;
use crate::v1::list_snapshots_response::Entry;
use crate::{parameters, v1};

impl Controller {
    pub(crate) fn create_snapshot(
        &self,
        request: &v1::CreateSnapshotRequest,
    ) -> Result<v1::CreateSnapshotResponse> {
        let Handle { volume, is_encrypted } =
            handle("source_volume_id", &request.source_volume_id)?;
        let name = stored_name(&request.name)?;
        parameters::only(&request.parameters, &[])?;
        let _locks = (lock(&self.busy, volume)?, lock(&self.busy, &format!("@{name}"))?);
        // CSI wants a name to be unique among all volumes, which the cluster does not check.
        let mut found = self.snapshots(&own(None).named(&name))?;
        found.sort_by_key(|snapshot| snapshot.volume == volume);
        let snapshot = match found.pop() {
            Some(Snapshot { group: Some(_), .. }) => {
                return Err(Status::already_exists(format!("a group has the name {name:?}")));
            }
            Some(snapshot) if snapshot.volume == volume => snapshot,
            Some(Snapshot { volume: other, .. }) => {
                let message = format!("the snapshot {name:?} exists, but of the volume {other:?}");
                return Err(Status::already_exists(message));
            }
            None => {
                let mut labels = parameters::labels(&request.parameters);
                labels.extend(description(self.live_volume(volume)?, is_encrypted));
                labels.insert(CREATED_BY.to_owned(), DRIVER.to_owned());
                let (key, body) = (digest(&name), CreateSnapshot { name: Some(name), labels });
                self.api.ask(&requests::take_snapshot(volume, &body, Some(&key))).map_err(of_api)?
            }
        };
        info!(snapshot = snapshot.export, "snapshot taken");
        let source_volume_id = request.source_volume_id.clone();
        let snapshot = Some(v1::Snapshot { source_volume_id, ..view(snapshot) });
        Ok(v1::CreateSnapshotResponse { snapshot })
    }

    /// Lists the driver's snapshots. A search by id also finds others, for their import.
    pub(crate) fn list_snapshots(
        &self,
        request: &v1::ListSnapshotsRequest,
    ) -> Result<v1::ListSnapshotsResponse> {
        if request.max_entries < 0 {
            return Err(Status::invalid_argument("max_entries is negative"));
        }
        let volume = optional(&request.source_volume_id).map(|id| Handle::parse(id).volume);
        let (mut snapshots, mut next_token) =
            (Vec::<Snapshot>::new(), request.starting_token.clone());
        if let Some(id) = optional(&request.snapshot_id) {
            let is_of_volume = |found: &Snapshot| volume.is_none_or(|name| name == found.volume);
            if let Some(found) = self.snapshot(id)?.filter(is_of_volume) {
                snapshots.push(self.import(found)?);
            }
            next_token.clear();
        } else {
            let is_all = request.max_entries == 0;
            let limit =
                if is_all { PAGE_ITEMS_MAX } else { request.max_entries.min(PAGE_ITEMS_MAX) };
            let limit = Some(limit.unsigned_abs().into());
            loop {
                let page = self.page(&own(volume).page(limit, optional(&next_token)))?;
                snapshots.extend(page.items);
                next_token = page.next.unwrap_or_default();
                if !is_all || next_token.is_empty() {
                    break;
                }
            }
        }
        let entries = snapshots.into_iter().map(|it| Entry { snapshot: Some(view(it)) }).collect();
        Ok(v1::ListSnapshotsResponse { entries, next_token })
    }

    /// Checks that Kubernetes can rely on a snapshot that somebody else may have taken.
    pub(super) fn import(&self, snapshot: Snapshot) -> Result<Snapshot> {
        if !outlives_volume(&snapshot) {
            return Err(Status::failed_precondition(format!(
                "the snapshot {:?} would be deleted with its claim: protect it with `nbdctl \
                 snapshot keep`",
                snapshot.export
            )));
        }
        self.described(snapshot)
    }

    /// Adds the labels that a snapshot lacks if this driver has not taken it.
    pub(super) fn described(&self, mut snapshot: Snapshot) -> Result<Snapshot> {
        if let Some(source) = self.volume(&snapshot.volume)? {
            for (label, value) in description(source, false) {
                snapshot.labels.entry(label).or_insert(value);
            }
        }
        Ok(snapshot)
    }

    fn page(&self, list: &List<Snapshot>) -> Result<Page<Snapshot>> {
        match self.api.look_up(list) {
            Ok(None) => Ok(Page { items: Vec::new(), next: None, missing_shards: Vec::new() }),
            Ok(Some(page)) => match page.missing_shards.first() {
                Some(shard) => Err(of_api(Error::MissingShard(*shard))),
                None => Ok(page),
            },
            Err(error) if error.problem_type() == Some(ProblemType::Malformed) => {
                Err(Status::aborted("starting_token is not valid: start again without one"))
            }
            Err(error) => Err(of_api(error)),
        }
    }
}

/// What a snapshot records about its volume. `is_encrypted` comes from the handle, because the
/// volume of a hand-written PersistentVolume can lack the label.
pub(super) fn description(mut source: VolumeDetails, is_encrypted: bool) -> Labels {
    let mut labels = Labels::from([(ANCESTORS_LABEL.to_owned(), ancestors(&source).to_string())]);
    labels.extend(source.volume.labels.remove_entry(SIZE_LABEL));
    if is_encrypted || has_encryption(&source.volume.labels) {
        labels.insert(ENCRYPTION_LABEL.to_owned(), KEY_IN_SECRET.to_owned());
    }
    labels
}

pub(super) fn own(volume: Option<&str>) -> List<Snapshot> {
    requests::snapshots(volume).labelled(CREATED_BY, DRIVER)
}

pub(super) fn view(snapshot: Snapshot) -> v1::Snapshot {
    let is_encrypted = has_encryption(&snapshot.labels);
    let time = snapshot.created.unwrap_or_default();
    let time = v1::Timestamp { seconds: time.as_second(), nanos: time.subsec_nanosecond() };
    // The provisioner refuses to restore into a claim that asks for less than this size.
    let size = requested_size(&snapshot.labels, snapshot.size)
        .unwrap_or_else(|| usable(snapshot.size, is_encrypted));
    v1::Snapshot {
        size_bytes: size.cast_signed(),
        snapshot_id: snapshot.export,
        source_volume_id: Handle { volume: &snapshot.volume, is_encrypted }.to_string(),
        creation_time: Some(time),
        ready_to_use: true,
        // With a group here, Kubernetes would never delete a snapshot that was imported alone.
        group_snapshot_id: String::new(),
    }
}
