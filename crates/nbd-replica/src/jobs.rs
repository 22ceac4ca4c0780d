//! The background work of a shard's leader. Each replica runs all jobs, and they change the shard
//! only while that replica leads.
//!
//! - [`flatten`]: copies inherited data into volumes.
//! - [`expiry`]: closes sessions whose front end never returns.
//! - [`writers`]: measures the silence of single writers.
//! - [`schedules`]: takes and deletes automatic snapshots.
//! - [`purge`]: frees deleted volumes.
//! - [`redirects`]: cleans up unfinished clones and the redirects of deleted ones.
//! - [`pending_snapshots`]: confirms or discards the snapshots of unfinished groups.

mod expiry;
pub(crate) mod flatten;
mod pending_snapshots;
mod purge;
mod redirects;
mod schedules;
mod writers;

use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::KnownCluster;
use nbd_service::tasks;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use self::expiry::close_lost;
use self::redirects::RedirectKeeper;
use crate::config::SnapshotsWhenFull;
use crate::cuts::Leaders;
use crate::history::History;

/// What the jobs need besides their shard.
pub(crate) struct JobParts {
    pub(crate) history: History,
    pub(crate) when_full: SnapshotsWhenFull,
    pub(crate) cluster: KnownCluster,
    pub(crate) addresses: Addresses,
    pub(crate) leaders: Leaders,
    /// The tasks of the node's services, which stop after the groups.
    pub(crate) services: TaskTracker,
    /// Stops the tasks of `services`.
    pub(crate) stop: CancellationToken,
}

/// Starts all jobs of `shard`. [`redirects`] stops with the node's services. The other jobs stop
/// when the shutdown begins. All stop when the replica ends.
pub(crate) fn start(shard: &HostedShard, parts: JobParts) {
    let JobParts { history, when_full, cluster, addresses, leaders, services, stop } = parts;
    let shutdown = &shard.hosting.shutdown;
    shutdown.spawn(flatten::run(shard.clone()));
    shutdown.spawn(expiry::run(shard.clone()));
    shutdown.spawn(writers::run(shard.clone()));
    shutdown.spawn(purge::run(shard.clone(), history.clone()));
    shutdown.spawn(schedules::run(shard.clone(), when_full, history.clone()));
    shutdown.spawn(pending_snapshots::run(shard.clone(), leaders));
    let keeper = RedirectKeeper::new(shard.clone(), history, cluster, addresses);
    let redirects = async move { _ = stop.run_until_cancelled(keeper.run()).await };
    tasks::spawn(services.track_future(redirects));
}
