//! Queries about what a session has attached: a volume on one of its branches, or a snapshot.

use nbd_model::{SessionId, SnapshotName, VolumeId};

use super::reader::ShardReader;

impl ShardReader {
    /// The branch that `session` reads, if the session is open. The entry that gives a volume
    /// another branch also ends its sessions.
    #[must_use]
    pub fn session_branch(&self, session: SessionId) -> Option<VolumeId> {
        let state = self.shard.state.read();
        let (target, _) = state.target(state.metadata.sessions.get(session)?.volume)?;
        Some(target.branch)
    }

    /// Whether the volume or snapshot `id` exists, and reads from `branch`.
    #[must_use]
    pub fn is_on_branch(&self, id: VolumeId, branch: VolumeId) -> bool {
        self.shard.state.read().target(id).is_some_and(|(target, _)| target.branch == branch)
    }

    /// The name under which clients attach the volume or snapshot `id`.
    #[must_use]
    pub fn export_name(&self, id: VolumeId) -> Option<String> {
        let state = self.shard.state.read();
        let volumes = &state.metadata.volumes;
        let Some(snapshot) = state.metadata.snapshots.get(id) else {
            return Some(volumes.get(id)?.name.to_string());
        };
        let volume = &volumes.get(snapshot.volume)?.name;
        Some(SnapshotName { volume, snapshot: &snapshot.name }.to_string())
    }
}
