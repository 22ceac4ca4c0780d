//! The options `--iops` and `--bandwidth`.

use nbd_api::Volume;
use nbd_service::ByteSize;

use crate::human;

#[derive(Debug, clap::Args)]
pub(super) struct LimitFlags {
    /// The most requests a second, over all clients. 0 means no limit.
    #[arg(long, value_name = "COUNT")]
    pub(super) iops: Option<u64>,
    /// The most bytes a second that all clients read and write, for example 200MiB. 0 means no
    /// limit.
    #[arg(long, value_name = "SIZE", value_parser = bytes_a_second)]
    pub(super) bandwidth: Option<u64>,
}

/// Describes the limits of a volume that has any.
pub(super) fn summary(volume: &Volume) -> Option<String> {
    let iops = volume.iops_limit.map(|limit| format!("{limit} IOPS"));
    let bandwidth = volume.bandwidth_limit.map(|limit| format!("{}/s", human::size(limit)));
    iops.into_iter().chain(bandwidth).reduce(|iops, bandwidth| format!("{iops}, {bandwidth}"))
}

fn bytes_a_second(text: &str) -> Result<u64, String> {
    let size = text.strip_suffix("/s").unwrap_or(text).parse::<ByteSize>();
    size.map(ByteSize::bytes).map_err(|error| error.to_string())
}
