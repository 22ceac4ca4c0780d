//! Queries about what a session has attached: a volume on one of its branches, or a snapshot.

use nbd_model::{Access, EntryId, FormatLevel, LogIndex, SessionId, SnapshotName, VolumeId};
use nbd_planted::{Fault, is_planted};

use super::reader::ShardReader;

impl ShardReader {
    /// Whether the log has opened `session`, and has not ended it.
    #[must_use]
    pub fn is_open(&self, session: SessionId) -> bool {
        self.shard.state.read().metadata.sessions.get(session).is_some()
    }

    /// The branch that `session` reads, if the session is open. The entry that gives a volume
    /// another branch also ends its sessions.
    #[must_use]
    pub fn session_branch(&self, session: SessionId) -> Option<VolumeId> {
        let state = self.shard.state.read();
        let (target, _) = state.target(state.metadata.sessions.get(session)?.volume)?;
        Some(target.branch)
    }

    /// Whether no other session can change what `session` reads for as long as it is open. That
    /// holds for a single writer that does not wait, and for a reader of a snapshot.
    #[must_use]
    pub fn is_exclusive(&self, session: SessionId) -> bool {
        let metadata = &self.shard.state.read().metadata;
        metadata.sessions.get(session).is_some_and(|open| {
            let waits =
                metadata.volumes.get(open.volume).is_some_and(|it| it.queue.is_waiting(session))
                    && !is_planted(Fault::WaitingHasLease);
            (matches!(open.access, Access::Single(_)) && !waits)
                || metadata.snapshots.get(open.volume).is_some()
        })
    }

    /// Returns the last applied entry, if this replica may begin a read of `session` as a follower.
    /// The reader depends on the entry `needed`.
    #[must_use]
    pub fn begin_follower_read(
        &self,
        session: SessionId,
        volume: VolumeId,
        needed: EntryId,
    ) -> Option<LogIndex> {
        let state = self.shard.state.read();
        let metadata = &state.metadata;
        let is_current = metadata.applied >= needed.index || is_planted(Fault::FollowerBehind);
        let may_read = is_current
            && metadata.applied_term == needed.term
            && metadata.applied >= state.partly_flushed
            // Lower levels do not record how new the chunks of a resync are.
            && metadata.members.level >= FormatLevel::SNAPSHOTS
            && metadata.sessions.get(session).is_some_and(|open| open.volume == volume);
        may_read.then_some(metadata.applied)
    }

    /// Whether the data of a read counts, which [`Self::begin_follower_read`] began at `applied`.
    /// The session must still be open, and no resync may have stored chunks of later entries.
    #[must_use]
    pub fn confirm_follower_read(&self, session: SessionId, applied: LogIndex) -> bool {
        let state = self.shard.state.read();
        (state.sources.applied <= applied || is_planted(Fault::ResyncServes))
            && state.metadata.sessions.get(session).is_some()
    }

    /// Whether the volume or snapshot `id` exists, and reads from `branch`.
    #[must_use]
    pub fn is_on_branch(&self, id: VolumeId, branch: VolumeId) -> bool {
        self.shard.state.read().target(id).is_some_and(|(target, _)| target.branch == branch)
    }

    /// Whether no volume has `@` in its name, and none can get such a name. Only a voter knows: a
    /// joining replica has the shard's format level before it has the volumes.
    #[must_use]
    pub fn excludes_at_names(&self) -> bool {
        let state = self.shard.state.read();
        let members = &state.metadata.members;
        state.replica.is_some_and(|me| members.membership.is_voter(me))
            && members.level >= FormatLevel::SNAPSHOTS
            && !state.metadata.volumes.has_at_names()
&& !state.metadata.redirects.has_at_names()
// Such a name may have moved, and callers may not know yet.
&& members.lineage.running_split().is_none()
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
