//! What shows that a shard has lost writes, and the commands that protect its clients then.

use std::collections::BTreeSet;

use bytes::Bytes;
use nbd_model::{Owner, Timeline, encode_end_sessions, encode_fence};

use super::reader::ShardReader;

impl ShardReader {
    /// The latest terms of the applied log.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.shard.state.read().timeline.clone()
    }

    /// The commands that end all sessions, and keep all single writers from resuming. They must
    /// directly follow the last entry applied.
    #[must_use]
    pub fn end_all_clients(&self) -> Vec<Bytes> {
        let metadata = &self.shard.state.read().metadata;
        let nodes: BTreeSet<_> = metadata.sessions.iter().map(|(_, it)| it.owner.node).collect();
        let end = |node| encode_end_sessions(Owner { node, incarnation: u64::MAX });
        let resumable =
            metadata.volumes.iter().filter(|volume| volume.writers().any(|it| it.writer.is_some()));
        // Attached writers come first, in case the commands need several entries.
        let (held, released): (Vec<_>, Vec<_>) =
            resumable.partition(|volume| volume.writers().any(|it| it.is_held));
        let fences = held
            .into_iter()
            .chain(released)
            .map(|volume| encode_fence(volume.right.session, volume.id));
        nodes.into_iter().map(end).chain(fences).collect()
    }
}
