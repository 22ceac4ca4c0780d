//! The settings of a volume as text, in the options of the volume drivers.

use nbd_api::VolumeSettings;
use nbd_service::ByteSize;

/// The names that [`set_option`] knows.
pub const SETTING_OPTIONS: [&str; 3] = ["snapshots", "iops", "bandwidth"];

/// Stores the value of one option. The control API checks the ranges and the schedule.
///
/// # Errors
/// Says what is wrong, without naming the option.
pub fn set_option(settings: &mut VolumeSettings, name: &str, value: &str) -> Result<(), String> {
    match name {
        "snapshots" => settings.snapshot_schedule = Some(value.to_owned()),
        "iops" => settings.iops_limit = Some(value.parse().map_err(|_| "use a whole number")?),
        "bandwidth" => settings.bandwidth_limit = Some(parse_stored_bandwidth(value)?),
        _ => return Err("a volume has no such setting".to_owned()),
    }
    Ok(())
}

/// Parses bytes a second, such as `200MiB` or `200MiB/s`.
///
/// # Errors
/// Says why the text is no size.
pub fn parse_bandwidth(text: &str) -> Result<u64, String> {
    // The units of sizes ignore case, so a rate in bits would become eight times as high.
    if ["kb/s", "Kb/s", "Mb/s", "Gb/s"].iter().any(|unit| text.ends_with(unit)) {
        return Err(format!("{text:?} counts bits: divide by 8, and write bytes as in 100MB/s"));
    }
    parse_stored_bandwidth(text)
}

/// Reads `Mb/s` as megabytes, as earlier releases did, because a storage class cannot be changed.
fn parse_stored_bandwidth(text: &str) -> Result<u64, String> {
    let size = text.strip_suffix("/s").unwrap_or(text).parse::<ByteSize>();
    size.map(ByteSize::bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_but_description_and_labels_has_an_option() {
        let mut settings = VolumeSettings::default();
        for (name, value) in SETTING_OPTIONS.into_iter().zip(["daily:7", "50", "2MiB/s"]) {
            set_option(&mut settings, name, value).unwrap();
        }
        let VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            settings;
        assert!(description.is_empty() && labels.is_empty());
        assert_eq!(snapshot_schedule.as_deref(), Some("daily:7"));
        assert_eq!((iops_limit, bandwidth_limit), (Some(50), Some(2 << 20)));
    }

    #[test]
    fn a_refused_option_changes_nothing() {
        let mut settings = VolumeSettings::default();
        for (name, value) in [("iops", "-1"), ("iops", ""), ("bandwidth", "fast"), ("iop", "1")] {
            assert!(set_option(&mut settings, name, value).is_err(), "{name}={value}");
        }
        assert_eq!(settings, VolumeSettings::default());
    }

    #[test]
    fn the_option_of_a_driver_counts_bytes_in_any_case() {
        let mut settings = VolumeSettings::default();
        set_option(&mut settings, "bandwidth", "100Mb/s").unwrap();
        assert_eq!(settings.bandwidth_limit, Some(100_000_000));
    }

    #[test]
    fn a_bandwidth_is_a_size_with_an_optional_suffix() {
        assert_eq!(parse_bandwidth("200MiB"), Ok(200 << 20));
        assert_eq!(parse_bandwidth("200MiB/s"), Ok(200 << 20));
        assert_eq!(parse_bandwidth("100MB/s"), Ok(100_000_000));
        for text in ["", "/s", "fast", "-1MiB", "200MiB/h", "100Mb/s", "1 Gb/s"] {
            assert!(parse_bandwidth(text).is_err(), "{text}");
        }
    }
}
