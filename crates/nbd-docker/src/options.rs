//! The options of `docker volume create`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Error, Result, ensure};
use nbd_api::VolumeSettings;
use nbd_api_client::{SETTING_OPTIONS, set_option};
use nbd_model::Schedule;
use nbd_mount::{FileSystem, HEADER_BYTES};
use nbd_service::ByteSize;

use crate::limits::SIZE_STEP;
use crate::name::Name;

/// The control API checks the ranges of the values.
#[derive(Debug, Default)]
pub(crate) struct Options {
    /// Includes the header of an encrypted volume.
    pub(crate) size: Option<u64>,
    pub(crate) file_system: Option<FileSystem>,
    /// The source of a clone, without the project.
    pub(crate) from: Option<String>,
    pub(crate) key: Option<Name>,
    pub(crate) settings: VolumeSettings,
}

impl Options {
    pub(crate) fn parse(given: &BTreeMap<String, String>) -> Result<Self> {
        let mut options = Self::default();
        for (name, value) in given {
            options.set(name, value.trim()).with_context(|| format!("invalid option {name:?}"))?;
        }
        ensure!(
            options.from.is_none() || (options.size.is_none() && options.file_system.is_none()),
            "a clone has the size and the file system of its source: omit size and fs"
        );
        let file_system = options.file_system.unwrap_or_default();
        ensure!(
            options.size.is_none_or(|size| size >= file_system.size_min()),
            "the size is too small: {file_system} needs {}MiB",
            file_system.size_min() >> 20
        );
        if let (Some(size), Some(_)) = (&mut options.size, &options.key) {
            *size = size.checked_add(HEADER_BYTES).context("the size is too large")?;
        }
        Ok(options)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        ensure!(!value.is_empty(), "it has no value");
        match name {
            "size" => {
                let size = value.parse::<ByteSize>()?.bytes().checked_next_multiple_of(SIZE_STEP);
                self.size = Some(size.context("it is too large")?);
            }
            "fs" => self.file_system = Some(value.parse().map_err(Error::msg)?),
            "from" => self.from = Some(value.to_owned()),
            "key" => self.key = Some(Name::of_key(value)?),
            "snapshots" => self.set_setting(name, &value.parse::<Schedule>()?.to_string())?,
            _ => self.set_setting(name, value)?,
        }
        Ok(())
    }

    fn set_setting(&mut self, name: &str, value: &str) -> Result<()> {
        let [others @ .., last] = SETTING_OPTIONS;
        let is_known = SETTING_OPTIONS.contains(&name);
        ensure!(is_known, "the options are size, fs, from, key, {} and {last}", others.join(", "));
        set_option(&mut self.settings, name, value).map_err(Error::msg)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME=VALUE,NAME=VALUE`. The error is the text that Docker shows.
    fn parse(line: &str) -> Result<Options, String> {
        let pairs = line.split(',').map(|pair| pair.split_once('=').unwrap());
        let given = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Options::parse(&given).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn each_option_is_read() {
        let options =
            parse("size= 1GiB ,fs=XFS,snapshots=daily:7,iops=50,bandwidth=2MiB/s").unwrap();
        assert_eq!((options.size, options.file_system), (Some(1 << 30), Some(FileSystem::Xfs)));
        let VolumeSettings { snapshot_schedule, iops_limit, bandwidth_limit, .. } =
            options.settings;
        assert_eq!((iops_limit, bandwidth_limit), (Some(50), Some(2 << 20)));
        assert_eq!(snapshot_schedule.unwrap(), "daily:7");
        assert_eq!(parse("from=db@monday,iops=50").unwrap().from.unwrap(), "db@monday");
    }

    #[test]
    fn a_size_is_rounded_up_to_whole_mib() {
        assert_eq!(parse("size=16MiB").unwrap().size, Some(16 << 20));
        assert_eq!(parse("size=16385KiB").unwrap().size, Some(17 << 20));
    }

    #[test]
    fn the_header_of_an_encrypted_volume_is_added_to_its_size() {
        assert_eq!(parse("size=16MiB,key=shop").unwrap().size, Some(18 << 20));
    }

    #[test]
    fn a_mistake_is_refused_with_its_cause() {
        for (line, reason) in [
            ("sise=1GiB", "invalid option \"sise\": the options are size, fs"),
            ("iop=1", "the options are size, fs, from, key, snapshots, iops and bandwidth"),
            ("size= ", "invalid option \"size\": it has no value"),
            ("size=large", "invalid option \"size\""),
            ("size=18446744073709551615", "too large"),
            ("size=15MiB", "ext4 needs 16MiB"),
            ("size=100MiB,fs=xfs", "xfs needs"),
            ("key=a/b", "invalid name"),
            ("key=..", "invalid name"),
            ("key=a..b", "invalid name"),
            ("fs=ntfs", "use ext4 or xfs"),
            ("iops=-1", "use a whole number"),
            ("bandwidth=fast", "invalid option \"bandwidth\""),
            ("snapshots=often", "invalid option \"snapshots\""),
            ("from=db,size=1GiB", "omit size and fs"),
            ("from=db,fs=ext4", "omit size and fs"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
