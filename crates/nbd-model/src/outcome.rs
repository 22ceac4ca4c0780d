//! The results of applying commands.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::cut::CutSnapshot;
use crate::fill::Fill;
use crate::ids::{ChunkIndex, Epoch, Owner, SessionId, VolumeId};
use crate::members::ReplicaInfo;
use crate::redirect::NameHolder;
use crate::schedule::Schedule;
use crate::snapshot::SnapshotInfo;
use crate::volume_limits::VolumeLimits;
use crate::writer::{Access, WriteRight, WriterId, WriterQueue};

/// Labels of a volume: names and values, see [`crate::labels`].
pub type Labels = BTreeMap<String, String>;

/// The replicated metadata of a volume. Clones share the strings and labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The id, which is never reused.
    pub id: VolumeId,
    /// The NBD export name, unique in the cluster.
    pub name: Arc<str>,
    /// The size in bytes, a multiple of 512.
    pub size: u64,
    /// Free text.
    pub description: Arc<str>,
    /// User-defined labels, by which listings can be filtered.
    pub labels: Arc<Labels>,
    /// The creation time by the requester's clock, in milliseconds since the Unix epoch; 0 if
    /// unknown.
    pub created_ms: u64,
    /// The time of the last change to the size, description, labels, schedule or limits.
    pub modified_ms: u64,
    /// XXH3-128 of the idempotency key of the create request, or 0 without a key.
    pub key: u128,
    /// The [`crate::NewVolume::fingerprint`] of the create request, or 0 without a key.
    pub fingerprint: u64,
    /// The last single writer.
    pub right: WriteRight,
    /// The writers that wait behind it.
    pub queue: WriterQueue,
    /// When the leader takes and deletes automatic snapshots.
    pub schedule: Schedule,
    /// How fast the clients may be. A rollback keeps the limits, and a clone begins without any.
    pub limits: VolumeLimits,
    /// The limits that an admin of the whole cluster has set. A project stays within them.
    pub ceilings: VolumeLimits,
    /// The id under which the chunks are stored. Equals `id` until the first rollback.
    pub branch: VolumeId,
    /// The snapshot from which the volume inherits the chunks that it has not changed.
    pub parent: Option<VolumeId>,
    /// Whether the branch began with a parent. Stays set after a flatten.
    pub has_inherited: bool,
    /// The chunk at which a running flatten continues.
    pub flatten_next: Option<ChunkIndex>,
    /// The last rollbacks that had a key, oldest first; see [`crate::limits::ROLLBACKS_KNOWN_MAX`].
    pub rollbacks: Vec<KnownRollback>,
    /// Whether this is a pending clone, which waits for its [`crate::Redirect`].
    pub needs_redirect: bool,
    /// The id under which redirects know the volume's name. Equals `id` until the first rename or
    /// undelete. A name that returns gets a new id, so no late step can remove its redirect.
    pub name_id: VolumeId,
    /// The name in another shard for which a rename or undelete waits, and the id of that name.
    pub wanted: Option<(Arc<str>, VolumeId)>,
    /// Unless 0, the volume was deleted at `modified_ms`, and is kept until this time. Its name is
    /// free, and only tells users which volume it was.
    pub kept_until_ms: u64,
    /// Set while the volume is a standby, or unfinished.
    pub fill: Option<Arc<Fill>>,
    /// The writer of the last fill that has ended. Its late commands have no effect.
    pub last_filler: Option<WriterId>,
}

/// A rollback that a volume remembers, so that a retry has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownRollback {
    /// XXH3-128 of the request's idempotency key.
    pub key: u128,
    /// The snapshot to which the volume went back.
    pub snapshot: VolumeId,
    /// The snapshot that the rollback took of the previous content.
    pub saved: Option<VolumeId>,
}

impl VolumeInfo {
    /// A volume without labels, timestamps or key.
    #[must_use]
    pub fn new(id: VolumeId, name: &str, size: u64, description: &str) -> Self {
        Self {
            id,
            name: name.into(),
            size,
            description: description.into(),
            labels: no_labels(),
            created_ms: 0,
            modified_ms: 0,
            key: 0,
            fingerprint: 0,
            right: WriteRight::NONE,
            queue: WriterQueue::default(),
            schedule: Schedule::NONE,
            limits: VolumeLimits::NONE,
            ceilings: VolumeLimits::NONE,
            branch: id,
            parent: None,
            has_inherited: false,
            flatten_next: None,
            rollbacks: Vec::new(),
            needs_redirect: false,
            name_id: id,
            wanted: None,
            kept_until_ms: 0,
            fill: None,
            last_filler: None,
        }
    }

    /// The entries of the holder and of the waiting writers. The holder's may be vacant.
    pub fn writers(&self) -> impl DoubleEndedIterator<Item = WriteRight> {
        self.queue.entries(self.right)
    }

    /// Keeps all single writers from resuming. The caller ends their sessions.
    pub fn forget_writers(&mut self) {
        (self.right, self.queue.is_migratable) = (WriteRight::NONE, false);
        self.queue.waiting.clear();
    }

    /// Whether the volume is only kept for an undelete.
    #[must_use]
    pub const fn is_deleted(&self) -> bool {
        self.kept_until_ms != 0
    }

    /// Whether a restore, import or copy has yet to complete the volume.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.fill.as_ref().is_some_and(|fill| !fill.is_standby())
    }

    /// The earlier rollback with this idempotency key.
    #[must_use]
    pub fn rollback_with(&self, key: Option<u128>) -> Option<KnownRollback> {
        self.rollbacks.iter().copied().find(|known| Some(known.key) == key)
    }
}

/// The empty map that all volumes without labels share.
fn no_labels() -> Arc<Labels> {
    static NONE: LazyLock<Arc<Labels>> = LazyLock::new(Arc::default);
    Arc::clone(&NONE)
}

/// Wraps labels for a [`VolumeInfo`]. All empty maps share one allocation.
pub fn shared_labels(labels: Labels) -> Arc<Labels> {
    if labels.is_empty() { no_labels() } else { Arc::new(labels) }
}

/// An open session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionInfo {
    /// The id that the front end chose.
    pub id: SessionId,
    /// The highest epoch so far.
    pub epoch: Epoch,
    /// The volume that the session uses.
    pub volume: VolumeId,
    /// The process that last opened or resumed the session.
    pub owner: Owner,
    /// What the session may do.
    pub access: Access,
}

/// The result of one command. It depends only on the log, so all replicas get the same result.
///
/// Large values are boxed, because each write moves an outcome through several queues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// A mutation, cordon, replacement or format level took effect. A repeated mutation took effect
    /// when its sequence number was first applied.
    Done,
    /// The volume was created.
    VolumeCreated(Box<VolumeInfo>),
    /// An earlier command with the same key created the volume, or rolled it back. Contains its
    /// current state.
    VolumeRepeated(Box<VolumeInfo>),
    /// A volume of that name already exists, and stays unchanged.
    VolumeExists(Box<VolumeInfo>),
    /// The volume was updated, resized or named, or its flatten has begun or advanced. Contains its
    /// new state.
    VolumeChanged(Box<VolumeInfo>),
    /// The volume's fill has begun, changed or ended, which can end sessions. Contains its new
    /// state.
    FillChanged(Box<VolumeInfo>),
    /// The volume was rolled back.
    VolumeRolledBack {
        /// The new state.
        volume: Box<VolumeInfo>,
        /// The number of sessions that the rollback closed.
        sessions_ended: u32,
    },
    /// The volume was deleted.
    VolumeDeleted {
        /// The number of sessions that the deletion closed.
        sessions_ended: u32,
    },
    /// The snapshots were taken. They are ordered by volume.
    SnapshotsCreated(Vec<SnapshotInfo>),
    /// An earlier command with the same key took the snapshots. Contains those that still exist.
    SnapshotsRepeated(Vec<SnapshotInfo>),
    /// One of the volumes already has this snapshot of that name. No snapshot was taken.
    SnapshotExists(Box<SnapshotInfo>),
    /// The named snapshots that exist after a [`crate::cut::CutOrder`], changed or not.
    CutSnapshots(Vec<CutSnapshot>),
    /// The snapshot's labels were changed. Contains its new state.
    SnapshotChanged(Box<SnapshotInfo>),
    /// The snapshot was deleted.
    SnapshotDeleted {
        /// The number of sessions that the deletion closed.
        sessions_ended: u32,
    },
    /// The session is open with the requested epoch.
    SessionOpened,
    /// The session is open, and has ended the session of the volume's last single writer. A
    /// take-over has this outcome once, even if no earlier writer had a session.
    SessionReplaced,
    /// The session was closed.
    SessionClosed,
    /// The number of closed sessions that belonged to earlier processes of a node.
    SessionsEnded(u32),
    /// The replica is registered under the returned id.
    ReplicaRegistered(Box<ReplicaInfo>),
    /// The holder of the name after a [`crate::RedirectStep`], whether the step changed it or not.
    NameHolder(NameHolder),
    /// The shard was split.
    ShardSplit,
    /// The counter's new value.
    Counter(i64),
    /// Nothing changed.
    Rejected(Rejection),
}

// A larger outcome adds calls of `memcpy` to each read and write.
const _: () = assert!(size_of::<Outcome>() <= 32);

/// Why a command had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[repr(u8)]
pub enum Rejection {
    /// No such session: never opened, or closed.
    #[error("unknown session")]
    UnknownSession = 1,
    /// The session has moved on to a higher epoch.
    #[error("the session was resumed elsewhere")]
    StaleEpoch = 2,
    /// No such volume or snapshot.
    #[error("unknown volume")]
    UnknownVolume = 3,
    /// The range does not end within the volume.
    #[error("range past the end of the volume")]
    PastEnd = 4,
    /// The limit on volumes, snapshots, labels, sessions, replicas or cordoned nodes is reached.
    #[error("too many volumes, labels, sessions, replicas or cordoned nodes")]
    LimitReached = 5,
    /// The command is invalid. The causes include:
    /// - a malformed command, or a size or name out of bounds,
    /// - a mutation of a volume other than the session's,
    /// - a sequence number older than the session's window,
    /// - a command that may take a snapshot, and shares its entry with other commands,
    /// - a replica id that was assigned before,
    /// - a replacement that names an unknown replica,
    /// - a format level that skips a level, or for which a member is not prepared,
    /// - a cluster map that does not follow the stored one,
    /// - a second cluster ID.
    #[error("malformed command")]
    BadCommand = 6,
    /// The idempotency key was already used with another name or other properties.
    #[error("the idempotency key was used for a different request")]
    KeyReused = 7,
    /// The volume or snapshot has sessions, or a single writer holds the right to write.
    #[error("the volume is attached")]
    Attached = 8,
    /// The resize would shrink the volume, and `force` is not set.
    #[error("the volume would shrink")]
    Shrinks = 9,
    /// The volume does not have the size that the resize expects.
    #[error("the volume does not have the expected size")]
    SizeMismatch = 10,
    /// A reader or a waiting writer has sent a mutation, or a writer wants to attach to a snapshot.
    #[error("the session is read-only")]
    ReadOnly = 11,
    /// A single writer cannot attach beside shared writers.
    #[error("the volume has shared writers")]
    SharedWriters = 12,
    /// The writer that wants to resume is not the volume's last writer.
    #[error("the writer has lost its right to write")]
    RightLost = 13,
    /// The command names a session that is not the last one to get the right.
    #[error("another session has got the right to write meanwhile")]
    RightChanged = 14,
    /// The volume is a standby.
    #[error("the volume is a standby: `nbdctl volume promote` makes it an ordinary volume")]
    Standby = 15,
    /// A restore, import or copy has yet to complete the volume.
    #[error(
        "a restore, import or copy has not finished the volume: wait for that command, or repeat it"
    )]
    Unfinished = 16,
    /// The volume cannot be deleted, because it has snapshots.
    #[error("the volume has snapshots")]
    HasSnapshots = 20,
    /// Clones need the snapshot, or a snapshot of the volume.
    #[error("clones need the snapshot: delete or flatten them first")]
    HasClones = 21,
    /// The new branch would exceed [`crate::limits::CHAIN_BRANCHES_MAX`].
    #[error("the source has too many ancestors: flatten its volume, and take a new snapshot")]
    ChainTooLong = 22,
    /// The step does not continue a running flatten.
    #[error("the flatten has advanced or ended meanwhile")]
    FlattenMoved = 23,
    /// The shard's format level does not have the command.
    #[error("snapshots and clones need format level 4: run `nbdctl cluster upgrade`")]
    LevelTooLow = 30,
    /// The name breaks the rule of [`crate::is_new_volume_name`].
    #[error("the name of a new volume must not contain '@', which starts the name of a snapshot")]
    ReservedName = 31,
    /// The name leads to a volume in another shard, or a volume waits for it.
    #[error("a clone in another shard has the name")]
    Redirected = 35,
    /// A split has given the name or the id to another shard. The shard's lineage says to which.
    #[error("a split has moved the volume or its name to another shard")]
    Moved = 40,
    /// The members or the range differ from the order, or they are about to change.
    #[error("the shard has a learner, a move or another split: wait until that has ended")]
    Busy = 41,
    /// A pending name or a running flatten prevents a split.
    #[error(
        "a volume of the shard is being cloned, renamed or flattened: wait until that has ended"
    )]
    Unsettled = 42,
    /// A split would leave one of the two shards without a volume.
    #[error(
        "a split needs two families, and a volume with its snapshots and clones is only one: \
         `nbdctl volume clone --copy` begins another"
    )]
    OneFamily = 43,
    /// The leader has refused a new volume because of its project's quota.
    #[error("the volume does not fit into the quota of its project")]
    OverQuota = 50,
    /// The leader could not learn what the project has in another shard.
    #[error("the quota of the project cannot be checked, because a shard does not answer")]
    QuotaUnchecked = 51,
}

impl Rejection {
    /// The rejection stored as `code`.
    #[must_use]
    pub const fn from_u8(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::UnknownSession,
            2 => Self::StaleEpoch,
            3 => Self::UnknownVolume,
            4 => Self::PastEnd,
            5 => Self::LimitReached,
            6 => Self::BadCommand,
            7 => Self::KeyReused,
            8 => Self::Attached,
            9 => Self::Shrinks,
            10 => Self::SizeMismatch,
            11 => Self::ReadOnly,
            12 => Self::SharedWriters,
            13 => Self::RightLost,
            14 => Self::RightChanged,
            15 => Self::Standby,
            16 => Self::Unfinished,
            20 => Self::HasSnapshots,
            21 => Self::HasClones,
            22 => Self::ChainTooLong,
            23 => Self::FlattenMoved,
            30 => Self::LevelTooLow,
            31 => Self::ReservedName,
            35 => Self::Redirected,
            40 => Self::Moved,
            41 => Self::Busy,
            42 => Self::Unsettled,
            43 => Self::OneFamily,
            50 => Self::OverQuota,
            51 => Self::QuotaUnchecked,
            _ => return None,
        })
    }
}
