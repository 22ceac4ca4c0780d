//! Sessions are closed after their client or front end is gone.

use std::thread;
use std::time::Duration;

use nbd_testkit::{Cluster, Fault, wait_until};

use super::builder;

/// The number of open sessions at the leader.
fn open_sessions(cluster: &Cluster) -> Option<f64> {
    let leader = cluster.leader()?;
    cluster.at(leader).metric(r#"shard_sessions{shard="0"}"#)
}

// Goal: the sessions of a dead node expire, but the session of an idle client does not.
#[test]
fn sessions_of_a_front_end_that_never_returns_expire() {
    let mut cluster = builder().argument("--session-expiry=2s").start();
    cluster.wait_until_serving();
    let [lost, kept] = cluster.followers()[..] else { panic!("two of three follow") };
    let mut lost_client = cluster.at(lost).connect("v").unwrap();
    let mut idle_client = cluster.at(kept).connect("v").unwrap();
    lost_client.write(0, &[1; 4096]).unwrap();
    idle_client.write(8192, &[2; 4096]).unwrap();
    wait_until("two sessions", || open_sessions(&cluster) == Some(2.0));
    cluster.at_mut(lost).kill_9();
    wait_until("one session", || open_sessions(&cluster) == Some(1.0));
    thread::sleep(Duration::from_secs(3));
    assert_eq!(idle_client.read(0, 4096).unwrap(), [1; 4096], "the idle client must still work");
    idle_client.write(8192, &[3; 4096]).unwrap();
    assert_eq!(idle_client.read(8192, 4096).unwrap(), [3; 4096]);
}

// Regression: a client that disconnected from a leader without a majority leaked its session. This
// blocked volume deletion for an hour.
#[test]
fn a_client_that_leaves_while_there_is_no_majority_leaves_no_session() {
    let mut cluster = builder().proxied().start();
    cluster.wait_until_serving();
    let leader = cluster.wait_leader();
    let mut client = cluster.at(leader).connect("v").unwrap();
    client.write(0, &[1; 4096]).unwrap();
    wait_until("a session", || open_sessions(&cluster) == Some(1.0));
    cluster.network().set_around(leader, Fault::Hold);
    // The leader does not know yet that it has lost its majority.
    drop(client);
    wait_until("another leader", || cluster.leader().is_some_and(|now| now != leader));
    cluster.network().heal();
    wait_until("no session", || open_sessions(&cluster) == Some(0.0));
}
