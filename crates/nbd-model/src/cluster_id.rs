//! The random ID that tells clusters of the same name apart.

use std::fmt;
use std::num::NonZeroU128;
use std::str::FromStr;

/// The number of hexadecimal digits in the text of an ID.
const DIGITS: usize = 32;

/// The ID of a cluster: 128 random bits, the same in all shards. Never 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(NonZeroU128);

/// A text that is not a cluster ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a cluster ID has {DIGITS} hexadecimal digits, and not all of them are 0")]
pub struct InvalidClusterId;

impl ClusterId {
    /// Makes an ID from random bits. 0 becomes 1.
    #[must_use]
    pub fn from_random(bits: u128) -> Self {
        Self(NonZeroU128::new(bits).unwrap_or(NonZeroU128::MIN))
    }

    /// The stored form.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 16] {
        self.0.get().to_le_bytes()
    }

    /// Decodes the stored form. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        NonZeroU128::new(u128::from_le_bytes(bytes.try_into().ok()?)).map(Self)
    }
}

impl FromStr for ClusterId {
    type Err = InvalidClusterId;

    fn from_str(text: &str) -> Result<Self, InvalidClusterId> {
        // `from_str_radix` alone would accept a sign.
        if text.len() != DIGITS || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(InvalidClusterId);
        }
        let bits = u128::from_str_radix(text, 16).ok().and_then(NonZeroU128::new);
        bits.map(Self).ok_or(InvalidClusterId)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_32_digits_are_an_id() {
        let id = ClusterId::from_random(0xab);
        assert_eq!(id.to_string(), format!("{}ab", "0".repeat(30)));
        assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
        assert_eq!(ClusterId::from_bytes(&id.to_bytes()), Some(id));
        let signed = format!("+{}", "1".repeat(31));
        for bad in ["", "ab", &"0".repeat(32), &"1".repeat(33), &"g".repeat(32), &signed] {
            assert_eq!(bad.parse::<ClusterId>(), Err(InvalidClusterId), "{bad}");
        }
    }
}
