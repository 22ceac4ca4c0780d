//! Commands with named fields, as the state machine applies them.

use std::sync::Arc;

use super::branch::{FlattenStep, Rollback, decode_rollback, decode_step};
use super::fill::{self, BeginFill, EndFill};
use super::level::decode_prepared;
use super::moves::MoveOrder;
use super::naming::{GuardedDelete, NameVolume};
use super::snapshot::{CreateSnapshotBody, UpdateSnapshotBody};
use super::writer::{WriterClaim, decode_claim};
use super::{CommandHeader, CommandKind, CreateVolumeBody, DecodedCommand, UpdateVolumeBody};
use super::{SplitOrder, redirect};
use crate::cluster_id::ClusterId;
use crate::cluster_map::ClusterMap;
use crate::cut::{CutOrder, TakeCut};
use crate::fill::Fill;
use crate::ids::{Epoch, NodeName, Owner, ReplicaId, SessionId, ShardId, VolumeId};
use crate::level::FormatLevel;
use crate::members::{ReplicaRegistration, decode_node, decode_registration};
use crate::range::ByteRange;
use crate::redirect::RedirectStep;
use crate::schedule::Schedule;
use crate::volume_limits::LimitsChange;

/// One operation on a shard. [`DecodedCommand::parse`] creates it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command<'a> {
    /// Changes the content of a volume.
    Mutation(Mutation<'a>),
    /// Opens a session, or resumes it with a higher epoch.
    OpenSession {
        /// The session to open or resume.
        session: SessionId,
        /// [`Epoch::FIRST`] opens the session. A higher epoch resumes it.
        epoch: Epoch,
        /// The volume that the session uses.
        volume: VolumeId,
        /// The process that holds the session from now on.
        owner: Owner,
    },
    /// Closes a session.
    CloseSession {
        /// The session to close.
        session: SessionId,
        /// The sender's epoch. An older epoch cannot close a resumed session.
        epoch: Epoch,
    },
    /// Closes the sessions that earlier processes of a node left open.
    EndSessions {
        /// The current process of the node.
        owner: Owner,
    },
    /// Creates a volume, or returns the existing volume of that name. Stands for both
    /// [`CommandKind::CreateVolume`] and [`CommandKind::NewVolume`].
    CreateVolume {
        /// The size in bytes.
        size: u64,
        /// The name and the other properties.
        body: CreateVolumeBody<'a>,
    },
    /// Like [`Self::CreateVolume`], but a new volume begins with a fill.
    CreateFilledVolume {
        /// The size in bytes.
        size: u64,
        /// The name and the other properties.
        body: CreateVolumeBody<'a>,
        /// The copy that fills the volume.
        fill: Arc<Fill>,
    },
    /// Gives a volume to the writer of a copy.
    BeginFill(BeginFill<'a>),
    /// Opens a filled volume to clients.
    EndFill(EndFill),
    /// Changes the description and labels of a volume.
    UpdateVolume {
        /// The volume to change.
        volume: VolumeId,
        /// The modification time, in milliseconds since the Unix epoch.
        now_ms: u64,
        /// The changes.
        body: UpdateVolumeBody<'a>,
    },
    /// Changes the size of a volume.
    ResizeVolume(VolumeResize),
    /// Deletes a volume.
    DeleteVolume {
        /// The volume to delete.
        volume: VolumeId,
        /// Whether to close the volume's sessions instead of rejecting the command.
        force: bool,
        /// Whether to delete the volume's snapshots too, instead of rejecting the command.
        with_snapshots: bool,
        /// Whether to hide snapshots that clones need, instead of rejecting the command.
        when_unused: bool,
    },
    /// Deletes a volume that still has its name, and may keep it for a while.
    GuardedDelete(GuardedDelete),
    /// Renames or undeletes a volume.
    NameVolume(NameVolume<'a>),
    /// Sets the schedule of a volume.
    ConfigureVolume {
        /// The volume to change.
        volume: VolumeId,
        /// The new schedule.
        schedule: Schedule,
        /// The modification time, in milliseconds since the Unix epoch.
        now_ms: u64,
    },
    /// Sets the limits of a volume.
    LimitVolume {
        /// The volume to change.
        volume: VolumeId,
        /// The new limits.
        change: LimitsChange,
        /// `None` below format level 7.
        setter: Option<crate::LimitSetter>,
        /// The modification time, in milliseconds since the Unix epoch.
        now_ms: u64,
    },
    /// Changes the labels of a snapshot.
    UpdateSnapshot {
        /// The snapshot to change.
        snapshot: VolumeId,
        /// The changes.
        body: UpdateSnapshotBody,
    },
    /// Takes a snapshot of each of some volumes.
    CreateSnapshot {
        /// The creation time, in milliseconds since the Unix epoch; 0 if unknown.
        now_ms: u64,
        /// The volumes, the name and the other properties.
        body: CreateSnapshotBody<'a>,
    },
    /// Takes the pending snapshots of a cut. The box keeps the command of each write small.
    TakeCut(Box<TakeCut>),
    /// Checks, confirms or discards pending snapshots.
    CutStep(CutOrder),
    /// Deletes a snapshot.
    DeleteSnapshot {
        /// The snapshot to delete.
        snapshot: VolumeId,
        /// Whether to close the snapshot's sessions instead of rejecting the command.
        force: bool,
        /// Whether to hide the snapshot if clones need it, instead of rejecting the command.
        when_unused: bool,
    },
    /// Creates a clone, or returns the existing volume of that name.
    CloneVolume {
        /// The snapshot or volume whose size and content the clone gets.
        source: VolumeId,
        /// Whether the name belongs to another shard.
        needs_redirect: bool,
        /// The name and the other properties.
        body: CreateVolumeBody<'a>,
    },
    /// Gives a volume the size and the content of one of its snapshots.
    RollbackVolume(Rollback<'a>),
    /// Begins a flatten.
    FlattenVolume {
        /// The volume that shall no longer need its parent.
        volume: VolumeId,
    },
    /// Takes one step of a flatten.
    CopyInherited(FlattenStep),
    /// Changes a redirect, or the pending clone that waits for one.
    Redirect {
        /// The change.
        step: RedirectStep,
        /// The name of the clone.
        name: &'a str,
        /// The id of the clone.
        volume: VolumeId,
    },
    /// Adds to the shard's counter.
    AddCounter {
        /// The number to add. The counter wraps on overflow.
        addend: i64,
    },
    /// Registers a replica, so that it can become a member.
    RegisterReplica {
        /// The id to assign, unless the replica's data directory already has one.
        id: ReplicaId,
        /// The node, data directory and addresses of the replica.
        registration: ReplicaRegistration,
    },
    /// Begins the move of a replica to another node.
    BeginMove(MoveOrder),
    /// Gives a part of the shard to a new one.
    SplitShard(SplitOrder),
    /// Records that the new shard of a split works.
    FinishSplit {
        /// The new shard.
        shard: ShardId,
    },
    /// Cordons or uncordons a node.
    CordonNode {
        /// The name of the node.
        node: NodeName,
        /// `false` removes the cordon.
        cordoned: bool,
    },
    /// Records or cancels the planned replacement of a member.
    SetReplacement {
        /// The member to replace.
        old: ReplicaId,
        /// The replacement. `None` cancels the plan.
        new: Option<ReplicaId>,
    },
    /// Raises the shard's format level by one.
    SetFormatLevel {
        /// The new level.
        level: FormatLevel,
        /// The replicas whose data directories earlier programs refuse.
        prepared: Vec<ReplicaId>,
    },
    /// Stores the cluster ID. The first ID stays.
    SetClusterId {
        /// The ID.
        id: ClusterId,
        /// Whether all other shards have stored the ID too.
        in_all_shards: bool,
    },
    /// Keeps a removed node from joining by itself.
    BarNode {
        /// The name of the node.
        node: NodeName,
        /// `false` admits the node again.
        barred: bool,
    },
    /// Replaces the cluster map.
    SetMap {
        /// The version that the stored map must have; 0 for none.
        expected: u64,
        /// The new map, with a higher version.
        map: Arc<ClusterMap>,
    },
    /// Opens a read-only session.
    OpenReader {
        /// The session to open.
        session: SessionId,
        /// The volume that the session reads.
        volume: VolumeId,
        /// The process that holds the session.
        owner: Owner,
    },
    /// Opens a session as the only writer of its volume.
    OpenWriter(WriterClaim),
    /// Opens the session of a writer that permits followers.
    QueueWriter {
        /// Has a writer ID, and does not resume.
        claim: WriterClaim,
        /// Whether the writer waits behind others instead of being refused.
        is_incoming: bool,
    },
    /// Makes a waiting writer the holder, and ends all writers before it.
    TakeOver {
        /// The open session of the waiting writer.
        session: SessionId,
        /// The volume of the session.
        volume: VolumeId,
    },
    /// Ends one writer for good. The others keep their places.
    DropWriter {
        /// The last session of the writer. Otherwise the command is rejected.
        session: SessionId,
        /// The volume of the session.
        volume: VolumeId,
    },
    /// Lets other writers replace a single writer, or refuses them again.
    HoldRight {
        /// The last session that got the right. Otherwise the command is rejected.
        session: SessionId,
        /// The volume of the session.
        volume: VolumeId,
        /// Whether other writers are refused.
        is_held: bool,
    },
}

/// A write, trim or write-zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mutation<'a> {
    /// The session that sent the mutation.
    pub session: SessionId,
    /// The epoch in which the mutation was sent.
    pub epoch: Epoch,
    /// The sequence number within the session. Each number takes effect once.
    pub seq: u64,
    /// The volume to change.
    pub volume: VolumeId,
    /// The bytes to change.
    pub range: ByteRange,
    /// The operation on `range`.
    pub kind: MutationKind<'a>,
}

/// The operation of a [`Mutation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MutationKind<'a> {
    /// Replaces the range with the payload.
    Write {
        /// The offset of the payload within the entry's data.
        payload_offset: usize,
        /// One little-endian CRC32C for each block that the range touches.
        checksums: &'a [u8],
    },
    /// Turns the whole blocks of the range into holes.
    Trim,
    /// Makes the range read as zero.
    WriteZeroes {
        /// Whether the range must stay allocated.
        no_hole: bool,
    },
}

/// The fields of [`Command::ResizeVolume`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeResize {
    /// The volume to resize.
    pub volume: VolumeId,
    /// If set, the volume must have this size, or have the new size already.
    pub expected_size: Option<u64>,
    /// The new size in bytes.
    pub size: u64,
    /// Whether the volume may shrink.
    pub force: bool,
    /// The modification time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl DecodedCommand {
    /// Interprets the header fields and the body. Does not allocate for a mutation.
    ///
    /// Returns `None` if the body or a replica id is invalid. Unlike an error of
    /// [`super::decode_all`], this does not affect later commands of the entry.
    ///
    /// # Panics
    /// May panic if `data` is not the entry in which [`super::decode_all`] found this command.
    #[must_use]
    #[inline]
    pub fn parse<'a>(&self, data: &'a [u8]) -> Option<Command<'a>> {
        let CommandHeader {
            kind, no_hole, force, session, epoch, seq, volume, offset, length, ..
        } = self.header;
        let body = &data[self.payload.clone()];
        let owner = || Owner { node: offset, incarnation: length };
        let mutation = |kind| {
            let range = ByteRange::with_len(offset, length)?;
            Some(Command::Mutation(Mutation { session, epoch, seq, volume, range, kind }))
        };
        Some(match kind {
            CommandKind::Write => mutation(MutationKind::Write {
                payload_offset: self.payload.start,
                checksums: &data[self.checksums.clone()],
            })?,
            CommandKind::Trim => mutation(MutationKind::Trim)?,
            CommandKind::WriteZeroes => mutation(MutationKind::WriteZeroes { no_hole })?,
            CommandKind::OpenSession => {
                Command::OpenSession { session, epoch, volume, owner: owner() }
            }
            CommandKind::CloseSession => Command::CloseSession { session, epoch },
            CommandKind::EndSessions => Command::EndSessions { owner: owner() },
            CommandKind::CreateVolume | CommandKind::NewVolume => {
                Command::CreateVolume { size: length, body: CreateVolumeBody::decode(body).ok()? }
            }
            CommandKind::NewFilledVolume => fill::decode_new(&self.header, body)?,
            CommandKind::BeginFill => Command::BeginFill(BeginFill::decode(&self.header, body)?),
            CommandKind::EndFill => Command::EndFill(EndFill::decode(&self.header, body)?),
            CommandKind::UpdateVolume => Command::UpdateVolume {
                volume,
                now_ms: offset,
                body: UpdateVolumeBody::decode(body).ok()?,
            },
            CommandKind::ResizeVolume => Command::ResizeVolume(VolumeResize {
                volume,
                expected_size: (seq != 0).then_some(seq),
                size: length,
                force,
                now_ms: offset,
            }),
            CommandKind::DeleteVolume => {
                let with_snapshots = self.header.with_snapshots;
                let when_unused = with_snapshots && length != 0;
                Command::DeleteVolume { volume, force, with_snapshots, when_unused }
            }
            CommandKind::GuardedDelete => {
                Command::GuardedDelete(GuardedDelete::decode(&self.header, body)?)
            }
            CommandKind::NameVolume => Command::NameVolume(NameVolume::decode(&self.header, body)?),
            CommandKind::ConfigureVolume => Command::ConfigureVolume {
                volume,
                schedule: Schedule::from_bytes(body)?,
                now_ms: offset,
            },
            CommandKind::LimitVolume => Command::LimitVolume {
                volume,
                change: super::volume_limits::decode_change(body)?,
                setter: super::volume_limits::decode_setter(length),
                now_ms: offset,
            },
            CommandKind::UpdateSnapshot => Command::UpdateSnapshot {
                snapshot: volume,
                body: UpdateSnapshotBody::decode(body)?,
            },
            CommandKind::CreateSnapshot => {
                let body = CreateSnapshotBody {
                    is_automatic: length != 0,
                    ..CreateSnapshotBody::decode(body)?
                };
                Command::CreateSnapshot { now_ms: offset, body }
            }
            CommandKind::TakeCut => Command::TakeCut(TakeCut::decode(&self.header, body)?.into()),
            CommandKind::CheckCut | CommandKind::ConfirmCut | CommandKind::DiscardCut => {
                Command::CutStep(CutOrder::decode(&self.header, body)?)
            }
            CommandKind::DeleteSnapshot => {
                Command::DeleteSnapshot { snapshot: volume, force, when_unused: length != 0 }
            }
            CommandKind::CloneVolume => Command::CloneVolume {
                source: volume,
                needs_redirect: length != 0,
                body: CreateVolumeBody::decode(body).ok()?,
            },
            CommandKind::RollbackVolume => {
                Command::RollbackVolume(decode_rollback(&self.header, body)?)
            }
            CommandKind::CopyInherited => Command::CopyInherited(decode_step(&self.header, body)?),
            CommandKind::FlattenVolume => Command::FlattenVolume { volume },
            CommandKind::AddCounter => Command::AddCounter { addend: length.cast_signed() },
            CommandKind::SetRedirect => redirect::decode(RedirectStep::Set, volume, body)?,
            CommandKind::RemoveRedirect => redirect::decode(RedirectStep::Remove, volume, body)?,
            CommandKind::ConfirmClone => redirect::decode(RedirectStep::Confirm, volume, body)?,
            CommandKind::DiscardClone => redirect::decode(RedirectStep::Discard, volume, body)?,
            CommandKind::RegisterReplica => Command::RegisterReplica {
                id: ReplicaId::new(length)?,
                registration: decode_registration(body)?,
            },
            CommandKind::BeginMove => Command::BeginMove(MoveOrder::decode(&self.header, body)?),
            CommandKind::SplitShard => Command::SplitShard(SplitOrder::decode(&self.header, body)?),
            CommandKind::FinishSplit => {
                Command::FinishSplit { shard: ShardId(length.try_into().ok()?) }
            }
            CommandKind::CordonNode => {
                Command::CordonNode { node: decode_node(body)?, cordoned: length != 0 }
            }
            CommandKind::SetReplacement => Command::SetReplacement {
                old: ReplicaId::new(offset)?,
                new: ReplicaId::new(length),
            },
            CommandKind::SetFormatLevel => Command::SetFormatLevel {
                level: FormatLevel::new(length.try_into().ok()?)?,
                prepared: decode_prepared(body)?,
            },
            CommandKind::SetClusterId => Command::SetClusterId {
                id: ClusterId::from_bytes(body)?,
                in_all_shards: length != 0,
            },
            CommandKind::BarNode => {
                Command::BarNode { node: decode_node(body)?, barred: length != 0 }
            }
            CommandKind::SetMap => {
                Command::SetMap { expected: length, map: ClusterMap::decode(body)?.into() }
            }
            CommandKind::OpenReader => Command::OpenReader { session, volume, owner: owner() },
            CommandKind::OpenWriter => Command::OpenWriter(decode_claim(&self.header, body)?),
            CommandKind::QueueWriter => {
                let claim = decode_claim(&self.header, body).filter(|it| it.writer.is_some())?;
                let is_incoming = self.header.seq != 0;
                Command::QueueWriter { claim: WriterClaim { resumes: false, ..claim }, is_incoming }
            }
            CommandKind::TakeOver => Command::TakeOver { session, volume },
            CommandKind::DropWriter => Command::DropWriter { session, volume },
            CommandKind::HoldRight => Command::HoldRight { session, volume, is_held: length != 0 },
        })
    }
}
