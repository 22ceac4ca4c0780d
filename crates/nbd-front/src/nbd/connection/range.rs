//! Turns trims and write-zeroes into commands.
//!
//! One checkpoint flushes a whole command, so the leader can pace only a request that comes in
//! parts. A long request takes minutes, and its client may leave meanwhile. Only one part of a
//! connection is in flight, so the client is checked before each. Between two parts, the replies to
//! other requests renew the bytes for these probes.

use nbd_model::command;
use nbd_proto::{CommandKind, ReplyTo};
use nbd_service::trace::{Context, Span};

use super::super::in_flight::{ClearedRange, PendingRequest};
use super::super::trace;
use super::{Connection, ConnectionError, Stage};
use crate::limits::RANGE_PART_BYTES;

impl Connection {
    /// Begins a trim or write-zeroes.
    pub(super) async fn begin_range(
        &mut self,
        to: ReplyTo,
        range: ClearedRange,
        trace: Option<Span>,
    ) -> Result<(), ConnectionError> {
        if self.client.may_wait {
            Box::pin(self.take_over()).await?;
        }
        self.confirm_presence().await?;
        let kind = range.no_hole.map_or(CommandKind::Trim, |_| CommandKind::WriteZeroes);
        let context = trace::decoded(trace.as_ref());
        let pending = PendingRequest { trace, ..PendingRequest::new(to, kind, range.len) };
        if range.len > RANGE_PART_BYTES {
            self.in_flight.insert_range(pending, range);
            return Ok(());
        }
        let first_seq = Some(self.client.next_seq());
        let token = self.in_flight.insert(PendingRequest { first_seq, ..pending });
        self.submit_range(token, range, context).await
    }

    /// Submits the part of a long range that is due.
    pub(super) async fn continue_range(&mut self) -> Result<(), ConnectionError> {
        // An admitted write counts on the next sequence numbers.
        if !matches!(self.stage, Stage::Payload(_) | Stage::Budget { .. })
            && let Some((token, part)) = self.in_flight.next_part(self.client.next_seq())
        {
            self.confirm_presence().await?;
            self.submit_range(token, part, None).await?;
        }
        Ok(())
    }

    async fn submit_range(
        &mut self,
        token: usize,
        ClearedRange { offset, len, no_hole }: ClearedRange,
        context: Option<Context>,
    ) -> Result<(), ConnectionError> {
        let seq = self.client.reserve(1);
        let (id, epoch, volume) = (self.client.id(), self.client.epoch(), self.client.volume());
        let command = match no_hole {
            None => command::encode_trim(id, epoch, seq, volume, offset, len),
            Some(no_hole) => {
                command::encode_write_zeroes(id, epoch, seq, volume, offset, len, no_hole)
            }
        };
        self.client.submit(seq, command, token, None, context).await?;
        Ok(())
    }
}
