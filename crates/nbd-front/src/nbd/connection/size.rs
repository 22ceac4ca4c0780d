//! Handles volumes that have grown since their client attached.
//!
//! A connection knows the volume's size from the handshake. A request beyond that size waits until
//! the leader reports the current size. Other requests need no lookup: if the volume has shrunk,
//! the leader refuses requests beyond the new end.

use super::{Connection, ConnectionError, Stage};
use crate::local::BoxFuture;
use crate::route::GroupStopped;

/// A lookup of the volume's size. Yields `None` if the volume no longer exists.
pub(super) type SizeLookup = BoxFuture<'static, Result<Option<u64>, GroupStopped>>;

impl Connection {
    /// Asks the leader for the volume's size. Waits indefinitely for a leader.
    pub(super) fn look_up_size(&self) -> SizeLookup {
        let (shard, volume) = (self.client.shard().clone(), self.client.volume());
        let name = self.negotiated.export.name.clone();
        Box::pin(async move {
            let found = shard.describe(name.as_str()).await?;
            // Another volume may have the name by now.
            Ok(found.filter(|found| found.id == volume).map(|found| found.size))
        })
    }

    /// Continues the request that waited for the size.
    pub(super) async fn resume_with_size(
        &mut self,
        size: Option<u64>,
    ) -> Result<(), ConnectionError> {
        self.stage = Stage::Header;
        if let Some(size) = size {
            self.decoder.set_size(size);
        }
        self.decode_with_known_size().await.map(|_| ())
    }
}
