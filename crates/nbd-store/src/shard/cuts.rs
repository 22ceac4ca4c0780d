//! The pending snapshots of cuts: the effect of their commands, and the replies of a leader.
//!
//! **Invariant.** While a snapshot is [`CutState::Taken`], its volume has the same size and
//! content. The volume of a pending snapshot is never deleted.

use nbd_model::cut::{Call, CutId, CutOrder, CutSnapshot, CutState, GroupMember, Reply, TakeCut};
use nbd_model::outcome::shared_labels;
use nbd_model::{FormatLevel, LogIndex, Outcome, Rejection, SnapshotInfo, VolumeId, VolumeInfo};

use super::reader::ShardReader;
use super::state::{Metadata, ShardState};

impl ShardState {
    /// Takes a pending snapshot of each volume, or of none.
    pub(super) fn take_cut(
        &mut self,
        index: LogIndex,
        take: &TakeCut,
    ) -> Result<Outcome, Rejection> {
        self.check_owner(take.volumes.iter().copied())?;
        let volumes = self.metadata.volumes_to_cut(take).map_err(|(_, rejection)| rejection)?;
        let existing: Vec<_> = self.metadata.name_holders(take).cloned().collect();
        if existing.iter().filter(|it| it.group_id() == Some(take.cut.id)).count() == volumes.len()
        {
            return Ok(Outcome::SnapshotsRepeated(existing));
        }
        if let Some(other) = existing.into_iter().next() {
            return Ok(Outcome::SnapshotExists(Box::new(other)));
        }
        self.metadata.check_limits(&take.volumes, 0)?;
        let TakeCut { cut, key, fingerprint, now_ms, .. } = *take;
        let labels = shared_labels(take.labels.clone());
        let group = Some(GroupMember { cut, state: CutState::Taken });
        let create = |volume| {
            let plain = self.new_snapshot(volume, index, &take.name, now_ms);
            let labels = labels.clone();
            self.add_snapshot(SnapshotInfo { labels, key, fingerprint, group, ..plain })
        };
        Ok(Outcome::SnapshotsCreated(volumes.iter().map(create).collect()))
    }

    pub(super) fn cut_step(&mut self, order: &CutOrder) -> Result<Outcome, Rejection> {
        self.check_owner(order.snapshots.iter().map(|(volume, _)| *volume))?;
        let mut remaining = Vec::new();
        for (snapshot, next) in order.effect(|it| self.metadata.snapshots.of_cut(it, order.cut)) {
            match next {
                Some(state) => {
                    self.metadata.snapshots.set_cut_state(snapshot.id, state);
                    remaining.push(CutSnapshot { state, ..snapshot });
                }
                None => self.hide_snapshot(snapshot.id),
            }
        }
        Ok(Outcome::CutSnapshots(remaining))
    }

    /// Deletes the pending snapshots of a volume that is being deleted.
    pub(super) fn discard_pending(&mut self, volume: VolumeId) {
        for id in Vec::from_iter(self.metadata.snapshots.pending_of(volume)) {
            self.hide_snapshot(id);
        }
    }

    /// A shard knows nothing about the volumes of another, which must not count as "gone".
    fn check_owner(&self, mut volumes: impl Iterator<Item = VolumeId>) -> Result<(), Rejection> {
        let owns = |volume| self.metadata.members.lineage.owns_id(self.shard, volume);
        if volumes.all(owns) { Ok(()) } else { Err(Rejection::Moved) }
    }

    /// The reply to a call about `volumes`, unless this shard owns all of them.
    fn moved_reply(&self, volumes: &[VolumeId]) -> Option<Reply> {
        let lineage = &self.metadata.members.lineage;
        let foreign = *volumes.iter().find(|id| !lineage.owns_id(self.shard, **id))?;
        let moved: Vec<_> =
            volumes.iter().filter_map(|id| Some((*id, lineage.moved_id(*id)?))).collect();
        if moved.is_empty() {
            return Some(Reply::Refused(foreign, Rejection::UnknownVolume));
        }
        Some(Reply::Moved(moved))
    }
}

impl Metadata {
    /// Checks the key and the volumes of `take`. An error names the volume that is the cause.
    fn volumes_to_cut(&self, take: &TakeCut) -> Result<Vec<VolumeInfo>, (VolumeId, Rejection)> {
        let is_key_reused =
            self.snapshots.by_key(take.key).any(|it| it.fingerprint != take.fingerprint);
        let check = |id: VolumeId| match self.live_volume(id).filter(|it| !it.needs_redirect) {
            _ if self.members.level < FormatLevel::HEALING => Err(Rejection::LevelTooLow),
            _ if is_key_reused => Err(Rejection::KeyReused),
            None => Err(Rejection::UnknownVolume),
            // While a copy writes to a volume, the volume mixes two instants.
            Some(VolumeInfo { fill: Some(fill), .. }) => Err(fill.refusal()),
            Some(volume) => Ok(volume.clone()),
        };
        take.volumes.iter().map(|id| check(*id).map_err(|rejection| (*id, rejection))).collect()
    }

    fn name_holders(&self, take: &TakeCut) -> impl Iterator<Item = &SnapshotInfo> {
        take.volumes.iter().filter_map(move |id| self.snapshots.by_name(*id, &take.name))
    }

    fn ask_cut(&self, take: &TakeCut) -> Reply {
        if let Err((volume, rejection)) = self.volumes_to_cut(take) {
            return Reply::Refused(volume, rejection);
        }
        let is_other =
            |it: &&SnapshotInfo| !it.is_pending() && (take.key == 0 || it.key != take.key);
        if let Some(other) = self.name_holders(take).find(is_other) {
            return Reply::NameTaken(other.volume);
        }
        let earlier: Vec<_> = self.name_holders(take).filter_map(CutSnapshot::of).collect();
        let fullest = take.volumes.iter().max_by_key(|id| self.snapshots.count_of(**id));
        match (self.check_limits(&take.volumes, 0), fullest) {
            (Err(rejection), Some(id)) if earlier.is_empty() => Reply::Refused(*id, rejection),
            _ => Reply::Snapshots(earlier),
        }
    }
}

impl ShardReader {
    /// The reply to [`Call::Ask`], as far as the replicated state decides it.
    #[must_use]
    pub fn ask_cut(&self, take: &TakeCut) -> Reply {
        let state = self.shard.state.read();
        state.moved_reply(&take.volumes).unwrap_or_else(|| state.metadata.ask_cut(take))
    }

    /// The reply to [`Call::LookUp`]. The caller must ensure that this replica is current.
    #[must_use]
    pub fn look_up_cut(&self, cut: CutId, volumes: &[VolumeId]) -> Reply {
        let state = self.shard.state.read();
        let found = volumes.iter().filter_map(|id| state.metadata.snapshots.of_cut(*id, cut));
        state.moved_reply(volumes).unwrap_or_else(|| Reply::Snapshots(found.collect()))
    }

    /// The reply to a [`Call::Take`] or [`Call::Step`] whose command had this outcome here.
    #[must_use]
    pub fn cut_reply(&self, call: &Call, outcome: Outcome) -> Reply {
        let rejection = match outcome {
            Outcome::SnapshotsCreated(taken) | Outcome::SnapshotsRepeated(taken) => {
                return Reply::Snapshots(taken.iter().filter_map(CutSnapshot::of).collect());
            }
            Outcome::CutSnapshots(remaining) => return Reply::Snapshots(remaining),
            Outcome::SnapshotExists(other) => return Reply::NameTaken(other.volume),
            Outcome::Rejected(rejection) => rejection,
            _ => Rejection::BadCommand,
        };
        let volumes = call.volumes();
        let refused = Reply::Refused(volumes.first().copied().unwrap_or(VolumeId(0)), rejection);
        self.shard.state.read().moved_reply(&volumes).unwrap_or(refused)
    }

    /// The pending snapshots, ordered by volume. Other snapshots take no time.
    #[must_use]
    pub fn pending_snapshots(&self) -> Vec<CutSnapshot> {
        self.shard.state.read().metadata.snapshots.pending().collect()
    }

    /// The name and the other details of a pending snapshot, which all other queries hide.
    #[must_use]
    pub fn pending_info(&self, pending: &CutSnapshot) -> Option<SnapshotInfo> {
        self.shard.state.read().metadata.snapshots.info(pending.id).cloned()
    }
}
