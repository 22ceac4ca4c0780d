//! Read leases, and the commands that must wait for their end.

use std::time::Duration;

use crate::{Command, EntryId, Epoch, Owner, SessionId, VolumeId};

/// A leader's promise that a session stays open, and that only its own mutations change its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadLease {
    /// Counts from before the request was sent. Zero in the read mode `quorum`, where the promise
    /// covers only a read that began before the request.
    pub time: Duration,
    /// A follower must have applied this entry. It covers all changes that others have made.
    pub changed: EntryId,
}

/// The sessions that a command may end, or whose data it may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Affected {
    /// One session.
    Session(SessionId),
    /// The sessions of the earlier processes of a front end.
    Predecessors(Owner),
    /// The sessions on one volume, or on one snapshot.
    Export(VolumeId),
    /// The sessions on a volume and on all its snapshots.
    WithSnapshots(VolumeId),
    /// All sessions of the shard.
    All,
}

impl Command<'_> {
    /// The single writers and readers of snapshots whose read leases this command could break.
    #[must_use]
    pub fn affected(&self) -> Option<Affected> {
        Some(match self {
            Self::CloseSession { session, .. } => Affected::Session(*session),
            Self::EndSessions { owner } => Affected::Predecessors(*owner),
            // A later epoch only resumes a session.
            Self::OpenSession { epoch, volume, .. } if *epoch == Epoch::FIRST => {
                Affected::Export(*volume)
            }
            Self::OpenWriter(claim) => Affected::Export(claim.volume),
            Self::QueueWriter { claim, .. } => Affected::Export(claim.volume),
            Self::TakeOver { volume, .. } | Self::DropWriter { volume, .. } => {
                Affected::Export(*volume)
            }
            // A follower that has missed a growth refuses the reads past its end.
            Self::ResizeVolume(resize) if resize.force => Affected::Export(resize.volume),
            Self::BeginFill(begin) => Affected::Export(begin.volume),
            Self::DeleteSnapshot { snapshot, .. } => Affected::Export(*snapshot),
            Self::DeleteVolume { volume, .. } | Self::Redirect { volume, .. } => {
                Affected::WithSnapshots(*volume)
            }
            Self::GuardedDelete(delete) => Affected::WithSnapshots(delete.volume.id),
            Self::RollbackVolume(rollback) => Affected::WithSnapshots(rollback.volume),
            Self::EndFill(end) => Affected::WithSnapshots(end.volume),
            Self::SplitShard(_) => Affected::All,
            Self::Mutation(_)
            | Self::OpenSession { .. }
            | Self::OpenReader { .. }
            | Self::HoldRight { .. }
            | Self::CreateVolume { .. }
            | Self::CreateFilledVolume { .. }
            | Self::UpdateVolume { .. }
            | Self::ResizeVolume(_)
            | Self::NameVolume(_)
            | Self::LimitVolume { .. }
            | Self::ConfigureVolume { .. }
            | Self::UpdateSnapshot { .. }
            | Self::CreateSnapshot { .. }
            | Self::TakeCut(_)
            | Self::CutStep(_)
            | Self::CloneVolume { .. }
            | Self::FlattenVolume { .. }
            | Self::CopyInherited(_)
            | Self::AddCounter { .. }
            | Self::RegisterReplica { .. }
            | Self::BeginMove(_)
            | Self::FinishSplit { .. }
            | Self::CordonNode { .. }
            | Self::SetReplacement { .. }
            | Self::SetFormatLevel { .. }
            | Self::SetClusterId { .. }
            | Self::SetMap { .. }
            | Self::BarNode { .. } => return None,
        })
    }
}
