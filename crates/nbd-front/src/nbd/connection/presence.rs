//! Detects that a client has left while its requests wait.
//!
//! A client that gives up may repeat its requests through another process and then write newer
//! data. A late mutation from this process would overwrite that data. A connection therefore ends
//! as soon as its client has closed the socket, and drops all requests that were not proposed.
//!
//! The protocol also allows a client to half-close the socket and wait for its replies. The kernel
//! reports both cases alike, and sometimes neither:
//!
//! | the client | reported |
//! | --- | --- |
//! | half-closed the socket and still reads | EOF (`READ_CLOSED`) |
//! | closed the socket | EOF |
//! | did either, after filling the receive buffer | nothing: the FIN has not arrived |
//! | closed the socket, and was then sent a byte | always a reset (`ERROR`) |
//!
//! The connection therefore sends one byte as a *probe*. All replies begin with the same four magic
//! bytes. While a reply is owed, these bytes can be sent early, one per probe
//! (`Output::send_ahead`). A client that accepts the probe gets all its replies. A client that
//! responds with a reset has left.
//!
//! The connection probes on EOF, and before it proposes, relays or resends mutations that may be
//! stale:
//!
//! - The session had no leader, the socket was not read, or this process was paused, for at least
//!   [`ABSENCE_MIN`].
//! - The payload took [`OLD_PAYLOAD_MIN`] to arrive.
//!
//! While reading is paused, the connection also probes every [`STALL_POLL`], but reserves the last
//! two bytes for the cases above. Once all four bytes are used, EOF alone counts as a close, and a
//! client without EOF counts as present.
//!
//! [`OLD_PAYLOAD_MIN`]: crate::limits::OLD_PAYLOAD_MIN
//! [`STALL_POLL`]: crate::limits::STALL_POLL

use std::io;
use std::time::Instant;

use bytes::Buf as _;
use nbd_net::socket_end;
use nbd_net::{has_just_paused, pauses};
use nbd_proto::constants::{EXTENDED_REPLY_MAGIC, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC};
use nbd_proto::{Decoded, ReplyStyle};
use tokio::io::{Interest, Ready};

use super::{Connection, ConnectionError, Stage};
use crate::limits::{ABSENCE_MIN, INPUT_READ_BYTES, RESET_MAX};
use crate::shard_client::Signal;

/// Probe bytes reserved for the check before requests go to a leader.
const RESERVED_PROBE_BYTES: usize = 2;

/// Tracks whether the client may have left.
#[derive(Debug)]
pub(super) struct Presence {
    /// The first bytes of every reply.
    magic: [u8; 4],
    /// The client has ended its sending side.
    pub(super) has_ended: bool,
    /// The client may have left, and must be probed before the next proposal.
    is_doubtful: bool,
    /// When the connection stopped reading from the client.
    unread_since: Option<Instant>,
    /// The process's pause count at the last check.
    pauses: u32,
}

impl Presence {
    pub(super) fn new(replies: ReplyStyle) -> Self {
        let magic = match replies {
            ReplyStyle::Simple => SIMPLE_REPLY_MAGIC,
            ReplyStyle::Structured => STRUCTURED_REPLY_MAGIC,
            ReplyStyle::Extended => EXTENDED_REPLY_MAGIC,
        };
        Self {
            magic: magic.to_be_bytes(),
            has_ended: false,
            // The pause may have begun before this process got the connection.
            is_doubtful: has_just_paused(),
            unread_since: None,
            pauses: pauses(),
        }
    }

    /// Records that the client has closed its sending side.
    pub(super) const fn ended(&mut self) {
        if !self.has_ended {
            self.has_ended = true;
            self.is_doubtful = true;
        }
    }

    /// Records that the client's input may be stale.
    pub(super) const fn doubt(&mut self) {
        self.is_doubtful = true;
    }

    /// Returns whether the client may have left, and clears the reasons for the doubt.
    fn take_doubt(&mut self) -> bool {
        let pauses = pauses();
        let has_paused = std::mem::replace(&mut self.pauses, pauses) != pauses;
        let was_unread = self.unread_since.is_some_and(|since| since.elapsed() >= ABSENCE_MIN);
        if was_unread {
            self.unread_since = Some(Instant::now());
        }
        std::mem::take(&mut self.is_doubtful) || has_paused || was_unread
    }
}

impl Connection {
    /// The socket events to wait for.
    pub(super) fn interest(&self) -> Interest {
        let mut interest = Interest::ERROR;
        if !self.presence.has_ended {
            // `PRIORITY` only serves to report the client's EOF.
            interest |= Interest::PRIORITY;
        }
        if self.reads() {
            interest |= Interest::READABLE;
        }
        if !self.output.is_empty() {
            interest |= Interest::WRITABLE;
        }
        interest
    }

    /// Tracks how long reading is paused. Called before each wait.
    pub(super) fn note_reads(&mut self) {
        if !self.reads() {
            self.presence.unread_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = self.presence.unread_since.take()
            && since.elapsed() >= ABSENCE_MIN
        {
            self.presence.is_doubtful = true;
        }
    }

    /// Handles a reset or EOF reported by the socket.
    pub(super) fn note_ready(&mut self, ready: Ready) -> Result<(), ConnectionError> {
        if ready.is_error() {
            return Err(ConnectionError::Left);
        }
        if ready.is_read_closed() {
            self.presence.ended();
        }
        Ok(())
    }

    /// Whether the client is owed a reply, whatever it sends next.
    fn owes_reply(&self) -> bool {
        !self.in_flight.is_empty()
            || matches!(
                self.stage,
                Stage::Budget { .. } | Stage::Capacity { .. } | Stage::Limit { .. }
            )
    }

    /// Whether the client has ended its sending side, and may have left.
    pub(super) fn has_ambiguous_eof(&self) -> bool {
        self.presence.has_ended && self.presence.is_doubtful && self.owes_reply()
    }

    /// Whether the client could leave without causing a socket event.
    pub(super) fn may_miss_eof(&self) -> bool {
        !self.reads() && self.owes_reply()
    }

    /// Probes a client that may have left unnoticed, without waiting. If the client has left, the
    /// socket soon reports a reset.
    pub(super) fn probe_client(&mut self) -> Result<(), ConnectionError> {
        let has_spare = self.output.ahead() + RESERVED_PROBE_BYTES < self.presence.magic.len();
        if !self.may_miss_eof() || !self.output.is_empty() || !has_spare {
            return Ok(());
        }
        let unread = rustix::io::ioctl_fionread(&self.stream).map_err(io::Error::from)?;
        if self.presence.has_ended || unread > 0 {
            self.output.send_ahead(self.presence.magic, &self.stream)?;
        }
        Ok(())
    }

    /// Probes a client that may have left, and fails if the client is gone. Call this while a reply
    /// is owed, before sending anything to a leader.
    pub(super) async fn confirm_presence(&mut self) -> Result<(), ConnectionError> {
        if socket_end::is_reported(self.stream.tcp()) {
            self.presence.ended();
        }
        // EOF or a pause during a probe makes its result stale.
        while self.presence.take_doubt() {
            self.probe_and_wait().await?;
        }
        Ok(())
    }

    /// Sends one probe, and waits for the reset of a client that has left.
    async fn probe_and_wait(&mut self) -> Result<(), ConnectionError> {
        self.check_socket()?;
        // This probe also covers an EOF that the check has just found.
        self.presence.is_doubtful = false;
        if !self.output.is_empty() {
            self.output.try_send(&self.stream)?;
        } else if self.output.ahead() < self.presence.magic.len() {
            self.output.send_ahead(self.presence.magic, &self.stream)?;
        } else if self.presence.has_ended {
            // A half-closed client loses its replies here, which is better than a stale write.
            return Err(ConnectionError::Left);
        } else {
            return Ok(());
        }
        match tokio::time::timeout(RESET_MAX, self.stream.ready(Interest::ERROR)).await {
            Ok(_) => Err(ConnectionError::Left),
            Err(_) => self.check_socket(),
        }
    }

    /// Handles a reset or EOF that the runtime may not have seen yet. Costs a system call.
    pub(super) fn check_socket(&mut self) -> Result<(), ConnectionError> {
        self.note_ready(socket_end::ask_kernel(self.stream.tcp())?)
    }

    /// Discards the last requests of a client that has left, and records an `NBD_CMD_DISC` among
    /// them. The kernel sends it and closes the socket without waiting for replies.
    pub(super) fn skip_to_disconnect(&mut self) {
        loop {
            let payload = usize::try_from(self.decoder.payload_remaining()).unwrap_or(usize::MAX);
            let skipped = payload.min(self.input.len());
            self.input.advance(skipped);
            self.decoder.payload_received(skipped);
            if skipped == payload {
                match self.decoder.decode(&mut self.input) {
                    Ok(Decoded::Disconnect) => return self.client.note_disconnect(),
                    Ok(Decoded::Request(_) | Decoded::Refused(_)) => continue,
                    Ok(Decoded::NeedMore) => {}
                    Err(_) => return,
                }
            }
            // The socket keeps the bytes that arrived before the reset.
            if !matches!(self.stream.receive(&mut self.input, INPUT_READ_BYTES), Ok(1..)) {
                return;
            }
        }
    }

    /// Confirms the client's presence if `signal` causes waiting requests to be sent.
    pub(super) async fn confirm_presence_before(
        &mut self,
        signal: &Signal,
    ) -> Result<(), ConnectionError> {
        if let Some(waited) = self.client.resends_after(signal) {
            self.check_socket()?;
            self.presence.is_doubtful |= waited >= ABSENCE_MIN;
        } else if !signal.releases_mutations() {
            return Ok(());
        }
        self.confirm_presence().await
    }
}
