//! Takes the volume for a waiting writer, directly before its first mutation.
//!
//! A take-over ends the source of a migration. If the migration was cancelled meanwhile, that
//! stops a running machine. So each attempt needs recent proof that the client is still there.

use nbd_model::{Outcome, encode_take_over};
use nbd_net::socket_end;
use tokio::io::Interest;
use tokio::time::Instant;

use super::{Connection, ConnectionError, WriterReports};
use crate::limits::ABSENCE_MIN;
use crate::route::GroupStopped;
use crate::shard_client::SessionError;

impl Connection {
    /// Returns when the session is the holder. Other requests wait, since they need a leader too.
    pub(super) async fn take_over(&mut self) -> Result<(), ConnectionError> {
        let command = encode_take_over(self.client.id(), self.client.volume());
        let (shard, shutdown) = (self.client.shard().clone(), self.front.shutdown.token());
        while self.client.may_wait {
            self.check_socket()?;
            self.confirm_presence().await?;
            let (confirmed, socket) = (Instant::now(), self.stream.tcp());
            // A client that has only half-closed its socket has just accepted a probe.
            let has_ended = self.presence.has_ended;
            let is_present = move || {
                let is_open = socket_end::ask_kernel(socket).is_ok_and(|end| end.is_empty());
                (is_open || has_ended) && confirmed.elapsed() < ABSENCE_MIN
            };
            let ends =
                if has_ended { Interest::ERROR } else { Interest::ERROR | Interest::PRIORITY };
            let outcome = tokio::select! {
                outcome = shard.run_while(&command, is_present) => outcome?,
                _ = socket.ready(ends) => None,
                // A full log can delay the command for longer than the timeout of silent writers.
                () = WriterReports::run(&mut self.writer_reports, socket) => None,
                () = self.peer_watch.until_gone(socket) => return Err(ConnectionError::MachineGone),
                () = shutdown.cancelled() => return Err(GroupStopped.into()),
            };
            match outcome {
                Some(Outcome::Rejected(why)) => return Err(SessionError::Ended(why).into()),
                Some(_) => self.client.may_wait = false,
                None => self.presence.doubt(),
            }
        }
        Ok(())
    }
}
