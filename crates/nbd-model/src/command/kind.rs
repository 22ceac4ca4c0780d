//! The kinds of commands, with their numbers and flags.

use super::{FLAG_FORCE, FLAG_NO_HOLE, FLAG_WITH_SNAPSHOTS};
#[cfg(doc)]
use crate::level::FormatLevel;

/// What a command does. The numbers are stored in logs and never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum CommandKind {
    /// Replaces the bytes of a range.
    Write = 1,
    /// Turns the whole blocks of a range into holes. Partly covered blocks stay unchanged.
    Trim = 2,
    /// Makes a range read as zero.
    WriteZeroes = 3,
    /// Opens a session on a volume, or resumes it with a higher epoch.
    OpenSession = 4,
    /// Ends a session.
    CloseSession = 5,
    /// The older form of [`Self::NewVolume`], from releases without labels.
    CreateVolume = 6,
    /// Adds to the shard's counter.
    AddCounter = 7,
    /// Closes the sessions that earlier processes of a node left open.
    EndSessions = 8,
    /// Registers a replica, so that it can become a member.
    RegisterReplica = 9,
    /// Changes a volume's description and labels.
    UpdateVolume = 10,
    /// Changes a volume's size.
    ResizeVolume = 11,
    /// Deletes a volume.
    DeleteVolume = 12,
    /// Cordons or uncordons a node.
    CordonNode = 13,
    /// Records or cancels the planned replacement of a member.
    SetReplacement = 14,
    /// Creates a volume with labels, an idempotency key and a timestamp, or returns the existing
    /// one.
    ///
    /// This is a separate kind, not a longer body of [`Self::CreateVolume`]. An older replica must
    /// refuse the entry instead of applying it differently from the others.
    NewVolume = 15,
    /// Raises the shard's format level.
    SetFormatLevel = 16,
    /// Stores the cluster ID. Needs format level 2.
    SetClusterId = 17,
    /// Keeps a removed node from joining by itself, or admits it again. Needs format level 2.
    BarNode = 18,
    /// Opens a read-only session. Needs format level 3.
    OpenReader = 19,
    /// Opens a session as the only writer of its volume. Needs format level 3.
    OpenWriter = 20,
    /// Lets other writers replace a single writer, or refuses them again. Needs format level 3.
    HoldRight = 21,
    /// Changes the labels of a snapshot. Needs [`FormatLevel::SNAPSHOTS`].
    UpdateSnapshot = 22,
    /// Sets the schedule of a volume. Needs [`FormatLevel::SNAPSHOTS`].
    ConfigureVolume = 23,
    /// Takes snapshots of volumes. Needs [`FormatLevel::SNAPSHOTS`].
    CreateSnapshot = 24,
    /// Deletes a snapshot. Needs [`FormatLevel::SNAPSHOTS`].
    DeleteSnapshot = 25,
    /// Creates a volume with the content of a snapshot. Needs [`FormatLevel::SNAPSHOTS`].
    CloneVolume = 26,
    /// Gives a volume the content of one of its snapshots. Needs [`FormatLevel::SNAPSHOTS`].
    RollbackVolume = 27,
    /// Takes one step of a flatten. Needs [`FormatLevel::SNAPSHOTS`].
    CopyInherited = 28,
    /// Begins a flatten. Needs [`FormatLevel::SNAPSHOTS`].
    FlattenVolume = 29,
    /// Leads a name to a clone in another shard. Needs [`FormatLevel::SNAPSHOTS`].
    SetRedirect = 30,
    /// Removes the redirect of a clone that is gone. Needs [`FormatLevel::SNAPSHOTS`].
    RemoveRedirect = 31,
    /// Makes a pending clone visible. Needs [`FormatLevel::SNAPSHOTS`].
    ConfirmClone = 32,
    /// Deletes a pending clone. Needs [`FormatLevel::SNAPSHOTS`].
    DiscardClone = 33,
    /// Sets the limits of a volume. Needs [`FormatLevel::GROWTH`].
    LimitVolume = 34,
    /// Replaces the cluster map. Needs [`FormatLevel::GROWTH`].
    SetMap = 35,
    /// Begins the move of a replica to another node. Needs [`FormatLevel::GROWTH`].
    BeginMove = 36,
    /// Gives a part of the shard to a new one. Needs [`FormatLevel::GROWTH`].
    SplitShard = 37,
    /// Records that the new shard of a split works. Needs [`FormatLevel::GROWTH`].
    FinishSplit = 38,
    /// Deletes a volume that still has its name, and may keep it. Needs [`FormatLevel::GROWTH`].
    GuardedDelete = 39,
    /// Renames or undeletes a volume. Needs [`FormatLevel::GROWTH`].
    NameVolume = 40,
    /// Gives a volume to the writer of a copy. Needs [`FormatLevel::HEALING`].
    BeginFill = 41,
    /// Creates a volume for the writer of a copy. Needs [`FormatLevel::HEALING`].
    NewFilledVolume = 42,
    /// Opens a filled volume to clients. Needs [`FormatLevel::HEALING`].
    EndFill = 43,
    /// Opens the session of a migratable or incoming writer. Needs [`FormatLevel::HEALING`].
    QueueWriter = 44,
    /// Makes a waiting writer the holder of its volume. Needs [`FormatLevel::HEALING`].
    TakeOver = 45,
    /// Ends one writer of a volume for good. Needs [`FormatLevel::HEALING`].
    DropWriter = 46,
    /// Takes the pending snapshots of a cut. Needs [`FormatLevel::HEALING`].
    TakeCut = 47,
    /// Checks that volumes still equal their pending snapshots. Needs [`FormatLevel::HEALING`].
    CheckCut = 48,
    /// Makes checked snapshots visible. Needs [`FormatLevel::HEALING`].
    ConfirmCut = 49,
    /// Deletes pending snapshots. Needs [`FormatLevel::HEALING`].
    DiscardCut = 50,
}

impl CommandKind {
    pub(super) const fn from_u8(kind: u8) -> Option<Self> {
        Some(match kind {
            1 => Self::Write,
            2 => Self::Trim,
            3 => Self::WriteZeroes,
            4 => Self::OpenSession,
            5 => Self::CloseSession,
            6 => Self::CreateVolume,
            7 => Self::AddCounter,
            8 => Self::EndSessions,
            9 => Self::RegisterReplica,
            10 => Self::UpdateVolume,
            11 => Self::ResizeVolume,
            12 => Self::DeleteVolume,
            13 => Self::CordonNode,
            14 => Self::SetReplacement,
            15 => Self::NewVolume,
            16 => Self::SetFormatLevel,
            17 => Self::SetClusterId,
            18 => Self::BarNode,
            19 => Self::OpenReader,
            20 => Self::OpenWriter,
            21 => Self::HoldRight,
            22 => Self::UpdateSnapshot,
            23 => Self::ConfigureVolume,
            24 => Self::CreateSnapshot,
            25 => Self::DeleteSnapshot,
            26 => Self::CloneVolume,
            27 => Self::RollbackVolume,
            28 => Self::CopyInherited,
            29 => Self::FlattenVolume,
            30 => Self::SetRedirect,
            31 => Self::RemoveRedirect,
            32 => Self::ConfirmClone,
            33 => Self::DiscardClone,
            34 => Self::LimitVolume,
            35 => Self::SetMap,
            36 => Self::BeginMove,
            37 => Self::SplitShard,
            38 => Self::FinishSplit,
            39 => Self::GuardedDelete,
            40 => Self::NameVolume,
            41 => Self::BeginFill,
            42 => Self::NewFilledVolume,
            43 => Self::EndFill,
            44 => Self::QueueWriter,
            45 => Self::TakeOver,
            46 => Self::DropWriter,
            47 => Self::TakeCut,
            48 => Self::CheckCut,
            49 => Self::ConfirmCut,
            50 => Self::DiscardCut,
            _ => return None,
        })
    }

    /// Whether a command of this kind is rejected if it shares its entry.
    #[must_use]
    pub const fn may_take_snapshot(self) -> bool {
        matches!(self, Self::CreateSnapshot | Self::CloneVolume | Self::RollbackVolume)
            || matches!(self, Self::BeginFill | Self::EndFill | Self::TakeCut)
    }

    /// The flags that are valid for this kind.
    pub(super) const fn flags(self) -> u8 {
        match self {
            Self::WriteZeroes => FLAG_NO_HOLE,
            Self::DeleteVolume | Self::GuardedDelete => FLAG_FORCE | FLAG_WITH_SNAPSHOTS,
            Self::ResizeVolume | Self::DeleteSnapshot | Self::RollbackVolume | Self::EndFill => {
                FLAG_FORCE
            }
            _ => 0,
        }
    }

    /// Whether a body follows the header. The payload of a write does not count as a body.
    pub(super) const fn has_body(self) -> bool {
        matches!(
            self,
            Self::CreateVolume
                | Self::NewVolume
                | Self::RegisterReplica
                | Self::BeginMove
                | Self::SplitShard
                | Self::UpdateVolume
                | Self::UpdateSnapshot
                | Self::ConfigureVolume
                | Self::LimitVolume
                | Self::CreateSnapshot
                | Self::CloneVolume
                | Self::RollbackVolume
                | Self::CopyInherited
                | Self::CordonNode
                | Self::SetFormatLevel
                | Self::SetClusterId
                | Self::BarNode
                | Self::SetMap
                | Self::SetRedirect
                | Self::RemoveRedirect
                | Self::ConfirmClone
                | Self::DiscardClone
                | Self::OpenWriter
                | Self::QueueWriter
                | Self::GuardedDelete
                | Self::NameVolume
                | Self::BeginFill
                | Self::NewFilledVolume
                | Self::EndFill
                | Self::TakeCut
                | Self::CheckCut
                | Self::ConfirmCut
                | Self::DiscardCut
        )
    }
}
