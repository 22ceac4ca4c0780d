//! Who may write to a volume: readers, shared writers, and the single writer with its right.

mod export;
mod queue;

use std::fmt;
use std::num::NonZeroU128;
use std::str::FromStr;

pub use self::export::{
    NO_FOLLOWERS, Place, RIGHT_LOST, SINGLE_WRITER_START, TAKEN_OVER, WriterMode, WriterRefusal,
    held_by,
};
pub use self::queue::{WRITERS_MAX, WriterQueue};
use crate::ids::SessionId;
use crate::input::Input;

/// The number of hexadecimal digits in the text of a writer ID.
const DIGITS: usize = 32;

/// Identifies one device over all its connections: 128 random bits. Never 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriterId(NonZeroU128);

/// A text that is not a writer ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a writer ID has {DIGITS} lower-case hexadecimal digits, and not all of them are 0")]
pub struct InvalidWriterId;

/// What a session may do. The access never changes while the session is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Access {
    /// Reads and writes beside other shared writers.
    #[default]
    Shared,
    /// Only reads, whoever writes.
    ReadOnly,
    /// The only writer. Without a writer ID, its right ends with the session.
    Single(Option<WriterId>),
}

/// The record of a volume's last single writer, or of a writer that waits behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteRight {
    /// The last session that got the right. The session may have ended since.
    pub session: SessionId,
    /// The writer that may resume. `None` after any other writer has attached.
    pub writer: Option<WriterId>,
    /// Whether other writers are refused.
    pub is_held: bool,
}

impl WriteRight {
    /// The record of a volume that never had a single writer.
    pub const NONE: Self = Self { session: SessionId::NONE, writer: None, is_held: false };

    const BYTES: usize = 33;

    /// The stored form.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        let mut out = self.session.0.to_le_bytes().to_vec();
        out.extend(WriterId::bits(self.writer).to_le_bytes());
        out.push(self.is_held.into());
        out
    }

    /// Returns `None` if `bytes` are malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut rest = Input(bytes);
        let (session, writer) = (SessionId(rest.u128()?), WriterId::new(rest.u128()?));
        let &[is_held @ (0 | 1)] = rest.0 else { return None };
        Some(Self { session, writer, is_held: is_held == 1 })
    }

    /// Names the last single writer in a message.
    #[must_use]
    pub fn holder(self) -> String {
        match self.writer {
            Some(id) => format!("writer {id}"),
            None => format!("session {}", self.session),
        }
    }
}

impl WriterId {
    /// The ID with these bits, or `None` for 0.
    #[must_use]
    pub const fn new(bits: u128) -> Option<Self> {
        match NonZeroU128::new(bits) {
            Some(bits) => Some(Self(bits)),
            None => None,
        }
    }

    /// The stored form of an optional ID. 0 stands for none.
    #[must_use]
    pub fn bits(id: Option<Self>) -> u128 {
        id.map_or(0, |id| id.0.get())
    }
}

impl FromStr for WriterId {
    type Err = InvalidWriterId;

    fn from_str(text: &str) -> Result<Self, InvalidWriterId> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if text.len() != DIGITS || !text.bytes().all(is_digit) {
            return Err(InvalidWriterId);
        }
        u128::from_str_radix(text, 16).ok().and_then(Self::new).ok_or(InvalidWriterId)
    }
}

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_exactly_one_text() {
        let id = WriterId::new(0xab).unwrap();
        assert_eq!(id.to_string().parse(), Ok(id));
        let (upper, signed) = (id.to_string().to_uppercase(), format!("+{}", "1".repeat(31)));
        for bad in ["", "ab", &"0".repeat(32), &"1".repeat(33), &upper, &signed] {
            assert_eq!(bad.parse::<WriterId>(), Err(InvalidWriterId), "{bad}");
        }
    }
}
