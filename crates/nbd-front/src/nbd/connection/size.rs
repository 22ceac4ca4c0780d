//! Handles volumes that have grown since their client attached.
//!
//! A connection knows the volume's size from the handshake. A request beyond that size waits until
//! the leader reports the current size. Other requests need no lookup: if the volume has shrunk,
//! the leader refuses requests beyond the new end.
//!
//! One lookup serves all requests that had arrived when it began. Lookups keep a minimum interval.

use tokio::time::{Instant, sleep_until};

use super::{Connection, ConnectionError, Stage};
use crate::limits::SIZE_LOOKUP_INTERVAL_MIN;
use crate::local::{BoxFuture, Subject};
use crate::route::GroupStopped;

/// A lookup of the volume's size. Yields `None` if the volume no longer exists.
pub(super) type SizeLookup = BoxFuture<'static, Result<Option<u64>, GroupStopped>>;

/// The last lookup of a connection.
#[derive(Debug, Default)]
pub(super) struct SizeLookups {
    /// The bytes that the connection had received when the lookup began.
    received: u64,
    /// The earliest start of the next lookup.
    next_at: Option<Instant>,
}

impl Connection {
    /// Whether the last lookup began after the client had sent the next request.
    pub(super) fn has_current_size(&self) -> bool {
        self.received.saturating_sub(self.input.len() as u64) < self.size_lookups.received
    }

    /// Asks the leader for the volume's size. Waits indefinitely for a leader.
    pub(super) fn look_up_size(&mut self) -> SizeLookup {
        let now = Instant::now();
        let delayed_until = self.size_lookups.next_at.filter(|next_at| *next_at > now);
        let next_at = Some(delayed_until.unwrap_or(now) + SIZE_LOOKUP_INTERVAL_MIN);
        self.size_lookups = SizeLookups { received: self.received, next_at };
        let (shard, volume) = (self.client.shard().clone(), self.client.volume());
        let name = self.negotiated.export.name.clone();
        Box::pin(async move {
            if let Some(until) = delayed_until {
                sleep_until(until).await;
            }
            let found = shard.describe(name.as_str(), Subject::Volume(volume)).await?.1.volume();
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
