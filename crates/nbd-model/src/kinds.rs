//! The kinds of events and of the planner's obstacles.
//!
//! Messages and files have them as strings, because a later release can add kinds. Scripts compare
//! these strings, so no variant may be renamed.
#![allow(missing_docs, reason = "the manual explains each kind")]

use strum::{EnumString, IntoStaticStr, VariantNames};

/// What an event reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum EventKind {
    AdditionStarted,
    BackupDamaged,
    BackupDone,
    BackupFailed,
    BackupFinished,
    CaRotation,
    CertificateRevoked,
    ClientJoined,
    ClusterChanged,
    ClusterUpgraded,
    DataRepaired,
    FillEnded,
    FillStarted,
    FlattenStarted,
    InvitationCreated,
    InvitationRemoved,
    JobAdded,
    JobChanged,
    JobRemoved,
    JobRequested,
    LeaderChanged,
    LeaderMissing,
    MachineJoined,
    NodeChanged,
    NodeCordoned,
    NodeDown,
    NodeLeaving,
    NodeRemoved,
    NodeStarted,
    NodeStopped,
    NodeUncordoned,
    NodeUp,
    NotificationsPaused,
    NotificationsResumed,
    OperationCancelled,
    PlannerActed,
    QuotaChanged,
    ReceiverAdded,
    ReceiverRemoved,
    RemovalOrdered,
    ReplacementStarted,
    ReplicaAdded,
    ReplicaRemoved,
    RepositoryAdded,
    RepositoryChanged,
    RepositoryRemoved,
    RestartOrdered,
    RestoreCancelled,
    RestoreFailed,
    RestoreFinished,
    RestoreStarted,
    ResyncEnded,
    ResyncStarted,
    ScheduleFailed,
    SessionEnded,
    ShardGivenUp,
    ShardSplit,
    SnapshotChanged,
    SnapshotCreated,
    SnapshotDeleted,
    SnapshotGroupCreated,
    SnapshotGroupDeleted,
    SplitOrdered,
    TokenCreated,
    TokenRemoved,
    TransferStarted,
    VolumeChanged,
    VolumeCreated,
    VolumeDeleted,
    VolumeFenced,
    VolumeFlattened,
    VolumeNameLost,
    VolumePurged,
    VolumeRenamed,
    VolumeResized,
    VolumeRolledBack,
    VolumeTakenOver,
    VolumeUndeleted,
    WarningBegan,
    WarningEnded,
}

impl EventKind {
    /// The strings of all kinds.
    pub const NAMES: &[&str] = Self::VARIANTS;
}

/// What keeps the planner from an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ObstacleKind {
    Starting,
    ManySilent,
    NoMajority,
    NewShard,
    Stalled,
    OrdersFail,
    NoZone,
    TargetUnavailable,
    ReplicaLimit,
    NoSpace,
    TargetRests,
    KeptReplica,
    OldReplica,
    Busy,
    Degraded,
    MayReturn,
    Disputed,
}
