//! The options of `docker volume create`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Error, Result, bail, ensure};
use nbd_api_client::parse_bandwidth;
use nbd_model::Schedule;
use nbd_mount::FileSystem;
use nbd_service::ByteSize;

use crate::limits::SIZE_STEP;

/// The control API checks the ranges of the values.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) size: Option<u64>,
    pub(crate) file_system: Option<FileSystem>,
    /// The source of a clone, without the project.
    pub(crate) from: Option<String>,
    pub(crate) snapshots: Option<Schedule>,
    pub(crate) iops: Option<u64>,
    pub(crate) bandwidth: Option<u64>,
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
            "snapshots" => self.snapshots = Some(value.parse()?),
            "iops" => self.iops = Some(value.parse().ok().context("use a whole number")?),
            "bandwidth" => self.bandwidth = Some(parse_bandwidth(value).map_err(Error::msg)?),
            _ => bail!("the options are size, fs, from, snapshots, iops and bandwidth"),
        }
        Ok(())
    }
}
