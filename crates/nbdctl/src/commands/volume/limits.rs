//! The options `--iops` and `--bandwidth`.

use nbd_api::Volume;
use nbd_api_client::parse_bandwidth;

use crate::human;

#[derive(Debug, clap::Args)]
pub(super) struct LimitFlags {
    /// The most requests a second, over all clients. 0 means no limit.
    #[arg(long, value_name = "COUNT")]
    pub(super) iops: Option<u64>,
    /// The most bytes a second that all clients read and write, for example 200MiB. 0 means no
    /// limit.
    #[arg(long, value_name = "SIZE", value_parser = parse_bandwidth)]
    pub(super) bandwidth: Option<u64>,
}

/// Describes the limits of a volume that has any.
pub(super) fn summary(volume: &Volume) -> Option<String> {
    let iops = volume.iops_limit.map(|limit| format!("{limit} IOPS"));
    let bandwidth = volume.bandwidth_limit.map(|limit| format!("{}/s", human::size(limit)));
    iops.into_iter().chain(bandwidth).reduce(|iops, bandwidth| format!("{iops}, {bandwidth}"))
}
