//! Disconnects slow clients that hold memory which other requests wait for.
//!
//! A client that blocks no other request may pause for as long as its machine responds.

use std::time::Instant;

use super::{Connection, ConnectionError, Stage};
use crate::limits::{OUTPUT_PROGRESS_BYTES, is_slow};
use crate::output::Output;

/// Measures how fast a client reads its replies.
#[derive(Debug, Default)]
pub(super) struct ReplyProgress {
    /// The start of the measurement, and the bytes sent before it. `None` while no reply waits.
    start: Option<(Instant, u64)>,
}

impl ReplyProgress {
    /// Restarts the measurement whenever the client has read [`OUTPUT_PROGRESS_BYTES`].
    pub(super) fn update(&mut self, output: &Output) {
        let sent = output.sent();
        self.start = match self.start {
            _ if output.is_empty() => None,
            Some((since, before)) if sent - before < OUTPUT_PROGRESS_BYTES => Some((since, before)),
            _ => Some((Instant::now(), sent)),
        };
    }

    fn blocks_others(&self, output: &Output) -> bool {
        let Some((since, before)) = self.start else { return false };
        output.is_contended() && is_slow(output.sent() - before, since.elapsed())
    }
}

impl Connection {
    /// Whether the connection waits for the client to read a reply or to send a payload.
    pub(super) fn may_be_slow(&self) -> bool {
        !self.output.is_empty() || matches!(self.stage, Stage::Payload(_))
    }

    /// Fails if the client is slow while other requests wait for the memory that it holds.
    pub(super) fn check_slow_client(&self) -> Result<(), ConnectionError> {
        if self.reply_progress.blocks_others(&self.output) {
            return Err(ConnectionError::TooSlow);
        }
        if let Stage::Payload(payload) = &self.stage {
            let received = payload.len - self.decoder.payload_remaining();
            if payload.permit.is_contended() && is_slow(received, payload.since.elapsed()) {
                return Err(ConnectionError::TooSlow);
            }
        }
        Ok(())
    }
}
