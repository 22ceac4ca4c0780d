//! The limits of volumes: the effect of their command, and the leader's query.

use nbd_model::{
    LimitSetter, LimitsChange, Outcome, Rejection, VolumeId, VolumeInfo, VolumeLimits,
};

use super::reader::ShardReader;
use super::state::Metadata;

impl Metadata {
    pub(super) fn limit_volume(
        &mut self,
        id: VolumeId,
        change: LimitsChange,
        setter: Option<LimitSetter>,
        now_ms: u64,
    ) -> Outcome {
        let change = |volume: &mut VolumeInfo| {
            match setter {
                Some(LimitSetter::Cluster) => volume.ceilings = change.applied_to(volume.ceilings),
                Some(LimitSetter::Project) if change.exceeds(volume.ceilings) => return,
                _ => {}
            }
            let limits = change.applied_to(volume.limits);
            if volume.limits != limits {
                (volume.limits, volume.modified_ms) = (limits, now_ms);
            }
        };
        self.volumes
            .change(id, change)
            .map(Box::new)
            .map_or(Outcome::Rejected(Rejection::UnknownVolume), Outcome::VolumeChanged)
    }
}

impl ShardReader {
    /// The volume towards which the clients of the volume or snapshot `id` count, and its limits.
    #[must_use]
    pub fn limits_of(&self, id: VolumeId) -> (VolumeId, VolumeLimits) {
        let metadata = &self.shard.state.read().metadata;
        let volume = metadata.snapshots.get(id).map_or(id, |snapshot| snapshot.volume);
        (volume, metadata.volumes.get(volume).map_or(VolumeLimits::NONE, |info| info.limits))
    }
}
