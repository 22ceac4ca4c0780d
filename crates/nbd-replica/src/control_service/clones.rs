//! Executes the calls that clone, roll back and flatten volumes at the shard's leader.

use std::time::Duration;

use nbd_model::command::{self, NewClone};
use nbd_model::limits::{CHAIN_BRANCHES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::{NameHolder, Outcome, Rejection, Rollback, VolumeId, VolumeInfo};
use nbd_rpc::v1;
use nbd_service::ByteSize;
use nbd_store::ShardReader;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::info;

use super::fills::not_whole;
use super::leader::{
    ControlLeader, count, encode_error, refused, run_error, unexpected, unknown_volume,
};
use super::moved::Subject;
use super::snapshots::choose_name;
use super::{check, wire};
use crate::jobs::flatten::{Shortfall, check_room};

/// Maximum number of flattens in the status of a shard.
const FLATTENS_LISTED_MAX: usize = 100;

/// How long a rollback waits for sessions to end. This leaves a second for the commit, before the
/// control API repeats its call.
const CLOSING_WAIT: Duration = Duration::from_millis(500);
const CLOSING_POLL: Duration = Duration::from_millis(20);

fn no_snapshot(volume: &VolumeInfo, name: &str) -> Status {
    Status::not_found(format!("volume {:?} has no snapshot {name:?}", volume.name))
}

fn source_deleted() -> Status {
    Status::not_found("the volume or its snapshot was deleted meanwhile")
}

pub(super) fn chain_too_long() -> Status {
    let text = format!(
        "a chain of clones and rollbacks has at most {CHAIN_BRANCHES_MAX} members: run `nbdctl \
         volume flatten` on the source's volume, and use a new snapshot of it"
    );
    refused(v1::Conflict::LimitReached, None, 0, &text)
}

/// A clone needs its source in this shard, and also its name unless it gets a redirect.
pub(super) fn subject(request: &v1::CloneVolumeRequest) -> Subject {
    let name = if request.needs_redirect { "" } else { &request.name };
    Subject::change().id(request.source).name(name)
}

/// Finds the id of the volume or snapshot to clone.
fn find_source(reader: &ShardReader, request: &v1::CloneVolumeRequest) -> Result<VolumeId, Status> {
    let volume = reader.volume(check::volume(request.source)?).ok_or_else(unknown_volume)?;
    // The clone of a standby inherits from its last round, which must be readable too.
    let round = volume.fill.as_ref().filter(|fill| fill.is_standby()).and_then(|it| it.snapshot);
    let round = round.and_then(|(id, _)| reader.volume_snapshot(id));
    if let Some(round) = round.filter(|_| request.snapshot.is_empty())
        && reader.snapshot_by_name(volume.id, &round.name).is_none()
    {
        return Err(no_snapshot(&volume, &round.name));
    }
    let name = request.snapshot.as_str();
    if name.is_empty() {
        return Ok(volume.id);
    }
    let snapshot = reader.snapshot_by_name(volume.id, name);
    snapshot.map(|snapshot| snapshot.id).ok_or_else(|| no_snapshot(&volume, name))
}

/// Like [`find_source`], but lets a retry find its clone after the source was deleted. The command
/// then names no source, so the log can only compare the key. It creates nothing, even if the clone
/// is renamed first.
fn source_or_clone(
    reader: &ShardReader,
    request: &v1::CloneVolumeRequest,
) -> Result<VolumeId, Status> {
    find_source(reader, request).or_else(|missing| match reader.name_holder(&request.name) {
        NameHolder::Volume(_) | NameHolder::Pending(_) => Ok(VolumeId(0)),
        NameHolder::Redirect(_) | NameHolder::Nobody => Err(missing),
    })
}

/// Finds the id of the snapshot to which a volume goes back.
fn find_snapshot(
    reader: &ShardReader,
    volume: VolumeId,
    name: &str,
    key: Option<u128>,
) -> Result<VolumeId, Status> {
    let volume = reader.volume(volume).ok_or_else(unknown_volume)?;
    let named = reader.snapshot_by_name(volume.id, name).map(|snapshot| snapshot.id);
    // A retry must succeed, even if the snapshot was deleted since.
    let earlier = volume.rollback_with(key).map(|earlier| earlier.snapshot);
    let earlier = earlier.filter(|id| reader.volume_snapshot(*id).is_none());
    earlier.or(named).ok_or_else(|| no_snapshot(&volume, name))
}

impl ControlLeader<'_> {
    pub(super) async fn clone_volume(
        &self,
        request: &v1::CloneVolumeRequest,
    ) -> Result<v1::CreateVolumeReply, Status> {
        let v1::CloneVolumeRequest { name, description, now_ms, needs_redirect, .. } = request;
        check::name(name)?;
        check::description(description)?;
        let key = check::key(&request.key)?;
        let labels = &check::labels("labels", request.labels.clone())?;
        if *needs_redirect {
            self.check_foreign_name(name)?;
        } else {
            let admitted = self.shard.admit_volume(name);
            admitted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        self.require_snapshots().await?;
        self.check_new_name(name).await?;
        let source = self.read_as_leader(|reader| source_or_clone(reader, request)).await??;
        let (source_name, now_ms, needs_redirect) =
            (&request.source_name, *now_ms, *needs_redirect);
        let new = NewClone {
            source,
            source_name,
            name,
            description,
            labels,
            key,
            now_ms,
            needs_redirect,
        };
        let command = command::encode_clone_volume(&new).map_err(encode_error)?;
        // Only the clone of a volume takes a snapshot.
        let volume = request.snapshot.is_empty().then_some(source);
        let outcome = self.admit(command).await?.run_with_snapshots(volume.as_slice()).await;
        match outcome.map_err(|error| run_error(&error))? {
            Outcome::Rejected(Rejection::UnknownVolume) => Err(source_deleted()),
            Outcome::Rejected(Rejection::ChainTooLong) => Err(chain_too_long()),
            Outcome::Rejected(it @ (Rejection::Standby | Rejection::Unfinished)) => {
                Err(not_whole(it))
            }
            Outcome::Rejected(Rejection::LimitReached) if volume.is_some() => {
                let text = format!(
                    "the shard has its maximum number of volumes or snapshots, or the source has \
                     {SNAPSHOTS_PER_VOLUME_MAX} snapshots. Each clone of a volume takes a hidden \
                     one: clone a snapshot instead"
                );
                Err(refused(v1::Conflict::LimitReached, None, 0, &text))
            }
            outcome => self.new_volume_reply(name, outcome),
        }
    }

    pub(super) async fn rollback_volume(
        &self,
        request: &v1::RollbackVolumeRequest,
    ) -> Result<v1::RollbackVolumeReply, Status> {
        let volume = check::volume(request.volume)?;
        let key = check::key(&request.key)?;
        let proposal = Some(request.keep_as.as_str()).filter(|name| !name.is_empty());
        proposal.map(check::snapshot_name).transpose()?;
        self.require_snapshots().await?;
        let find = |reader: &ShardReader| find_snapshot(reader, volume, &request.snapshot, key);
        let snapshot = self.read_as_leader(find).await??;
        let (force, now_ms) = (request.force, request.now_ms);
        // A retry changes nothing, so the clients that have come since do not matter.
        let is_retry = self.reader().volume(volume).and_then(|it| it.rollback_with(key)).is_some();
        let needs_idle = !force && !is_retry;
        if needs_idle {
            self.wait_for_closing_sessions(volume).await;
            self.check_not_held(volume).await?;
            self.close_lost(volume).await?;
        }
        // The list lacks pending snapshots and newer ones, so each refusal adds to it.
        let mut existing = self.reader().snapshots_of(volume);
        loop {
            let name = proposal.map(|proposal| choose_name(&existing, None, proposal));
            let keep_as = name.as_deref();
            let rollback = Rollback { volume, snapshot, keep_as, force, key, now_ms };
            let command = command::encode_rollback_volume(&rollback).map_err(encode_error)?;
            let admitted = self.admit(command).await?;
            // A rollback that the log refuses must not cost a silent writer its right.
            if needs_idle && self.reader().sessions_of(volume) == 0 {
                match self.reader().rollback_refusal(&rollback) {
                    Some(Outcome::SnapshotExists(other)) => {
                        existing.push(*other);
                        continue;
                    }
                    Some(refusal) => return self.rollback_reply(&rollback, refusal),
                    None => {}
                }
                self.shard.free_silent_right(volume).await.map_err(|error| run_error(&error))?;
            }
            let outcome = admitted.run_with_snapshots(&[volume]).await;
            match outcome.map_err(|error| run_error(&error))? {
                Outcome::SnapshotExists(other) => existing.push(*other),
                outcome => return self.rollback_reply(&rollback, outcome),
            }
        }
    }

    /// A session ends a moment after its client, whose script may already ask for the rollback.
    async fn wait_for_closing_sessions(&self, volume: VolumeId) {
        let started_at = Instant::now();
        while self.reader().sessions_of(volume) > 0 && started_at.elapsed() < CLOSING_WAIT {
            sleep(CLOSING_POLL).await;
        }
    }

    fn rollback_reply(
        &self,
        rollback: &Rollback<'_>,
        outcome: Outcome,
    ) -> Result<v1::RollbackVolumeReply, Status> {
        let reply = |volume, saved_as: Option<&str>, repeated| {
            let (volume, saved_as) = (Some(wire::volume(&volume)), saved_as.unwrap_or_default());
            Ok(v1::RollbackVolumeReply { volume, saved_as: saved_as.to_owned(), repeated })
        };
        let Rollback { volume: id, snapshot, keep_as, key, .. } = *rollback;
        match outcome {
            Outcome::VolumeRolledBack { volume, sessions_ended } => {
                info!(
                    volume = id.0, name = %volume.name, snapshot = snapshot.0, keep_as,
                    sessions_ended, "rolled a volume back"
                );
                reply(*volume, keep_as, false)
            }
            Outcome::VolumeRepeated(volume) => {
                let saved = volume.rollback_with(key).and_then(|earlier| earlier.saved);
                let saved = saved.and_then(|saved| self.reader().volume_snapshot(saved));
                reply(*volume, saved.as_ref().map(|saved| &*saved.name), true)
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(source_deleted()),
            Outcome::Rejected(Rejection::ChainTooLong) => Err(chain_too_long()),
            Outcome::Rejected(Rejection::Attached) => {
                let sessions = count(self.reader().sessions_of(id));
                Err(refused(v1::Conflict::Attached, None, sessions, "the volume is attached"))
            }
            Outcome::Rejected(Rejection::KeyReused) => {
                let text = "the key was used for a rollback to another snapshot";
                Err(refused(v1::Conflict::KeyReused, None, 0, text))
            }
            Outcome::Rejected(Rejection::LimitReached) => {
                let text = format!(
                    "cannot take a snapshot of the current content: a volume has at most \
                     {SNAPSHOTS_PER_VOLUME_MAX} snapshots, and a shard {SNAPSHOTS_MAX}. Delete one \
                     first"
                );
                Err(refused(v1::Conflict::LimitReached, None, 0, &text))
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn flatten_volume(
        &self,
        request: &v1::FlattenVolumeRequest,
    ) -> Result<v1::FlattenVolumeReply, Status> {
        let id = check::volume(request.volume)?;
        self.require_snapshots().await?;
        let volume = self.read_as_leader(|reader| reader.volume(id)).await?;
        let mut volume = volume.ok_or_else(unknown_volume)?;
        if volume.parent.is_some() && volume.flatten_next.is_none() {
            check_room(self.shard, id).await.map_err(|Shortfall { needed, free }| {
                let (needed, free) = (ByteSize::new(needed), ByteSize::new(free));
                Status::failed_precondition(format!(
                    "the flatten needs {needed:#} on each replica, but one has only {free:#} free: \
                     delete volumes or snapshots, or enlarge the disks"
                ))
            })?;
            volume = match self.run(command::encode_flatten_volume(id)).await? {
                Outcome::VolumeChanged(volume) => *volume,
                Outcome::Rejected(Rejection::UnknownVolume) => return Err(unknown_volume()),
                other => return Err(unexpected(&other)),
            };
            info!(volume = id.0, name = %volume.name, "began to flatten a volume");
        }
        Ok(v1::FlattenVolumeReply { flatten: self.shard.hosting.flattens.view(&volume) })
    }

    /// Describes the parent of `volume`, if it has one.
    pub(super) fn parent(&self, volume: VolumeId) -> Option<v1::VolumeParent> {
        // Read the volume first. A flatten that ends in between then counts as done.
        let info = self.reader().volume(volume)?;
        let parent = self.reader().parent_of(volume)?;
        let owner = self.reader().volume(parent.volume);
        Some(v1::VolumeParent {
            id: parent.id.0,
            volume: owner.map(|owner| owner.name.to_string()).unwrap_or_default(),
            snapshot: if parent.is_hidden { String::new() } else { parent.name.to_string() },
            flatten: self.shard.hosting.flattens.view(&info),
            ancestors: self.reader().ancestor_count(volume),
        })
    }

    pub(super) async fn largest_family(&self) -> Result<Option<v1::Family>, Status> {
        let family = self.read_blocking(|reader| reader.stored().largest_family()).await;
        let family = family.map_err(|error| Status::internal(error.to_string()))?;
        Ok(family.map(|(volume, bytes)| v1::Family { volume: volume.to_string(), bytes }))
    }

    /// Describes the shard's running flattens.
    pub(super) fn flattens(&self) -> Vec<v1::Flatten> {
        let (running, flattens) = (self.reader().flattening(), &self.shard.hosting.flattens);
        running.iter().take(FLATTENS_LISTED_MAX).filter_map(|it| flattens.view(it)).collect()
    }
}
