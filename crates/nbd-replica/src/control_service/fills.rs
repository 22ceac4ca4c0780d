//! Executes the calls about standbys and unfinished volumes at the shard's leader.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use nbd_front::unix_time_ms;
use nbd_model::command::{BeginFill, EndFill};
use nbd_model::limits::{FILL_SOURCE_BYTES_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::{Fill, FillKind, FormatLevel, Outcome, Rejection, VolumeId, WriterId};
use nbd_replica_core::group::clock;
use nbd_rpc::v1;
use tonic::Status;
use tracing::info;

use super::clones::chain_too_long;
use super::leader::{ControlLeader, count, encode_error, refused, run_error, unexpected};
use super::{check, wire};
use crate::limits::{FILL_IDLE_MAX, LATEST_LISTED_MAX};

/// The refusal of a call that a fill does not allow.
pub(super) fn not_whole(rejection: Rejection) -> Status {
    Status::failed_precondition(rejection.to_string())
}

pub(super) fn writer_id(text: &str) -> Result<WriterId, Status> {
    text.parse().map_err(|error| Status::invalid_argument(format!("writer: {error}")))
}

fn fill_from(fill: Option<&v1::Fill>) -> Result<Fill, Status> {
    let invalid = || Status::invalid_argument("fill has an unknown kind, or too long a source");
    let fill = fill.filter(|it| it.source.len() <= FILL_SOURCE_BYTES_MAX).ok_or_else(invalid)?;
    Ok(Fill {
        kind: fill.kind.try_into().ok().and_then(FillKind::from_u8).ok_or_else(invalid)?,
        writer: writer_id(&fill.writer)?,
        source: fill.source.clone(),
        snapshot: (fill.snapshot != 0).then_some((VolumeId(fill.snapshot), 0)),
    })
}

impl ControlLeader<'_> {
    async fn require_fills(&self) -> Result<(), Status> {
        self.require_level(FormatLevel::HEALING, "fills").await
    }

    pub(super) async fn create_filled(
        &self,
        request: v1::CreateFilledVolumeRequest,
    ) -> Result<v1::CreateVolumeReply, Status> {
        let fill = Fill { snapshot: None, ..fill_from(request.fill.as_ref())? };
        self.require_fills().await?;
        self.create(request.volume.unwrap_or_default(), Some(&fill)).await
    }

    pub(super) async fn begin_fill(
        &self,
        request: &v1::BeginFillRequest,
    ) -> Result<v1::FillReply, Status> {
        let present = |text: &&str| !text.is_empty();
        let begin = BeginFill {
            volume: check::volume(request.volume)?,
            branch: VolumeId(request.branch),
            fill: fill_from(request.fill.as_ref())?.into(),
            replaces: Some(&*request.replaces).filter(present).map(writer_id).transpose()?,
            keep_as: Some(&*request.keep_as).filter(present),
            now_ms: request.now_ms,
        };
        let (volume, command) = (begin.volume, begin.encode().map_err(encode_error)?);
        self.require_fills().await?;
        let is_ordinary = self.reader().volume(volume).is_some_and(|it| it.fill.is_none());
        if is_ordinary && begin.replaces.is_none() {
            self.check_not_held(volume).await?;
            self.close_lost(volume).await?;
            // A command that the log refuses must not cost a silent writer its right.
            if self.reader().sessions_of(volume) == 0 {
                self.shard.free_silent_right(volume).await.map_err(|error| run_error(&error))?;
            }
        }
        let snapshotted = begin.keep_as.map(|_| volume);
        let outcome = self.admit(command).await?.run_with_snapshots(snapshotted.as_slice()).await;
        self.fill_reply(volume, outcome.map_err(|error| run_error(&error))?)
    }

    pub(super) async fn end_fill(
        &self,
        request: &v1::EndFillRequest,
    ) -> Result<v1::FillReply, Status> {
        let v1::EndFillRequest { force, back_to, now_ms, .. } = *request;
        let (volume, writer) = (check::volume(request.volume)?, writer_id(&request.writer)?);
        let back_to = (back_to != 0).then_some(VolumeId(back_to));
        self.require_fills().await?;
        // Only the look-up by name knows whether the content of a snapshot can still be read.
        if let Some(listed) = back_to.and_then(|id| self.reader().volume_snapshot(id))
            && self.reader().snapshot_by_name(volume, &listed.name).is_none()
        {
            return self.fill_reply(volume, Outcome::Rejected(Rejection::UnknownVolume));
        }
        let command = EndFill { volume, writer, force, back_to, now_ms }.encode();
        let rolled_back = back_to.map(|_| volume);
        let outcome = self.admit(command).await?.run_with_snapshots(rolled_back.as_slice()).await;
        self.fill_reply(volume, outcome.map_err(|error| run_error(&error))?)
    }

    fn fill_reply(&self, id: VolumeId, outcome: Outcome) -> Result<v1::FillReply, Status> {
        let conflict = |kind, text: &str| Err(refused(kind, None, 0, text));
        match outcome {
            Outcome::FillChanged(volume) | Outcome::VolumeRepeated(volume) => {
                // A standby changes with each round.
                match volume.fill.as_deref() {
                    Some(fill) if fill.is_standby() => {}
                    Some(Fill { kind, source, .. }) => {
                        info!(volume = id.0, name = %volume.name, ?kind, source, "began a fill");
                    }
                    None => info!(volume = id.0, name = %volume.name, "ended a fill"),
                }
                Ok(v1::FillReply { volume: Some(wire::volume(&volume)) })
            }
            Outcome::SnapshotExists(existing) => {
                let text = format!("the volume already has a snapshot {:?}", existing.name);
                conflict(v1::Conflict::SnapshotExists, &text)
            }
            Outcome::Rejected(Rejection::UnknownVolume) => {
                Err(Status::not_found("the volume or its snapshot was deleted meanwhile"))
            }
            Outcome::Rejected(Rejection::Attached) => {
                let sessions = count(self.reader().sessions_of(id));
                Err(refused(v1::Conflict::Attached, None, sessions, "the volume is attached"))
            }
            Outcome::Rejected(Rejection::RightLost | Rejection::RightChanged) => {
                let text =
                    "the volume was rolled back, fenced or given to another writer meanwhile";
                conflict(v1::Conflict::Changed, text)
            }
            Outcome::Rejected(Rejection::LimitReached) => {
                let text = format!(
                    "cannot keep the present content: the volume has {SNAPSHOTS_PER_VOLUME_MAX} \
                     snapshots, or the shard its maximum. Delete one first"
                );
                conflict(v1::Conflict::LimitReached, &text)
            }
            Outcome::Rejected(Rejection::ChainTooLong) => Err(chain_too_long()),
            Outcome::Rejected(rejection @ Rejection::Standby) => Err(not_whole(rejection)),
            other => Err(unexpected(&other)),
        }
    }

    /// The unfinished volumes and the standbys without a complete round, unless they are written.
    pub(super) fn incomplete_volumes(&self) -> Vec<v1::IncompleteVolumes> {
        let (mut by_kind, mut volumes) = (BTreeMap::new(), self.reader().filled_volumes());
        if !volumes.is_empty() {
            let active = self.shard.attached.active(FILL_IDLE_MAX, clock::now(), unix_time_ms());
            volumes.retain(|volume| !active.contains(&volume.id));
        }
        for volume in volumes {
            if let Some(fill) = volume.fill.filter(|it| !it.is_standby() || it.snapshot.is_none()) {
                let (kind, name) = (fill.kind as i32, volume.name.to_string());
                let none = v1::IncompleteVolumes { kind, first: name.clone(), ..<_>::default() };
                let all = by_kind.entry(kind).or_insert(none);
                all.count += 1;
                all.latest.push(v1::IncompleteVolume { name, modified_ms: volume.modified_ms });
            }
        }
        for all in by_kind.values_mut() {
            all.latest.sort_by_key(|volume| Reverse(volume.modified_ms));
            all.latest.truncate(LATEST_LISTED_MAX);
        }
        by_kind.into_values().collect()
    }
}
