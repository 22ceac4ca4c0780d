//! Parses the size of a volume.

use nbd_service::{ByteSize, stderr};

use crate::human;

pub(crate) const MIB: u64 = 1 << 20;

/// Parses a size, and warns about a small number without a unit. `rbd` and LVM read it as MiB.
pub(crate) fn parse_and_warn(text: &str) -> Result<ByteSize, String> {
    // A size that is no whole number of sectors ends in an error anyway.
    if let Ok(number @ 1..MIB) = text.trim().parse::<u64>()
        && number.is_multiple_of(512)
    {
        stderr::print_line(&bare_warning(number));
    }
    text.parse::<ByteSize>().map_err(|error| error.to_string())
}

/// Says what a number without a unit means.
pub(crate) fn bare_warning(number: u64) -> String {
    let size = human::size(number);
    format!("warning: {number} has no unit, so it means bytes: {size}; for MiB, write {number}MiB")
}
