//! The value of `--space-reserve`, which is a size or a percentage.
//!
//! The flag fills two fields of `Tuning`, because programs rely on `space_reserve` being a size.

use clap::{ArgMatches, Command};
use nbd_service::ByteSize;

/// With a larger reserve, the node could store nothing.
const PERCENT_MAX: u8 = 99;

/// A share of the whole file system, whatever `--capacity` says. It is 0 if the flag has a size.
#[derive(Debug, Clone, Copy)]
pub struct ReservePercent(pub u8);

/// The size in the flag's value. A percentage has the size 0.
pub(super) fn parse_size(text: &str) -> Result<ByteSize, String> {
    parse(text).map(|(size, _)| size)
}

fn parse(text: &str) -> Result<(ByteSize, u8), String> {
    let Some(number) = text.trim().strip_suffix('%') else {
        return text.parse::<ByteSize>().map(|size| (size, 0)).map_err(|error| error.to_string());
    };
    let percent = number.trim().parse::<u8>().ok().filter(|percent| *percent <= PERCENT_MAX);
    let invalid = || format!("expected a whole percentage from 0% to {PERCENT_MAX}%");
    percent.map(|percent| (ByteSize::new(0), percent)).ok_or_else(invalid)
}

/// The flag's value for the two fields.
pub(super) fn flag_value(size: ByteSize, ReservePercent(percent): ReservePercent) -> String {
    if percent == 0 { size.to_string() } else { format!("{percent}%") }
}

impl clap::FromArgMatches for ReservePercent {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut percent = Self(0);
        percent.update_from_arg_matches(matches).map(|()| percent)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let text = matches.get_raw("space_reserve").and_then(|mut it| it.next_back()?.to_str());
        if let Some(Ok((_, percent))) = text.map(parse) {
            self.0 = percent;
        }
        Ok(())
    }
}

impl clap::Args for ReservePercent {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::Tuning;

    #[test]
    fn a_reserve_is_a_size_or_a_whole_percentage() {
        let flag = |text: &str| format!("--space-reserve={text}");
        let tuning = |text: &str| Tuning::try_parse_from(["nbd-replica".to_owned(), flag(text)]);
        for (text, bytes, percent) in [("1GiB", 1 << 30, 0), ("20%", 0, 20), ("99%", 0, 99)] {
            let Tuning { space_reserve, space_reserve_percent, .. } = tuning(text).unwrap();
            assert_eq!((space_reserve, space_reserve_percent.0), (ByteSize::new(bytes), percent));
            assert_eq!(flag_value(space_reserve, space_reserve_percent), text);
        }
        assert_eq!(tuning("0%").unwrap().space_reserve.bytes(), 0);
        for text in ["", "%", "100%", "-1%", "0.2%", "1GiB%", "20%%"] {
            assert!(tuning(text).is_err(), "{text}");
        }
    }
}
