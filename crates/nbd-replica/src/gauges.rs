//! Periodically updates the gauges for follower state, volume usage and disk size.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use metrics::{Gauge, gauge};
use nbd_consensus::{PeerStatus, Role};
use nbd_model::ShardId;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::metrics::float;
use nbd_service::workers::spawn_blocking;
use tokio::time::MissedTickBehavior;
use tracing::debug;

use crate::copy_ages;

/// Interval between updates of the follower gauges. Shorter than a scrape interval.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(2);

/// The usage gauges are updated only on every n-th tick, because that scans all unflushed chunks.
const USAGE_EVERY: u32 = 5;

/// Value of a member gauge after this replica loses leadership or the member leaves. A series lasts
/// as long as the process, so NaN marks it as unused.
const UNSET: f64 = f64::NAN;

/// The follower gauges of one shard.
#[derive(Default)]
struct MemberGauges {
    /// The liveness and lag gauges, by node name.
    known: BTreeMap<String, (Gauge, Gauge)>,
}

/// Updates the gauges of a replica. Never returns.
pub(crate) async fn watch(group: GroupHandle) {
    let mut members = MemberGauges::default();
    let mut ticks = tokio::time::interval(MEMBERS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in (0..USAGE_EVERY).cycle() {
        ticks.tick().await;
        members.update(&group).await;
        if number == 0 {
            update_usage(&group).await;
            update_copy_ages(&group).await;
        }
    }
}

/// Updates the size of the disk. Never returns.
pub(crate) async fn watch_disk(data_dir: PathBuf) {
    let disk = gauge!("store_disk_bytes");
    loop {
        update_disk_size(&disk, data_dir.clone()).await;
        tokio::time::sleep(MEMBERS_INTERVAL * USAGE_EVERY).await;
    }
}

/// Resets the gauges of a replica whose tasks have ended.
pub(crate) fn reset(shard: ShardId) {
    // Queries add these up over nodes, which NaN would spoil.
    let zero = [
        "raft_role",
        "shard_sessions",
        "snapshots_automatic_overdue",
        "resync_done_bytes",
        "resync_size_bytes",
        "resync_eta_seconds",
        "shard_provisioned_bytes",
        "shard_allocated_bytes",
        "shard_preserved_bytes",
        "shard_snapshots",
    ];
    let unset = ["raft_term", "raft_committed", "raft_applied"].map(|name| (name, UNSET));
    for (name, value) in zero.map(|name| (name, 0.0)).into_iter().chain(unset) {
        gauge!(name, "shard" => shard.to_string()).set(value);
    }
    copy_ages::set_gauges(shard, &[]);
}

impl Drop for MemberGauges {
    fn drop(&mut self) {
        for (alive, lag) in self.known.values() {
            alive.set(UNSET);
            lag.set(UNSET);
        }
    }
}

impl MemberGauges {
    async fn update(&mut self, group: &GroupHandle) {
        let leads = group.status().role == Role::Leader;
        // A stopped group has no followers.
        let status = if leads { group.details().await.ok() } else { None };
        let replicas = group.reader().replicas();
        let node_of = |peer: &PeerStatus| {
            let info = replicas.iter().find(|info| info.id == peer.replica)?;
            Some(info.node.to_string())
        };
        let peers = status.iter().flat_map(|status| &status.peers);
        let now: BTreeMap<String, &PeerStatus> =
            peers.filter_map(|peer| Some((node_of(peer)?, peer))).collect();
        for (_, (alive, lag)) in self.known.iter().filter(|(node, _)| !now.contains_key(*node)) {
            alive.set(UNSET);
            lag.set(UNSET);
        }
        let committed = status.as_ref().map_or(0, |status| status.committed.0);
        for (node, peer) in now {
            let (alive, lag) = self.known.entry(node).or_insert_with_key(|node| {
                let (shard, member) = (group.shard().to_string(), node.clone());
                let labels = [("shard", shard), ("member", member)];
                (gauge!("raft_member_alive", &labels), gauge!("raft_member_lag_entries", &labels))
            });
            alive.set(f64::from(u8::from(peer.active)));
            lag.set(float(committed.saturating_sub(peer.matched.0)));
        }
    }
}

async fn update_usage(group: &GroupHandle) {
    let (shard, reader) = (group.shard().to_string(), group.reader().clone());
    let provisioned = float(reader.provisioned_bytes());
    gauge!("shard_provisioned_bytes", "shard" => shard.clone()).set(provisioned);
    gauge!("shard_snapshots", "shard" => shard.clone()).set(float(reader.snapshot_count() as u64));
    gauge!("shard_preserved_bytes", "shard" => shard.clone()).set(float(reader.preserved_total()));
    let result = spawn_blocking(move || reader.stored().allocated_total());
    match result.await {
        Ok(Ok(bytes)) => gauge!("shard_allocated_bytes", "shard" => shard).set(float(bytes)),
        // Client reads get the same database error, and report it.
        Ok(Err(error)) => debug!(shard, %error, "cannot count allocated bytes"),
        Err(error) => debug!(shard, %error, "cannot count allocated bytes"),
    }
}

/// Only the leader reports ages, because the labels of a follower can be out of date.
async fn update_copy_ages(group: &GroupHandle) {
    let reader = group.reader().clone();
    let ages = match group.status().role == Role::Leader && reader.has_copied_volumes() {
        true => spawn_blocking(move || copy_ages::of(&reader, None)).await.unwrap_or_default(),
        false => Vec::new(),
    };
    copy_ages::set_gauges(group.shard(), &ages);
}

async fn update_disk_size(disk: &Gauge, data_dir: PathBuf) {
    let result = spawn_blocking(move || rustix::fs::statvfs(&data_dir)).await;
    if let Ok(Ok(found)) = result {
        disk.set(float(found.f_blocks.saturating_mul(found.f_frsize)));
    }
}
