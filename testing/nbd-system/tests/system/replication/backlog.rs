//! A node that was away gets only the writes that it has missed.

use nbd_testkit::{Cluster, wait_until};

use crate::replication::catch_up::resynced;
use crate::replication::{MIB, builder, fill};

fn sum(cluster: &Cluster, metric: &str) -> f64 {
    (0..3).filter_map(|at| cluster.at(at).metric(metric)).sum()
}

#[test]
fn a_rebooted_leader_receives_only_the_missed_writes() {
    let mut cluster = builder().start();
    cluster.wait_until_serving();
    fill(&mut cluster.node().connect("volume").unwrap(), 0, 64 * MIB, 0);
    cluster.wait_until_equal();
    let away = cluster.wait_leader();
    cluster.at_mut(away).kill_9();
    let mut client = cluster.at(cluster.wait_leader()).connect("volume").unwrap();
    // A part of each chunk, and a few direct writes. With its padding, this exceeds the log.
    for chunk in 0..1024_u64 {
        client.write(chunk << 16, &[7; 24 << 10]).unwrap();
        if chunk.is_multiple_of(128) {
            fill(&mut client, chunk << 16, MIB, 1);
        }
    }
    cluster.at_mut(away).start();
    cluster.wait_until_equal();
    assert_eq!(resynced(cluster.at(away)), 0.0);
    let sent_mib = sum(&cluster, "backlog_sent_bytes_total") / f64::from(1 << 20);
    assert!((8.0..=64.0).contains(&sent_mib), "{sent_mib} MiB were sent for 32 MiB of writes");
    wait_until("the backlogs to be deleted", || sum(&cluster, "backlog_bytes") == 0.0);
}
