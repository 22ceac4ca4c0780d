//! Groups: snapshots of several volumes, in any shards, that show one instant.
//!
//! A *cut* is one attempt to take a group. Its snapshots are *pending* until they are confirmed.
//! The volume with the lowest id is the *first*, and the log of its shard decides the cut.
//!
//! This module has the records and messages. [`protocol`] has the order of the messages.

mod join;
pub mod protocol;

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use nbd_planted::{Fault, is_planted};

use crate::ids::{ShardId, VolumeId};
use crate::input::Input;
use crate::limits::SNAPSHOT_VOLUMES_MAX;
use crate::lineage::ShardOrigin;
use crate::outcome::{Labels, Rejection};
use crate::snapshot::SnapshotInfo;

/// The longest time for which a leader holds the mutations of a volume.
pub const HOLD_MAX: Duration = Duration::from_secs(2);

/// The longest hold of each attempt. A hold usually ends much earlier, with the check.
pub const HOLDS: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(1), HOLD_MAX];

/// How long a leader leaves a pending snapshot to its cut, before it calls [`protocol::settle`].
pub const PENDING_MAX: Duration = Duration::from_secs(10);

/// The random ID of a cut, shown as 16 hex digits. A group has the ID of the cut that succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CutId(pub NonZeroU64);

/// The text is no [`CutId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the ID of a snapshot group has 16 hex digits, and is not zero")]
pub struct InvalidCutId;

/// What each snapshot of a cut knows about the whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Cut {
    /// The ID of the cut, and of the group.
    pub id: CutId,
    /// The number of volumes in all shards, from 1 to 64.
    pub size: u8,
    /// The volume whose snapshot decides the cut.
    pub first: VolumeId,
    /// The last known shard of `first`. After a split, that shard sends the caller on.
    pub first_shard: ShardId,
}

/// How far one snapshot of a cut has come. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum CutState {
    /// Pending. The volume still equals the snapshot.
    Taken = 1,
    /// Pending. The volume has changed before the check, so the snapshot can only be discarded.
    Changed = 2,
    /// Pending. The volume did not change between the take and the check.
    Checked = 3,
    /// Visible, like any other snapshot.
    Confirmed = 4,
}

/// The part of a snapshot's record that makes it a member of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct GroupMember {
    /// The cut that took the snapshot.
    pub cut: Cut,
    /// The state of this snapshot.
    pub state: CutState,
}

/// What a shard reports about a snapshot of a cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CutSnapshot {
    /// The id of the snapshot.
    pub id: VolumeId,
    /// The volume of which the snapshot was taken.
    pub volume: VolumeId,
    /// The cut that took the snapshot.
    pub cut: Cut,
    /// The state of this snapshot.
    pub state: CutState,
    /// See [`TakeCut::fingerprint`].
    pub fingerprint: u64,
}

/// The command that takes the pending snapshots of one shard, or none of them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TakeCut {
    /// The whole cut.
    pub cut: Cut,
    /// The volumes in this shard.
    pub volumes: Vec<VolumeId>,
    /// The name of each snapshot.
    pub name: String,
    /// The labels of each snapshot.
    pub labels: Labels,
    /// XXH3-128 of the request's idempotency key, or 0 without a key.
    pub key: u128,
    /// A hash of the key, the name, the labels and the volumes in all shards, or 0 without a key.
    pub fingerprint: u64,
    /// The creation time, in milliseconds since the Unix epoch; 0 if unknown.
    pub now_ms: u64,
}

/// What a [`CutOrder`] does. Each step can be repeated, and none changes a confirmed snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CutStep {
    /// Marks all the snapshots as checked. Marks none if one is gone or its volume has changed.
    Check,
    /// Makes the checked snapshots visible.
    Confirm,
    /// Deletes the pending snapshots.
    Discard,
    /// Deletes the pending snapshots that are not checked.
    DiscardUnchecked,
}

/// The command that takes a step with pending snapshots of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CutOrder {
    /// What to do.
    pub step: CutStep,
    /// The cut that took the snapshots.
    pub cut: CutId,
    /// 1 to 64 pairs of a volume and the id of its snapshot. The volumes ascend.
    pub snapshots: Vec<(VolumeId, VolumeId)>,
}

/// A message to the leader of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Call {
    /// A current read: could this command succeed? The reply lists the snapshots in its way that
    /// are pending, or that the same request took. If there are none, the leader also checks its
    /// space and waits for checkpoints.
    Ask(TakeCut),
    /// Holds new mutations of the volumes for at most this time, and commits the command. The reply
    /// lists the pending snapshots. Any other reply ends the hold.
    Take(TakeCut, Duration),
    /// Proposes the command, and then ends the cut's hold on its volumes at once. The reply lists
    /// the named snapshots that exist after the command.
    Step(CutOrder),
    /// A current read. The reply lists the snapshots that these volumes have from the cut.
    LookUp(CutId, Vec<VolumeId>),
}

/// A leader's answer to a [`Call`]. Only [`Self::Snapshots`] can follow a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Each call says which snapshots it lists.
    Snapshots(Vec<CutSnapshot>),
    /// A split has given these volumes to other shards. Never empty.
    Moved(Vec<(VolumeId, ShardOrigin)>),
    /// This volume has a snapshot of that name.
    NameTaken(VolumeId),
    /// The shard refuses the call. Names the volume that is the cause, or else any of the call.
    Refused(VolumeId, Rejection),
}

impl CutId {
    /// Returns `None` for 0.
    #[must_use]
    pub fn new(id: u64) -> Option<Self> {
        NonZeroU64::new(id).map(Self)
    }

    /// The ID as a number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for CutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for CutId {
    type Err = InvalidCutId;

    fn from_str(text: &str) -> Result<Self, InvalidCutId> {
        let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u64::from_str_radix(text, 16).ok().filter(|_| is_hex);
        id.and_then(Self::new).ok_or(InvalidCutId)
    }
}

impl Cut {
    /// The encoding: `| id u64 | size u8 | first u64 | first shard u32 |`.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let (id, first) = (self.id.get().to_le_bytes(), self.first.0.to_le_bytes());
        [&id[..], &[self.size], &first, &self.first_shard.0.to_le_bytes()].concat()
    }

    /// Reads what [`Self::to_bytes`] has written. Returns `None` if it is malformed.
    pub fn decode(rest: &mut Input<'_>) -> Option<Self> {
        let id = CutId::new(rest.u64()?)?;
        let size = rest.u8().filter(|it| (1..=SNAPSHOT_VOLUMES_MAX).contains(&usize::from(*it)))?;
        Some(Self { id, size, first: VolumeId(rest.u64()?), first_shard: ShardId(rest.u32()?) })
    }
}

impl CutState {
    /// The state with this number.
    #[must_use]
    pub fn from_u8(code: u8) -> Option<Self> {
        let all = [Self::Taken, Self::Changed, Self::Checked, Self::Confirmed];
        all.into_iter().find(|state| *state as u8 == code)
    }
}

impl CutSnapshot {
    /// Returns `None` unless a cut took the snapshot.
    #[must_use]
    pub fn of(info: &SnapshotInfo) -> Option<Self> {
        let GroupMember { cut, state } = info.group?;
        Some(Self { id: info.id, volume: info.volume, cut, state, fingerprint: info.fingerprint })
    }
}

impl CutOrder {
    /// Returns the named snapshots that exist, each with its next state. `None` deletes a snapshot.
    /// `find` returns the snapshot that a volume has from this cut.
    pub fn effect(
        &self,
        find: impl Fn(VolumeId) -> Option<CutSnapshot>,
    ) -> Vec<(CutSnapshot, Option<CutState>)> {
        use CutState::{Changed, Checked, Confirmed, Taken};
        // A take that arrives again after a discard makes another snapshot, with later content.
        let named = |&(volume, id): &(VolumeId, VolumeId)| {
            find(volume).filter(|it| it.id == id || is_planted(Fault::LateTakeCounts))
        };
        let found: Vec<_> = self.snapshots.iter().filter_map(named).collect();
        let passes = found.len() == self.snapshots.len()
            && (found.iter().all(|it| it.state != Changed) || is_planted(Fault::HoldTrusted));
        let next = |state| match (self.step, state) {
            (CutStep::Check, Taken | Changed) if passes => Some(Checked),
            (CutStep::Confirm, Checked) => Some(Confirmed),
            (CutStep::Discard, Taken | Changed | Checked)
            | (CutStep::DiscardUnchecked, Taken | Changed) => None,
            _ => Some(state),
        };
        found.into_iter().map(|it| (it, next(it.state))).collect()
    }
}

impl Call {
    /// The volumes that the call is about.
    #[must_use]
    pub fn volumes(&self) -> Vec<VolumeId> {
        match self {
            Self::Ask(take) | Self::Take(take, _) => take.volumes.clone(),
            Self::Step(order) => order.snapshots.iter().map(|(volume, _)| *volume).collect(),
            Self::LookUp(_, volumes) => volumes.clone(),
        }
    }

    /// The part of the call that is about `volumes`.
    fn only(&self, volumes: &[VolumeId]) -> Self {
        let mut part = self.clone();
        match &mut part {
            Self::Ask(take) | Self::Take(take, _) => take.volumes = volumes.to_vec(),
            Self::Step(order) => order.snapshots.retain(|(volume, _)| volumes.contains(volume)),
            Self::LookUp(_, all) => *all = volumes.to_vec(),
        }
        part
    }
}
