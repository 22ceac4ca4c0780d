//! The shares of the long tier. nextest assigns each test to one of them by the hash of its name.

use std::fmt;
use std::str::FromStr;

/// Each share should take about 5 minutes on 2 cores, so this number grows with the tier.
const SHARES: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Share {
    /// From 1 to `count`.
    number: u64,
    count: u64,
}

impl Share {
    pub(crate) const fn of_commit(hash: u64) -> Self {
        Self { number: hash % SHARES + 1, count: SHARES }
    }
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let share = text.split_once('/').and_then(|(number, count)| {
            Some(Self { number: number.parse().ok()?, count: count.parse().ok()? })
        });
        share
            .filter(|share| (1..=share.count).contains(&share.number))
            .ok_or_else(|| format!("use M/N with M from 1 to N, such as 1/{SHARES}"))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_select_every_share_and_each_can_be_repeated() {
        let shares: Vec<_> = (0..SHARES).map(Share::of_commit).collect();
        assert!(shares.iter().map(|share| share.number).eq(1..=SHARES));
        for share in shares.into_iter().chain([Share::of_commit(u64::MAX)]) {
            assert_eq!(share.to_string().parse(), Ok(share));
        }
    }

    #[test]
    fn a_share_that_does_not_exist_is_refused() {
        for text in ["", "3", "0/6", "7/6", "0/0", "-1/6", "1/6/2"] {
            assert!(text.parse::<Share>().unwrap_err().starts_with("use M/N"), "{text}");
        }
    }
}
