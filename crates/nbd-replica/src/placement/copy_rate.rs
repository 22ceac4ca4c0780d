//! Divides the copy rate of a machine among those of its nodes that copy.
//!
//! The planner starts one copy for each machine. But after a reboot, all its disks catch up.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::cluster_map::COPY_RATE_PER_DISK;
use nbd_model::{ClusterMap, NodeName};
use nbd_placement::REPORT_INTERVAL;
use nbd_service::ByteSize;

/// What `--resync-bytes-per-second` means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyRate {
    /// The node's share of the cluster's setting.
    Auto,
    /// For this node alone.
    Fixed(ByteSize),
}

/// When each copying node has last said so. The leader of shard 0 keeps this in memory.
#[derive(Debug, Default)]
pub(super) struct Copying(BTreeMap<NodeName, Duration>);

impl CopyRate {
    /// The rate before the node knows its machine.
    pub(crate) const fn at_start(self) -> u64 {
        match self {
            Self::Auto => COPY_RATE_PER_DISK,
            Self::Fixed(rate) => rate.bytes(),
        }
    }

    /// The rate of `node`, while this many `neighbours` on its machine copy too. Without
    /// that number, all of them may.
    pub(super) fn share(self, map: &ClusterMap, node: &NodeName, neighbours: Option<u32>) -> u64 {
        let disks = || map.machine_of(node).map_or(1, |machine| map.nodes_on(machine).count());
        let copying = neighbours.map_or_else(|| disks() as u64, |count| u64::from(count) + 1);
        match self {
            Self::Auto => map.copy_rate_of(node).div_ceil(copying),
            Self::Fixed(rate) => rate.bytes(),
        }
    }
}

impl Copying {
    /// Takes a report, and returns how many other nodes of its machine copy.
    pub(super) fn report(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        node: &NodeName,
        is_copying: bool,
    ) -> u32 {
        self.0.retain(|other, at| other != node && now.saturating_sub(*at) <= REPORT_INTERVAL);
        let neighbours = self.0.keys().filter(|it| map.machine_of(it) == map.machine_of(node));
        let count = u32::try_from(neighbours.count()).unwrap_or(u32::MAX);
        self.0.extend(is_copying.then(|| (node.clone(), now)));
        count
    }
}

impl From<ByteSize> for CopyRate {
    fn from(flag: ByteSize) -> Self {
        if flag.bytes() == 0 { Self::Auto } else { Self::Fixed(flag) }
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{MapNode, ReplicaAddresses};

    use super::*;

    #[test]
    fn only_the_copying_nodes_of_one_machine_share_its_rate() {
        let (mut map, mut copying) = (ClusterMap::default(), Copying::default());
        for node in ["a", "disk2.a", "b"] {
            let addresses = ReplicaAddresses { grpc: "127.0.0.1:1".to_owned(), ..<_>::default() };
            map.nodes
                .insert(node.parse().unwrap(), MapNode::new(1, addresses, "z".parse().unwrap()));
        }
        let mut mib = |seconds, node: &str, is_copying| {
            let node = node.parse().unwrap();
            let neighbours = copying.report(Duration::from_secs(seconds), &map, &node, is_copying);
            CopyRate::Auto.share(&map, &node, Some(neighbours)) >> 20
        };
        assert_eq!(
            [mib(0, "b", true), mib(0, "a", true), mib(1, "disk2.a", true)],
            [128, 256, 128]
        );
        assert_eq!([mib(2, "a", false), mib(2, "disk2.a", true)], [128, 256]);
        assert_eq!(mib(60, "a", true), 256, "a silent node gives its share back");
        assert_eq!(CopyRate::Auto.share(&map, &"a".parse().unwrap(), None) >> 20, 128);
    }
}
