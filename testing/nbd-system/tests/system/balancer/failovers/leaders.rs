//! Triggers failovers.

use std::thread;
use std::time::{Duration, Instant};

use nbd_rpc::v1;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_testkit::{Cluster, Fault};
use tokio::runtime::Runtime;

/// Timeout for a new leader. It is generous because tests run debug builds on busy machines.
const DEADLINE: Duration = Duration::from_secs(30);

/// Retry interval for a leadership transfer, which expires after an election timeout.
const TRANSFER_RETRY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailoverKind {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, then SIGCONT after the failover.
    Freeze,
    /// Breaks the leader's connections to the other replicas.
    CutOff,
    /// Silently holds all traffic between the leader and the other replicas.
    Silence,
    /// An operator requests a leadership transfer.
    Transfer,
    /// SIGTERM.
    Stop,
}

impl FailoverKind {
    pub(crate) const ALL: [Self; 6] =
        [Self::Kill, Self::Freeze, Self::CutOff, Self::Transfer, Self::Silence, Self::Stop];
}

/// Triggers a failover, waits for a new leader, and restores the old one. Returns when all replicas
/// serve.
///
/// # Panics
/// If any step times out.
pub(crate) fn trigger_failover(cluster: &mut Cluster, kind: FailoverKind) {
    let leader = cluster.wait_leader();
    match kind {
        FailoverKind::Kill => cluster.at_mut(leader).kill_9(),
        FailoverKind::Freeze => cluster.at_mut(leader).pause(),
        FailoverKind::CutOff => cluster.network().set_around(leader, Fault::Cut),
        FailoverKind::Silence => cluster.network().set_around(leader, Fault::Hold),
        FailoverKind::Transfer => transfer(cluster, leader),
        FailoverKind::Stop => {
            assert!(cluster.at_mut(leader).terminate().success(), "the stop failed")
        }
    }
    assert!(
        wait_for_new_leader(cluster, leader, DEADLINE),
        "nobody leads {DEADLINE:?} after {kind:?}"
    );
    match kind {
        FailoverKind::Kill | FailoverKind::Stop => cluster.at_mut(leader).start(),
        FailoverKind::Freeze => cluster.at_mut(leader).resume(),
        FailoverKind::CutOff | FailoverKind::Silence => cluster.network().heal(),
        FailoverKind::Transfer => {}
    }
    cluster.wait_until_serving();
}

/// Waits up to `time` for a leader other than `lost`. Returns `false` on a timeout.
fn wait_for_new_leader(cluster: &Cluster, lost: usize, time: Duration) -> bool {
    let started = Instant::now();
    loop {
        if cluster.leader().is_some_and(|leader| leader != lost) {
            return true;
        }
        if started.elapsed() > time {
            return false;
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Requests a transfer to the most up-to-date follower, and retries until it succeeds.
fn transfer(cluster: &Cluster, leader: usize) {
    let (host, port) = cluster.at(leader).grpc_address();
    let runtime = Runtime::new().unwrap();
    let started = Instant::now();
    loop {
        let reply = runtime.block_on(async {
            let channel = nbd_rpc::channel(&format!("{host}:{port}")).unwrap().connect_lazy();
            let to = v1::ShardAddress { cluster: "test".to_owned(), shard: 0, forwarded: false };
            let request = v1::TransferLeadershipRequest { to: Some(to), replica: 0 };
            AdminClient::new(channel).transfer_leadership(request).await
        });
        if wait_for_new_leader(cluster, leader, TRANSFER_RETRY) {
            return;
        }
        assert!(started.elapsed() < DEADLINE, "leadership transfer timed out: {reply:?}");
    }
}
