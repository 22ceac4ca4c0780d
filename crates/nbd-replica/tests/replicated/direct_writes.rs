//! Large writes go to the data file once, and the log gives their slots back.

use nbd_testkit::{Cluster, NbdClient};

use crate::repair::{corrupt_reads, flip_byte};
use crate::{MIB, assert_pattern, builder, fill, wait_until};

fn metric(cluster: &Cluster, name: &str) -> [f64; 3] {
    [0, 1, 2].map(|at| cluster.at(at).metric(name).unwrap_or_default())
}

/// Starts a cluster in which each log has a reserve of slots.
fn start() -> (Cluster, NbdClient) {
    let mut cluster = builder().start();
    cluster.wait_until_serving();
    let mut client = cluster.at(cluster.wait_leader()).connect("volume").unwrap();
    wait_until("the logs to get slots", || {
        fill(&mut client, 0, MIB, 0);
        metric(&cluster, "log_slot_bytes").iter().all(|bytes| *bytes > 0.0)
    });
    (cluster, client)
}

#[test]
fn a_damaged_slot_of_the_log_is_repaired_and_an_idle_log_keeps_no_slot() {
    let (cluster, mut client) = start();
    // The later writes push the first one out of the log's cache.
    fill(&mut client, MIB, 6 * MIB, 3);
    let leader = cluster.at(cluster.wait_leader());
    let file = leader.data_directory().join("data");
    wait_until("the block to be stored", || !crate::repair::copies(&file, MIB).is_empty());
    flip_byte(&file, MIB);
    wait_until("a read of the damaged block", || {
        assert_pattern(&mut client, MIB, 6 * MIB, 3);
        corrupt_reads(leader) >= 1.0
    });
    wait_until("the repair", || {
        let before = corrupt_reads(leader);
        assert_pattern(&mut client, MIB, 6 * MIB, 3);
        corrupt_reads(leader) == before
    });
    wait_until("the recall", || metric(&cluster, "log_slot_bytes") == [0.0; 3]);
    cluster.wait_until_equal();
}

#[test]
fn a_follower_gets_direct_writes_from_logs_that_were_killed() {
    let (mut cluster, mut client) = start();
    let away = cluster.followers()[0];
    cluster.at_mut(away).kill_9();
    fill(&mut client, 0, 3 * MIB, 1);
    drop(client);
    (0..3).filter(|at| *at != away).for_each(|at| cluster.at_mut(at).kill_9());
    (0..3).for_each(|at| cluster.at_mut(at).spawn());
    cluster.wait_until_serving();
    cluster.wait_until_equal();
    assert_pattern(&mut cluster.at(away).connect("volume").unwrap(), 0, 3 * MIB, 1);
}
