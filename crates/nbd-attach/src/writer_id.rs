//! The ID of the one device that may write to a volume.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A random number that identifies a device to the cluster and to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WriterId(u128);

impl WriterId {
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// A random ID that begins with the hex digits of `mark`, of which at most 16 count.
    pub fn marked(mark: &str) -> Self {
        let digits = mark.chars().map_while(|it| it.to_digit(16)).take(16);
        let shifts = (0..32_u32).rev().map(|place| 4 * place);
        Self(digits.zip(shifts).fold(Self::random().0, |id, (digit, shift)| {
            (id & !(0xf_u128 << shift)) | (u128::from(digit) << shift)
        }))
    }
}

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for WriterId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = u128::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or("expected 32 lower-case hexadecimal digits")
    }
}

impl TryFrom<String> for WriterId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<WriterId> for String {
    fn from(id: WriterId) -> Self {
        id.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_ids_differ_only_after_their_mark() {
        for mark in ["", "00f1e2d3c4b5"] {
            let [first, second] = [(); 2].map(|()| WriterId::marked(mark).to_string());
            assert!(first.starts_with(mark) && second.starts_with(mark), "{first} {second}");
            assert_ne!(first, second);
        }
    }

    #[test]
    fn an_id_has_one_spelling() {
        assert_eq!("0000000000000000000000000000002a".parse(), Ok(WriterId(42)));
        for text in ["", "2a", "0000000000000000000000000000002A", &format!("+{:031}", 1)] {
            assert!(text.parse::<WriterId>().is_err(), "{text}");
        }
    }
}
