//! The value of `--space-reserve`.

use std::fmt;
use std::str::FromStr;

use nbd_service::ByteSize;

/// With a larger reserve, the node could store nothing.
const PERCENT_MAX: u8 = 99;

/// The space that a node keeps free on its file system.
#[derive(Debug, Clone, Copy)]
pub enum SpaceReserve {
    Size(ByteSize),
    /// A share of the whole file system, whatever `--capacity` says.
    Percent(u8),
}

impl FromStr for SpaceReserve {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some(number) = text.trim().strip_suffix('%') else {
            return text.parse::<ByteSize>().map(Self::Size).map_err(|error| error.to_string());
        };
        let percent = number.trim().parse::<u8>().ok().filter(|percent| *percent <= PERCENT_MAX);
        let invalid = || format!("expected a whole percentage from 0% to {PERCENT_MAX}%");
        percent.map(Self::Percent).ok_or_else(invalid)
    }
}

impl fmt::Display for SpaceReserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Size(size) => write!(f, "{size}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_is_a_size_or_a_whole_percentage() {
        for text in ["256MiB", "0%", "20%", "99%"] {
            assert_eq!(text.parse::<SpaceReserve>().unwrap().to_string(), text);
        }
        for text in ["", "%", "100%", "-1%", "0.2%", "1GiB%", "20%%"] {
            assert!(text.parse::<SpaceReserve>().is_err(), "{text}");
        }
    }
}
