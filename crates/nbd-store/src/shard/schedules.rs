//! The schedules of volumes: the effect of their command, and the leader's query.

use nbd_model::{Outcome, Rejection, Schedule, VolumeId, VolumeInfo};

use super::reader::ShardReader;
use super::state::Metadata;

impl Metadata {
    pub(super) fn configure_volume(
        &mut self,
        id: VolumeId,
        schedule: Schedule,
        now_ms: u64,
    ) -> Outcome {
        let change = |volume: &mut VolumeInfo| {
            if volume.schedule != schedule {
                (volume.schedule, volume.modified_ms) = (schedule, now_ms);
            }
        };
        self.volumes
            .change(id, change)
            .map(Box::new)
            .map_or(Outcome::Rejected(Rejection::UnknownVolume), Outcome::VolumeChanged)
    }
}

impl ShardReader {
    /// At most `limit` volumes with a schedule and a higher id than `after`, oldest first, and
    /// whether there may be more. Volumes without a schedule take no time.
    #[must_use]
    pub fn schedules_after(
        &self,
        after: VolumeId,
        limit: usize,
    ) -> (Vec<(VolumeId, Schedule)>, bool) {
        let state = self.shard.state.read();
        let found: Vec<_> = state.metadata.volumes.schedules_after(after).take(limit).collect();
        let more = found.len() == limit;
        (found, more)
    }
}
