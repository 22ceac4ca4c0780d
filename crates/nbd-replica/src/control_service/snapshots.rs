//! Executes calls about snapshots and their schedules at the shard's leader.

use std::collections::BTreeSet;

use nbd_api::CopyKind;
use nbd_front::unix_time_ms;
use nbd_model::command::{self, NewSnapshot};
use nbd_model::limits::{SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::{
    CutId, FormatLevel, Labels, Outcome, Rejection, SnapshotInfo, VolumeId, VolumeInfo,
};
use nbd_rpc::v1;
use nbd_store::{ListPosition, ListQuery, ShardReader};
use prost::Message as _;
use tonic::Status;
use tracing::info;

use super::check::{self, InvalidArgument};
use super::fills::not_whole;
use super::leader::{
    ControlLeader, PAGE_BYTES_MAX, count, encode_error, quote, refused, run_error, unexpected,
    unknown_volume,
};
use super::moved::split_meanwhile;
use super::wire;
use crate::cuts::name_reserved;

/// A leader settles a pending snapshot after 10 s, unless the deciding shard does not answer.
const STUCK_AFTER_MS: u64 = 60_000;

/// Number of volumes that a list of snapshots copies from the shard's table at once.
const VOLUMES_PER_STEP: usize = 256;

/// Maximum number of clones that a snapshot or an error names.
const CLONES_NAMED_MAX: usize = 10;

/// The filters and the page of a list of snapshots.
#[derive(Debug)]
struct SnapshotQuery {
    /// `None` selects all volumes.
    volume: Option<VolumeId>,
    /// An empty name selects all names.
    name: String,
    labels: Labels,
    /// 0 selects the snapshots of all groups.
    group: Option<u64>,
    after: v1::SnapshotPosition,
    limit: usize,
}

fn unknown_snapshot() -> Status {
    Status::not_found("there is no such snapshot")
}

/// The number of a volume's snapshots, and the bytes that only they occupy. **Blocks.**
pub(super) fn snapshot_use(reader: &ShardReader, volume: VolumeId) -> v1::SnapshotUse {
    // Damaged metadata of one volume must not hide the others in a list.
    let space = reader.stored().snapshot_space(volume).unwrap_or_default();
    v1::SnapshotUse {
        count: count(reader.snapshots_of(volume).len()),
        bytes: space.bytes,
        inherited_bytes: space.inherited_bytes,
        hidden: count(space.hidden),
    }
}

/// The id of a volume, followed by those of its snapshots.
pub(super) fn with_snapshots(reader: &ShardReader, volume: VolumeId) -> Vec<VolumeId> {
    let snapshots = reader.snapshots_of(volume).into_iter().map(|snapshot| snapshot.id);
    std::iter::once(volume).chain(snapshots).collect()
}

pub(crate) fn view(
    reader: &ShardReader,
    volume: &VolumeInfo,
    info: &SnapshotInfo,
) -> v1::VolumeSnapshot {
    let labels = info.labels.iter().map(|(name, value)| (name.clone(), value.clone()));
    let clones = reader.clones_of(info.id);
    v1::VolumeSnapshot {
        id: info.id.0,
        name: info.name.to_string(),
        volume: volume.id.0,
        volume_name: volume.name.to_string(),
        size: info.size,
        labels: labels.collect(),
        created_ms: info.created_ms,
        automatic: info.may_expire(),
        sessions: count(reader.sessions_of(info.id)),
        clones: clones.iter().take(CLONES_NAMED_MAX).map(|it| it.name.to_string()).collect(),
        clone_count: count(clones.len()),
        group: info.group_id().map_or(0, CutId::get),
        group_size: info.group.map_or(0, |member| member.cut.size.into()),
    }
}

/// Chooses the name of a snapshot for which the user gave none.
///
/// The log recognizes a retry only by the same name, so a known `key` keeps its name.
pub(super) fn choose_name(existing: &[SnapshotInfo], key: Option<u128>, proposal: &str) -> String {
    if let Some(earlier) = existing.iter().find(|snapshot| Some(snapshot.key) == key) {
        return earlier.name.to_string();
    }
    let (mut name, mut number) = (proposal.to_owned(), 1);
    while existing.iter().any(|snapshot| *snapshot.name == name) {
        number += 1;
        name = format!("{proposal}-{number}");
    }
    name
}

impl SnapshotQuery {
    fn matches(&self, volume: &VolumeInfo, snapshot: &SnapshotInfo) -> bool {
        let is_in = |group| snapshot.group_id().is_some_and(|id| group == 0 || group == id.get());
        (&*volume.name, snapshot.id.0) > (&*self.after.volume_name, self.after.snapshot)
            && (self.name.is_empty() || *snapshot.name == self.name)
            && self.group.is_none_or(is_in)
            && self.labels.iter().all(|(name, value)| snapshot.labels.get(name) == Some(value))
    }

    /// The volumes that can have selected snapshots, sorted by name.
    fn volumes<'a>(&self, reader: &'a ShardReader) -> impl Iterator<Item = VolumeInfo> + use<'a> {
        let name = self.after.volume_name.clone();
        let first =
            self.volume.map_or_else(|| reader.volume_by_name(&name), |id| reader.volume(id));
        let after = Some(ListPosition { name, value: 0 });
        let mut query = ListQuery { after, limit: VOLUMES_PER_STEP, ..ListQuery::default() };
        let steps = std::iter::from_fn(move || {
            let (volumes, _) = reader.list(&query);
            query.after = Some(ListPosition { name: volumes.last()?.name.to_string(), value: 0 });
            Some(volumes)
        });
        let is_scan = self.volume.is_none() && reader.snapshot_count() > 0;
        first.into_iter().chain(is_scan.then_some(steps).into_iter().flatten().flatten())
    }

    /// Collects one page. **Blocks**, because it may look at every volume of the shard.
    fn page(&self, reader: &ShardReader) -> v1::ListSnapshotsReply {
        let (mut snapshots, mut bytes) = (Vec::new(), 0);
        for volume in self.volumes(reader) {
            let of_volume = reader.snapshots_of(volume.id);
            for info in of_volume.iter().filter(|info| self.matches(&volume, info)) {
                if snapshots.len() >= self.limit || bytes > PAGE_BYTES_MAX {
                    return v1::ListSnapshotsReply { snapshots, more: true };
                }
                let snapshot = view(reader, &volume, info);
                bytes += snapshot.encoded_len();
                snapshots.push(snapshot);
            }
        }
        v1::ListSnapshotsReply { snapshots, more: false }
    }
}

impl ControlLeader<'_> {
    /// Fails unless the shard's format level has snapshots.
    pub(super) async fn require_snapshots(&self) -> Result<(), Status> {
        self.require_level(FormatLevel::SNAPSHOTS, "snapshots").await
    }

    /// Fails unless the shard has the format level that `features` need.
    pub(super) async fn require_level(
        &self,
        needed: FormatLevel,
        features: &str,
    ) -> Result<(), Status> {
        let level = self.read_as_leader(ShardReader::format_level).await?;
        let shard = self.shard.group.shard();
        if level >= needed {
            return Ok(());
        }
        let text = format!(
            "shard {shard} has format level {level}, and {features} need level {needed}: upgrade \
             all processes, then run `nbdctl cluster upgrade`"
        );
        if self.rising_to >= Some(needed) {
            // The caller retries, so that the call works right after a cluster's first start.
            let text = format!("a new shard needs some seconds to raise its level; {text}");
            return Err(Status::unavailable(text));
        }
        Err(refused(v1::Conflict::UpgradeRequired, None, 0, &text))
    }

    /// The refusal to delete a volume without its snapshots.
    pub(super) fn has_snapshots(&self, volume: VolumeId) -> Status {
        let snapshots = self.reader().snapshots_of(volume);
        let s = if snapshots.len() == 1 { "" } else { "s" };
        let mut text = format!("the volume has {} snapshot{s}", snapshots.len());
        // The user has not taken these snapshots, and may fear that the copies need them.
        for kind in CopyKind::ALL {
            if let Some(base) =
                snapshots.iter().rfind(|it| CopyKind::of_base(&it.labels) == Some(kind))
            {
                let (name, command) = (&base.name, kind.as_str());
                let outside = match kind {
                    CopyKind::Backup => "the backups do",
                    CopyKind::Mirror => "the volume in the other cluster does",
                };
                text += &format!(
                    "; {name:?} is the base for the next `nbdctl {command}`, and {outside} not \
                     need it"
                );
            }
        }
        refused(v1::Conflict::HasSnapshots, self.reader().volume(volume).as_ref(), 0, &text)
    }

    /// The refusal to delete `snapshots`, which the message calls `what`.
    pub(super) fn has_clones(&self, what: &str, snapshots: &[SnapshotInfo]) -> Status {
        let clones = snapshots.iter().flat_map(|snapshot| self.reader().clones_of(snapshot.id));
        let names: BTreeSet<_> = clones.map(|clone| clone.name).collect();
        let quoted = names.iter().take(CLONES_NAMED_MAX).map(|name| quote(name));
        let mut text = format!("clones need {what}: {}", quoted.collect::<Vec<_>>().join(", "));
        if names.len() > CLONES_NAMED_MAX {
            text += &format!(" and {} more", names.len() - CLONES_NAMED_MAX);
        }
        refused(v1::Conflict::HasClones, None, 0, &text)
    }

    pub(super) fn overdue_schedules(&self) -> Vec<v1::OverdueSchedules> {
        let views = self.shard.due.overdue().into_iter().filter_map(|(failure, (first, count))| {
            let first = self.reader().volume(first)?.name.to_string();
            Some(v1::OverdueSchedules { first, count, reason: failure.to_string() })
        });
        views.collect()
    }

    pub(super) fn stuck_snapshots(&self) -> Option<v1::StuckSnapshots> {
        let (reader, limit_ms) = (self.reader(), unix_time_ms().saturating_sub(STUCK_AFTER_MS));
        let mut stuck = reader.pending_snapshots().into_iter().filter_map(|pending| {
            let info = reader.pending_info(&pending).filter(|it| it.created_ms < limit_ms)?;
            let export = format!("{}@{}", reader.volume(info.volume)?.name, info.name);
            Some((export, pending.cut.first_shard.0))
        });
        let (first, deciding_shard) = stuck.next()?;
        Some(v1::StuckSnapshots { first, count: count(1 + stuck.count()), deciding_shard })
    }

    fn snapshot_view(&self, info: &SnapshotInfo) -> Result<v1::VolumeSnapshot, Status> {
        // After a change, a refusal would claim that the call had no effect.
        let gone = || {
            if self.shard.has_given_away(info.id) { split_meanwhile() } else { unknown_snapshot() }
        };
        let volume = self.reader().volume(info.volume).ok_or_else(gone)?;
        Ok(view(self.reader(), &volume, info))
    }

    pub(super) async fn configure_volume(
        &self,
        request: &v1::ConfigureVolumeRequest,
    ) -> Result<v1::ConfigureVolumeReply, Status> {
        let volume = check::volume(request.volume)?;
        let schedule = request.snapshot_schedule.parse().map_err(InvalidArgument::Schedule)?;
        self.require_snapshots().await?;
        match self.run(command::encode_configure_volume(volume, schedule, request.now_ms)).await? {
            Outcome::VolumeChanged(info) => {
                info!(volume = %volume.0, name = %info.name, %schedule, "set a snapshot schedule");
                Ok(v1::ConfigureVolumeReply { volume: Some(wire::volume(&info)) })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_volume()),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn create_snapshot(
        &self,
        request: v1::CreateSnapshotRequest,
    ) -> Result<v1::CreateSnapshotReply, Status> {
        let v1::CreateSnapshotRequest {
            volume, name, name_is_proposal, labels, key, now_ms, ..
        } = request;
        let volume = check::volume(volume)?;
        check::snapshot_name(&name)?;
        let key = check::key(&key)?;
        let labels = &check::labels("labels", labels)?;
        self.require_snapshots().await?;
        let choose = || match name_is_proposal {
            true => choose_name(&self.reader().snapshots_of(volume), key, &name),
            false => name.clone(),
        };
        loop {
            let name = choose();
            let new = NewSnapshot { volumes: &[volume], name: &name, labels, key, now_ms };
            let command = command::encode_create_snapshot(&new).map_err(encode_error)?;
            let outcome = self.shard.run_snapshot_command(&[volume], command).await;
            match outcome.map_err(|error| run_error(&error))? {
                // Another call, or an earlier attempt of this one, was applied after the choice.
                Outcome::SnapshotExists(_) | Outcome::Rejected(Rejection::KeyReused)
                    if choose() != name => {}
                outcome => return self.creation_reply(volume, outcome),
            }
        }
    }

    fn creation_reply(
        &self,
        volume: VolumeId,
        outcome: Outcome,
    ) -> Result<v1::CreateSnapshotReply, Status> {
        let (snapshots, repeated) = match outcome {
            Outcome::SnapshotsCreated(snapshots) => (snapshots, false),
            Outcome::SnapshotsRepeated(snapshots) => (snapshots, true),
            Outcome::SnapshotExists(existing) if existing.is_pending() => {
                return Err(name_reserved(&existing.name));
            }
            Outcome::SnapshotExists(existing) => {
                let text = format!("the volume already has a snapshot {:?}", existing.name);
                return Err(refused(v1::Conflict::SnapshotExists, None, 0, &text));
            }
            Outcome::Rejected(Rejection::UnknownVolume) => return Err(unknown_volume()),
            Outcome::Rejected(it @ Rejection::Unfinished) => return Err(not_whole(it)),
            Outcome::Rejected(Rejection::KeyReused) => {
                let text = "the key was used for a snapshot with another volume, name or labels";
                return Err(refused(v1::Conflict::KeyReused, None, 0, text));
            }
            Outcome::Rejected(Rejection::LimitReached) => {
                let text = format!(
                    "a volume has at most {SNAPSHOTS_PER_VOLUME_MAX} snapshots, and a shard \
                     {SNAPSHOTS_MAX}: delete some first"
                );
                return Err(refused(v1::Conflict::LimitReached, None, 0, &text));
            }
            other => return Err(unexpected(&other)),
        };
        let info = snapshots.first().ok_or_else(unknown_snapshot)?;
        if !repeated {
            info!(volume = %volume.0, snapshot = %info.id.0, name = %info.name, "took a snapshot");
        }
        Ok(v1::CreateSnapshotReply { snapshot: Some(self.snapshot_view(info)?), repeated })
    }

    /// Looks up a snapshot. The result is never stale.
    async fn find_snapshot(&self, id: u64) -> Result<SnapshotInfo, Status> {
        let found = self.read_as_leader(|reader| reader.volume_snapshot(VolumeId(id))).await?;
        found.ok_or_else(unknown_snapshot)
    }

    pub(super) async fn get_snapshot(
        &self,
        request: &v1::GetSnapshotRequest,
    ) -> Result<v1::GetSnapshotReply, Status> {
        let info = self.find_snapshot(request.snapshot).await?;
        Ok(v1::GetSnapshotReply { snapshot: Some(self.snapshot_view(&info)?) })
    }

    pub(super) async fn list_snapshots(
        &self,
        request: v1::ListSnapshotsRequest,
    ) -> Result<v1::ListSnapshotsReply, Status> {
        let query = SnapshotQuery {
            volume: (request.volume != 0).then_some(VolumeId(request.volume)),
            name: request.name,
            labels: check::labels("labels", request.labels)?,
            group: request.group,
            after: request.after.unwrap_or_default(),
            limit: check::limit(request.limit)?,
        };
        // The scan then sees every change that was acknowledged before this call.
        self.read_as_leader(|_| ()).await?;
        Ok(self.read_blocking(move |reader| query.page(reader)).await)
    }

    pub(super) async fn update_snapshot(
        &self,
        request: v1::UpdateSnapshotRequest,
    ) -> Result<v1::UpdateSnapshotReply, Status> {
        let set_labels = check::labels("set_labels", request.set_labels)?;
        check::label_names("remove_labels", &request.remove_labels)?;
        self.require_snapshots().await?;
        let id = VolumeId(request.snapshot);
        let _no_expiry = self.shard.snapshot_expiry.read().await;
        let command = command::encode_update_snapshot(id, &set_labels, &request.remove_labels);
        match self.run(command.map_err(encode_error)?).await? {
            Outcome::SnapshotChanged(info) => {
                Ok(v1::UpdateSnapshotReply { snapshot: Some(self.snapshot_view(&info)?) })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_snapshot()),
            Outcome::Rejected(Rejection::LimitReached) => {
                Err(InvalidArgument::TooManySnapshotLabels.into())
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn delete_snapshot(
        &self,
        request: &v1::DeleteSnapshotRequest,
    ) -> Result<v1::DeleteSnapshotReply, Status> {
        self.require_snapshots().await?;
        // The look-up keeps the id of a volume from closing that volume's lost sessions.
        let info = self.find_snapshot(request.snapshot).await?;
        let id = info.id;
        if !request.force {
            self.close_lost(id).await?;
        }
        let command = match request.when_unused {
            true => command::encode_delete_snapshot_when_unused(id, request.force),
            false => command::encode_delete_snapshot(id, request.force),
        };
        match self.run(command).await? {
            Outcome::SnapshotDeleted { sessions_ended } => {
                let (volume, snapshot, name) = (info.volume.0, id.0, info.name);
                info!(%volume, %snapshot, %name, sessions_ended, "deleted a snapshot");
                let volume_name = self.reader().export_name(info.volume).unwrap_or_default();
                let is_of_mirror = CopyKind::of_base(&info.labels) == Some(CopyKind::Mirror);
                Ok(v1::DeleteSnapshotReply {
                    sessions_ended,
                    volume_name,
                    name: name.to_string(),
                    is_of_mirror,
                })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_snapshot()),
            Outcome::Rejected(Rejection::Standby) => Err(Status::failed_precondition(
                "the snapshot is the last complete round of a standby, and a promotion needs it: \
                 only a forced deletion takes it",
            )),
            Outcome::Rejected(Rejection::Unfinished) => Err(Status::failed_precondition(
                "the snapshot has the previous content of an unfinished volume: only a forced \
                 deletion takes it",
            )),
            Outcome::Rejected(Rejection::HasClones) => {
                Err(self.has_clones("the snapshot", &[info]))
            }
            Outcome::Rejected(Rejection::Attached) => {
                let sessions = count(self.reader().sessions_of(id));
                let s = if sessions == 1 { "" } else { "s" };
                let text = format!("the snapshot has {sessions} session{s} of clients");
                Err(refused(v1::Conflict::SnapshotAttached, None, sessions, &text))
            }
            other => Err(unexpected(&other)),
        }
    }
}
