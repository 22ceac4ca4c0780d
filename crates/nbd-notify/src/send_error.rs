//! Why a message has not reached everybody, and whom it has reached.

use nbd_api::Timestamp;
use serde::{Deserialize, Serialize};

pub(crate) const CAUSE_BYTES_MAX: usize = 250;

/// The result of an attempt that was no full success.
#[derive(Debug, Clone)]
pub struct SendError {
    /// For people. It quotes neither the URL nor the server.
    pub cause: String,
    /// The server's own words. Only the admin who asks for a test may see them.
    pub answer: Option<String>,
    pub(crate) reach: Reach,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Nobody {
        retry_after: Option<Timestamp>,
    },
    /// The server wants all recipients of a mail to be tried again.
    NobodyYet,
    /// The whole message has gone out, and no answer has come.
    Unknown,
    /// Some recipients of a mail have it.
    Part {
        /// The server wants these to be tried again.
        deferred: Recipients,
        /// The server has refused a recipient for good.
        is_final: bool,
    },
}

impl SendError {
    pub(crate) fn reaching(self, reach: Reach) -> Self {
        Self { reach, ..self }
    }

    /// Whether the message counts as sent. A prompt retry would flood those who have it.
    #[must_use]
    pub const fn may_have_arrived(&self) -> bool {
        !matches!(self.reach, Reach::Nobody { .. } | Reach::NobodyYet)
    }

    /// Whether a retry follows, for everybody or for some recipients.
    #[must_use]
    pub fn needs_retry(&self) -> bool {
        !self.may_have_arrived() || !self.deferred().is_empty()
    }

    pub(crate) fn deferred(&self) -> Recipients {
        match self.reach {
            Reach::Part { deferred, .. } => deferred,
            Reach::Nobody { .. } | Reach::NobodyYet | Reach::Unknown => Recipients::default(),
        }
    }
}

impl From<String> for SendError {
    fn from(cause: String) -> Self {
        Self { cause, answer: None, reach: Reach::Nobody { retry_after: None } }
    }
}

/// Positions in the list of a mail's recipients. All from the 64th on share one bit, so that the
/// journal has a fixed size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipients(pub(crate) u64);

impl Recipients {
    fn bit(position: usize) -> u64 {
        1 << position.min(63)
    }

    pub(crate) fn insert(&mut self, position: usize) {
        self.0 |= Self::bit(position);
    }

    pub(crate) fn contains(self, position: usize) -> bool {
        self.0 & Self::bit(position) != 0
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }
}
