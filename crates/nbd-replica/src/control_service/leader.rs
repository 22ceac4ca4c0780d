//! Executes calls about volumes, sessions and nodes at the shard's leader.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use nbd_front::{RunError, WriterReport};
use nbd_model::command::{self, NewVolume, VolumeUpdate};
use nbd_model::{
    CommandError, Epoch, Fill, FormatLevel, NodeName, Outcome, Rejection, SessionId, SessionInfo,
    VolumeId, VolumeInfo, WriteRight,
};
use nbd_replica_core::group::{clock, recent};
use nbd_replica_core::sessions::hosted::{HostedShard, ShardIoTotals};
use nbd_rpc::{conflict, v1};
use nbd_service::LiveCluster;
use nbd_service::workers::run_blocking;
use nbd_store::{ListQuery, ReservationKind, ShardReader, VolumeOrder};
use prost::Message as _;
use tonic::Status;
use tracing::info;

use super::check::{self, InvalidArgument};
use super::moved::not_mine;
use super::snapshots::{snapshot_use, with_snapshots};
use super::wire;
use crate::copy_ages;
use crate::members::admin_service::{AdminService, not_leader};

/// Size limit of a page of volumes. Session lists and activity reports may be twice as large. Both
/// stay well below the gRPC message limit.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of volumes in an activity report.
const ACTIVE_MAX: usize = 10_000;

/// Size of one volume in an activity report, excluding its name.
const ACTIVITY_BYTES: usize = 100;

/// Size of the recent requests of one volume in an activity report.
const RECENT_BYTES: usize = 60;

/// Maximum length of a name in an error. The message travels in an HTTP/2 header, which is small.
const QUOTED_CHARS_MAX: usize = 40;

/// Executes control calls on a shard that this node leads.
#[derive(Debug)]
pub(super) struct ControlLeader<'a> {
    pub(super) shard: &'a HostedShard,
    pub(super) cluster: &'a LiveCluster,
    /// Identifies this run of the process.
    pub(super) incarnation: u64,
    /// The format level that the shard may still reach by itself, because it is new.
    pub(super) rising_to: Option<FormatLevel>,
}

pub(crate) fn run_error(error: &RunError) -> Status {
    match error {
        RunError::NotLeader => not_leader(),
        RunError::Lost => Status::unavailable("leadership was lost meanwhile: ask again"),
        RunError::Moved(to) => nbd_rpc::moved(*to),
        RunError::Stopped(_) => Status::unavailable("the node is stopping"),
    }
}

pub(super) fn unknown_volume() -> Status {
    Status::not_found("there is no such volume")
}

pub(super) fn unexpected(outcome: &Outcome) -> Status {
    match outcome {
        Outcome::Rejected(Rejection::Moved) => not_mine(),
        _ => Status::internal(format!("unexpected outcome of a command: {outcome:?}")),
    }
}

/// Converts an encoder error. Validated arguments should never cause one.
pub(crate) fn encode_error(error: CommandError) -> Status {
    Status::invalid_argument(error.to_string())
}

pub(crate) fn refused(
    kind: v1::Conflict,
    volume: Option<&VolumeInfo>,
    sessions: u32,
    text: &str,
) -> Status {
    let volume = volume.map(wire::volume);
    conflict(
        &v1::ConflictDetail { redirect_shard: None, conflict: kind.into(), volume, sessions },
        text,
    )
}

/// The name of a volume, for an error.
pub(crate) fn quote(name: &str) -> String {
    let cut = if name.chars().count() > QUOTED_CHARS_MAX { "..." } else { "" };
    format!("\"{name:.QUOTED_CHARS_MAX$}{cut}\"")
}

pub(super) fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl ControlLeader<'_> {
    pub(super) fn reader(&self) -> &ShardReader {
        self.shard.group.reader()
    }

    pub(super) async fn run(&self, command: Bytes) -> Result<Outcome, Status> {
        self.admit(command).await?.run().await.map_err(|error| run_error(&error))
    }

    /// Reads the shard's state, and confirms that this replica still leads.
    pub(super) async fn read_as_leader<T>(
        &self,
        read: impl Fn(&ShardReader) -> T,
    ) -> Result<T, Status> {
        self.shard.read_as_leader(|| read(self.reader())).await.map_err(|error| run_error(&error))
    }

    /// Counts the allocated bytes of the shard, which may wait for the disk.
    pub(super) async fn allocated_total(&self) -> Result<u64, Status> {
        let result = self.read_blocking(|reader| reader.stored().allocated_total()).await;
        result.map_err(|error| Status::internal(error.to_string()))
    }

    pub(super) async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ShardReader) -> T + Send + 'static,
    ) -> T {
        let reader = self.reader().clone();
        run_blocking(move || read(&reader)).await
    }

    /// Returns the space, the clients, the recent requests and the parent of each volume.
    async fn usage(&self, volumes: &[VolumeInfo]) -> Vec<v1::VolumeUse> {
        let ids = BTreeSet::from_iter(volumes.iter().map(|volume| volume.id));
        let attached = self.shard.attached.by_volume();
        let recent = self.shard.attached.recent(clock::now(), |id| ids.contains(&id)).volumes;
        let volumes = Vec::from_iter(volumes.iter().map(|it| (it.clone(), self.parent(it.id))));
        self.read_blocking(move |reader| {
            let used = |(volume, parent): (VolumeInfo, _)| v1::VolumeUse {
                allocated: reader.stored().allocated_bytes(volume.id).ok(),
                attached: attached.get(&volume.id).copied().unwrap_or(0),
                snapshots: Some(snapshot_use(reader, volume.id)),
                parent,
                recent: recent.get(&volume.id).map(|totals| wire::recent(totals, false)),
                checkpointed: reader.sort_value(VolumeOrder::Allocated, &volume),
            };
            volumes.into_iter().map(used).collect()
        })
        .await
    }

    /// Refuses a new volume whose name would look like that of a snapshot.
    pub(super) async fn check_new_name(&self, name: &str) -> Result<(), Status> {
        if self.shard.is_reserved_name(name).await.map_err(|error| run_error(&error))? {
            return Err(Status::invalid_argument(Rejection::ReservedName.to_string()));
        }
        Ok(())
    }

    pub(super) async fn create(
        &self,
        request: v1::CreateVolumeRequest,
        fill: Option<&Fill>,
    ) -> Result<v1::CreateVolumeReply, Status> {
        let v1::CreateVolumeRequest { name, size, description, labels, key, now_ms, .. } = request;
        check::name(&name)?;
        check::size(size)?;
        check::description(&description)?;
        let key = check::key(&key)?;
        let admitted = self.shard.admit_volume(&name);
        admitted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        self.check_new_name(&name).await?;
        let labels = check::labels("labels", labels)?;
        let new = NewVolume {
            name: &name,
            size,
            description: &description,
            labels: &labels,
            key,
            now_ms,
        };
        let command = match fill {
            Some(fill) => command::encode_new_filled_volume(&new, fill),
            None => command::encode_new_volume(&new),
        };
        self.new_volume_reply(&name, self.run(command.map_err(encode_error)?).await?)
    }

    /// Converts the outcome of a command that creates or clones the volume `name`.
    pub(super) fn new_volume_reply(
        &self,
        name: &str,
        outcome: Outcome,
    ) -> Result<v1::CreateVolumeReply, Status> {
        let found = |volume, repeated| {
            Ok(v1::CreateVolumeReply { volume: Some(wire::volume(&volume)), repeated })
        };
        match outcome {
            Outcome::VolumeCreated(volume) => {
                let (size, parent) = (volume.size, volume.parent.map(|parent| parent.0));
                info!(volume = %volume.id.0, name, size, parent, "created a volume");
                found(*volume, false)
            }
            Outcome::VolumeRepeated(volume) => found(*volume, true),
            Outcome::VolumeExists(volume)
                if volume.needs_redirect || *volume.name != *name || volume.is_deleted() =>
            {
                let text = format!(
                    "another call is giving a volume the name {}: if that call has failed, the \
                     name is free in about 10 s",
                    quote(name)
                );
                Err(refused(v1::Conflict::VolumeExists, None, 0, &text))
            }
            Outcome::VolumeExists(volume) => {
                let text = format!("volume {} exists already: choose another name", quote(name));
                Err(refused(v1::Conflict::VolumeExists, Some(&volume), 0, &text))
            }
            Outcome::Rejected(Rejection::Redirected) => Err(self.name_is_redirected(name)),
            Outcome::Rejected(Rejection::KeyReused) => {
                let volume = self.reader().volume_by_name(name);
                let text = "the key was used to create a volume with other settings";
                Err(refused(v1::Conflict::KeyReused, volume.as_ref(), 0, text))
            }
            Outcome::Rejected(Rejection::LimitReached) => {
                let text = "the shard has reached its maximum number of volumes";
                Err(refused(v1::Conflict::LimitReached, None, 0, text))
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn get(
        &self,
        request: v1::GetVolumeRequest,
    ) -> Result<v1::GetVolumeReply, Status> {
        if request.deleted == 0 {
            check::name(&request.name)?;
        }
        let found = self
            .read_as_leader(|reader| {
                let volume = match request.deleted {
                    0 => reader.volume_by_name(&request.name)?,
                    id => reader.stored_volume(VolumeId(id)).filter(VolumeInfo::is_deleted)?,
                };
                let sessions = count(reader.sessions_of(volume.id));
                Some((volume, sessions))
            })
            .await?;
        let (info, sessions) = found.ok_or_else(|| self.not_here(&request.name))?;
        let id = info.id;
        let space = move |reader: &ShardReader| {
            (reader.stored().allocated_bytes(id), Some(snapshot_use(reader, id)))
        };
        let (allocated, snapshots) = self.read_blocking(space).await;
        let allocated = allocated.map_err(|error| Status::internal(error.to_string()));
        let attached = Some(self.shard.attached.count_of(id));
        let reply = allocated.map(|allocated| v1::GetVolumeReply {
            volume: Some(wire::volume(&info)),
            allocated,
            parent: self.parent(id),
            holder: self.reader().held_right(id).map(WriteRight::holder),
            schedule_overdue: self.shard.due.failure_of(id).map(|failure| failure.to_string()),
            sessions,
            attached,
            snapshots,
        });
        // A split may have taken the volume meanwhile, and left its name here.
        if self.shard.has_given_away(id) { Err(self.not_here(&request.name)) } else { reply }
    }

    pub(super) async fn list(
        &self,
        request: v1::ListVolumesRequest,
    ) -> Result<v1::ListVolumesReply, Status> {
        check::prefix(&request.prefix)?;
        check::prefix(&request.contains)?;
        let query = ListQuery {
            labels: check::labels("labels", request.labels)?,
            prefix: request.prefix,
            contains: request.contains,
            deleted: request.deleted,
            order: wire::order(request.order)?,
            descending: request.descending,
            after: request.after.map(wire::position),
            limit: check::limit(request.limit)?,
        };
        let (found, mut more, total, total_bytes) = self
            .read_as_leader(|reader| {
                let (found, more) = reader.list(&query);
                (found, more, reader.volume_count() as u64, reader.provisioned_bytes())
            })
            .await?;
        let mut bytes = 0;
        let mut volumes = Vec::with_capacity(found.len());
        for info in &found {
            bytes +=
                wire::volume_bytes(info) + self.parent(info.id).map_or(0, |it| it.encoded_len());
            if bytes > PAGE_BYTES_MAX && !volumes.is_empty() {
                more = true;
                break;
            }
            volumes.push(wire::volume(info));
        }
        let (uses, recent_ms) =
            (self.usage(&found[..volumes.len()]).await, recent::span_ms(clock::now()));
        Ok(v1::ListVolumesReply { volumes, more, total, total_bytes, uses, recent_ms })
    }

    pub(super) async fn update(
        &self,
        request: v1::UpdateVolumeRequest,
    ) -> Result<v1::UpdateVolumeReply, Status> {
        let volume = check::volume(request.volume)?;
        if let Some(description) = &request.description {
            check::description(description)?;
        }
        let set_labels = check::labels("set_labels", request.set_labels)?;
        check::label_names("remove_labels", &request.remove_labels)?;
        let update = VolumeUpdate {
            description: request.description.as_deref(),
            set_labels: Some(&set_labels),
            remove_labels: &request.remove_labels,
            now_ms: request.now_ms,
        };
        let command = command::encode_update_volume(volume, &update).map_err(encode_error)?;
        match self.run(command).await? {
            Outcome::VolumeChanged(volume) => {
                Ok(v1::UpdateVolumeReply { volume: Some(wire::volume(&volume)) })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_volume()),
            Outcome::Rejected(Rejection::LimitReached) => {
                Err(InvalidArgument::TooManyLabels.into())
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn resize(
        &self,
        request: v1::ResizeVolumeRequest,
    ) -> Result<v1::ResizeVolumeReply, Status> {
        let v1::ResizeVolumeRequest { volume, size, force, now_ms, from, branch, .. } = request;
        let from = (from != 0).then_some(from);
        let volume = check::volume(volume)?;
        check::size(size)?;
        let before = self.reader().volume(volume).filter(|it| Some(it.size) == from);
        let mut step = None;
        if let Some(before) = before.filter(|it| request.in_steps && force && size < it.size) {
            let checkpoints = &self.shard.hosting.reservations.checkpoints;
            step = checkpoints.admit_shrink(&self.shard.group, volume, size..before.size).await;
            if step.is_none() {
                return Ok(v1::ResizeVolumeReply { volume: Some(wire::volume(&before)) });
            }
        }
        let size = step.as_ref().map_or(size, |step| step.size);
        let mut command = command::encode_resize_volume(volume, from, size, force, now_ms);
        if let Some(step) = &step {
            command = step.range.mark(self.reader(), command);
        }
        let admitted = self.admit(command).await?;
        // In a cluster with quotas, `admitted` keeps rollbacks out until the outcome is known.
        if let Some((branch, info)) = branch.zip(self.reader().volume(volume))
            && wire::volume(&info).branch != branch
        {
            let text = "the volume keeps its size, because it was rolled back meanwhile";
            return Err(refused(v1::Conflict::Changed, Some(&info), 0, text));
        }
        let _snapshots = self.shard.group.space().snapshots.hold_snapshots(volume).await;
        // If the new end lies inside a block, shrinking needs space like a write-zeroes.
        let _reservation = match self.reader().volume(volume) {
            Some(before) if size < before.size && force => {
                let kind = ReservationKind::WriteZeroes { no_hole: false };
                let (reservations, space) =
                    (&self.shard.hosting.reservations, self.shard.group.space());
                let range = (size, before.size - size);
                let reservation =
                    reservations.reserve_range(space, self.reader(), volume, range, kind).await;
                Some(reservation.map_err(|_| {
                    Status::resource_exhausted("a replica has no disk space for the change")
                })?)
            }
            _ => None,
        };
        match admitted.run().await.map_err(|error| run_error(&error))? {
            Outcome::VolumeChanged(info) => {
                info!(volume = %info.id.0, name = %info.name, size, "resized a volume");
                Ok(v1::ResizeVolumeReply { volume: Some(wire::volume(&info)) })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_volume()),
            Outcome::Rejected(Rejection::SizeMismatch) => {
                let info = self.reader().volume(volume);
                let text = "the volume's size has changed: check the current size and try again";
                Err(refused(v1::Conflict::Changed, info.as_ref(), 0, text))
            }
            Outcome::Rejected(Rejection::Shrinks) => {
                let info = self.reader().volume(volume);
                let sessions = count(self.reader().sessions_of(volume));
                let text = "the volume is larger than the new size: data past the new end is lost \
                            if the resize is forced";
                Err(refused(v1::Conflict::Shrinks, info.as_ref(), sessions, text))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Closes the sessions of a volume or snapshot if all of them are lost.
    pub(super) async fn close_lost(&self, volume: VolumeId) -> Result<(), Status> {
        crate::jobs::close_lost(self.shard, volume).await.map_err(|error| run_error(&error))
    }

    pub(super) async fn sessions(
        &self,
        request: &v1::ListSessionsRequest,
    ) -> Result<v1::ListSessionsReply, Status> {
        let volume = (request.volume != 0).then_some(VolumeId(request.volume));
        let after = match &request.after[..] {
            [] => SessionId::NONE,
            after => check::session("after", after)?,
        };
        let limit = check::limit(request.limit)?;
        // The extra session shows whether there is a next page.
        let read = |reader: &ShardReader| {
            let page = |id| reader.sessions_after(id, after, limit + 1).0;
            let Some(volume) = volume else { return page(None) };
            with_snapshots(reader, volume).into_iter().flat_map(|id| page(Some(id))).collect()
        };
        let mut found = self.read_as_leader(read).await?;
        found.sort_unstable_by_key(|session| session.id);
        let mut more = found.len() > limit;
        found.truncate(limit);
        let mut bytes = 0;
        let mut sessions = Vec::with_capacity(found.len());
        for info in &found {
            let view = self.session_view(info);
            bytes += view.name.len() + 1024;
            if bytes > 2 * PAGE_BYTES_MAX && !sessions.is_empty() {
                more = true;
                break;
            }
            sessions.push(view);
        }
        Ok(v1::ListSessionsReply { sessions, more })
    }

    fn session_view(&self, info: &SessionInfo) -> v1::SessionView {
        let name = self.reader().export_name(info.volume).unwrap_or_default();
        let attachment = self.shard.attached.of(info.id);
        let lost = self.shard.detached.lost(info.id).filter(|_| attachment.is_none());
        let waiting = self.reader().is_waiting(info.volume, info.id);
        wire::session(info, name, attachment, lost.map(|lost| lost.expires_in), waiting)
    }

    /// Ends a session, whatever its current epoch. Other writers may then replace a single writer,
    /// unless it keeps its right. Returns the name that the session had attached.
    pub(super) async fn end(&self, request: &v1::EndSessionRequest) -> Result<String, Status> {
        let session = check::session("session", &request.session)?;
        let volume = self.reader().session(session).map(|open| open.volume);
        let command = command::encode_close_session(session, Epoch(u32::MAX));
        match self.run(command).await? {
            Outcome::SessionClosed => {
                info!(%session, "ended a session");
                // A writer that is freed before a later one could not attach again.
                let is_last = |volume: &VolumeId| {
                    self.reader()
                        .held_writers(*volume)
                        .last()
                        .is_none_or(|it| it.session == session)
                };
                if let Some(volume) = volume.filter(|it| !request.keeps_right && is_last(it)) {
                    let report = WriterReport { volume, session, has_left: true };
                    match self.shard.report_writer(report).await {
                        // The session has ended. The new shard frees the right after its timeout.
                        Ok(_) | Err(RunError::Moved(_)) => {}
                        Err(error) => return Err(run_error(&error)),
                    }
                }
                Ok(volume.and_then(|id| self.reader().export_name(id)).unwrap_or_default())
            }
            Outcome::Rejected(Rejection::UnknownSession) => {
                Err(Status::not_found("there is no such session"))
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn trace(
        &self,
        request: &v1::TraceVolumeRequest,
    ) -> Result<v1::TraceVolumeReply, Status> {
        check::name(&request.name)?;
        check::requests(request.requests)?;
        let found = self
            .read_as_leader(|reader| {
                let volume = reader.volume_by_name(&request.name)?.id;
                Some((volume, self.shard.attached.sample(volume, request.requests)))
            })
            .await?;
        let (volume, sessions) = found.ok_or_else(|| self.not_here(&request.name))?;
        Ok(v1::TraceVolumeReply { volume: volume.0, sessions: count(sessions) })
    }

    pub(super) async fn activity(
        &self,
        request: v1::ActivityRequest,
    ) -> Result<v1::ActivityReply, Status> {
        // The counters are local to this process, so confirm that this replica still leads.
        let totals = self
            .read_as_leader(|reader| {
                let exists =
                    |id| reader.volume(id).is_some() || reader.volume_snapshot(id).is_some();
                self.shard.attached.totals(exists)
            })
            .await?;
        let ShardIoTotals { total, volumes } = totals;
        let only = Some(&request.only_volume).filter(|name| !name.is_empty());
        only.and_then(|name| self.redirected(name)).map_or(Ok(()), Err)?;
        let only = only.map(|name| self.reader().volume_by_name(name).map(|info| info.id));
        let has_volumes = !request.without_volumes || request.busiest > 0;
        let wanted = |id| has_volumes && only.is_none_or(|only| only == Some(id));
        let now = clock::now();
        let recent = self.shard.attached.recent(now, wanted);
        let mut volumes: Vec<_> = volumes.into_iter().filter(|(id, _)| wanted(*id)).collect();
        volumes.sort_unstable_by_key(|(id, (totals, _))| (Reverse(totals.bytes()), *id));
        if request.busiest > 0 {
            volumes.retain(|(id, _)| recent.volumes.contains_key(id));
            volumes.sort_by_cached_key(|(id, _)| Reverse(recent.volumes[id].count()));
            volumes.truncate(request.busiest as usize);
        }
        let mut bytes = 0;
        let mut activity = Vec::new();
        for (id, (totals, sessions)) in volumes {
            // Skip deleted volumes and snapshots.
            let Some(name) = self.reader().export_name(id) else { continue };
            let recent = recent.volumes.get(&id).map(|totals| wire::recent(totals, false));
            bytes += name.len() + ACTIVITY_BYTES + recent.as_ref().map_or(0, |_| RECENT_BYTES);
            if activity.len() >= ACTIVE_MAX || bytes > 2 * PAGE_BYTES_MAX {
                break;
            }
            let (volume, counts, snapshots) = (id.0, Some(wire::counts(&totals)), None);
            activity.push(v1::VolumeActivity { volume, name, counts, sessions, recent, snapshots });
        }
        let add_snapshots = move |reader: &ShardReader| {
            for it in &mut activity {
                it.snapshots = Some(snapshot_use(reader, VolumeId(it.volume)));
            }
            activity
        };
        let activity = self.read_blocking(add_snapshots).await;
        let (incarnation, total) = (self.incarnation, Some(wire::counts(&total)));
        let (recent, recent_ms) = (Some(wire::recent(&recent.total, true)), recent::span_ms(now));
        Ok(v1::ActivityReply { incarnation, total, volumes: activity, recent, recent_ms })
    }

    /// `level_max` is the highest format level of this node. Leaves out the fields that the caller
    /// can choose, because they take long.
    pub(super) async fn shard(
        &self,
        admin: &AdminService,
        level_max: FormatLevel,
        of_jobs: Option<v1::JobVolumes>,
    ) -> Result<v1::GetShardReply, Status> {
        let members = admin.members_of(&self.shard.group).await?;
        let reader = self.reader();
        let copies = match reader.has_copied_volumes() {
            true => self.read_blocking(move |it| copy_ages::of(it, of_jobs.as_ref())).await,
            false => Vec::new(),
        };
        let cordoned = reader.cordoned().iter().map(ToString::to_string).collect();
        let replacement = |(old, new): (nbd_model::ReplicaId, nbd_model::ReplicaId)| {
            let planned = reader.running_move().filter(|step| step.new == new);
            let reason = planned.map_or(0, |step| step.reason as i32);
            v1::Replacement { old: old.get(), new: new.get(), reason }
        };
        let front_end =
            |(name, level_max): (_, FormatLevel)| v1::FrontEnd { name, level_max: level_max.get() };
        let older_front_ends = self.shard.attached.front_ends_below(level_max);
        Ok(v1::GetShardReply {
            format_level: reader.format_level().get(),
            older_front_ends: older_front_ends.into_iter().map(front_end).collect(),
            members: Some(members),
            flattens: self.flattens(),
            overdue_schedules: self.overdue_schedules(),
            stuck_snapshots: self.stuck_snapshots(),
            copies,
            incomplete: self.incomplete_volumes(),
            largest_family: None,
            splitting_into: reader.lineage().running_split().map(|split| split.origin.shard.0),
            uses_projects: reader.has_access_rules() || self.shard.attached.has_project_client(),
            volumes: reader.volume_count() as u64,
            provisioned: reader.provisioned_bytes(),
            allocated: 0,
            sessions: count(reader.session_count()),
            cordoned,
            replacements: reader.replacements().into_iter().map(replacement).collect(),
        })
    }

    pub(super) async fn cordon(&self, node: &NodeName, cordoned: bool) -> Result<(), Status> {
        match self.run(command::encode_cordon_node(node, cordoned)).await? {
            Outcome::Done => {
                info!(shard = %self.shard.group.shard(), %node, cordoned, "cordon changed");
                Ok(())
            }
            Outcome::Rejected(Rejection::LimitReached) => {
                let max = nbd_model::limits::CORDONED_MAX;
                Err(Status::resource_exhausted(format!("{max} nodes are cordoned already")))
            }
            other => Err(unexpected(&other)),
        }
    }
}
