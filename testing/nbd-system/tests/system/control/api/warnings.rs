//! The causes that `/cluster/health` names.

use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_system::chaos::Disks;
use nbd_testkit::{Cluster, Fault, free_port, tools};
use serde_json::Value;

use crate::control::api::{control, get, wait_for};

/// The kind, node and peer of each warning about speed, links or clocks. How full the disk is
/// depends on the machine.
fn causes(health: &Value) -> Vec<String> {
    let describe = |warning: &Value| {
        let words = ["kind", "node", "peer"].map(|field| warning[field].as_str());
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    let causes = health["warnings"].as_array().unwrap().iter().map(describe);
    let kinds = ["disk_slow", "disk_hung", "link_down", "clock_skew"];
    causes.filter(|cause| kinds.iter().any(|kind| cause.starts_with(kind))).collect()
}

// Goal: a cut is named in both directions, a wrong address in one, and a dead node in none.
#[test]
fn broken_links_are_named() {
    let mut cluster = Cluster::builder().replicas(3).proxied().prepare();
    let file = cluster.at(2).data_directory().with_file_name("cluster.toml");
    let (right, wrong) = (cluster.network().port(2, 0), free_port());
    let text = fs::read_to_string(&file).unwrap();
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    cluster.wait_until_serving();
    let control = control(&cluster);
    wait_for(&control, "cluster/health", |it| it["status"] == "ok" && causes(it).is_empty());

    cluster.at_mut(2).kill_9();
    fs::write(&file, text.replace(&format!(":{right}\""), &format!(":{wrong}\""))).unwrap();
    cluster.at_mut(2).spawn();
    cluster.network().set_between(0, 1, Fault::Cut);
    let expected =
        ["link_down nbd-1-1 nbd-1-2", "link_down nbd-1-2 nbd-1-1", "link_down nbd-1-3 nbd-1-1"];
    let health = wait_for(&control, "cluster/health", |health| causes(health) == expected);
    let message = format!("nbd-1-3 cannot reach nbd-1-1 at 127.0.0.1:{wrong}: ");
    assert!(health["warnings"].to_string().contains(&message), "{health}");

    cluster.network().heal();
    wait_for(&control, "cluster/health", |health| causes(health) == expected[2..]);
    cluster.at_mut(0).kill_9();
    assert_eq!(causes(&get(&control, "cluster/health")), [""; 0]);
}

// Goal: under load, a slow disk and a hung disk are named, and the healthy disk is not.
#[test]
fn slow_and_hung_disks_are_named() {
    /// How long each write to the slow disk waits.
    const DELAY: Duration = Duration::from_secs(1);
    let mut cluster = Cluster::builder().replicas(3).argument("--log-segment-bytes=4MiB").prepare();
    let mut disks = match Disks::mount(2, None) {
        Ok(disks) => disks,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    for index in 0..2 {
        cluster.at_mut(index).set_data_directory(&disks.path(index).join("data"));
    }
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    cluster.wait_until_serving();
    let control = control(&cluster);
    let mut client = cluster.at(2).connect("volume").unwrap();
    // The thread ends with the cluster.
    thread::spawn(move || while client.write(0, &[1; 4096]).is_ok() {});
    wait_for(&control, "cluster/health", |it| it["status"] == "ok" && causes(it).is_empty());

    disks.freeze(1).unwrap();
    let started = Instant::now();
    loop {
        disks.freeze(0).unwrap();
        let frozen = Instant::now();
        let health = get(&control, "cluster/health");
        if causes(&health) == ["disk_slow nbd-1-1", "disk_hung nbd-1-2"] {
            break;
        }
        assert!(started.elapsed().as_secs() < 60, "{health}");
        thread::sleep(DELAY.saturating_sub(frozen.elapsed()));
        disks.thaw(0).unwrap();
    }
    let pending = cluster.at(1).metric("log_write_pending_seconds");
    assert!(pending > Some(1.0), "{pending:?}");
    (0..2).for_each(|index| disks.thaw(index).unwrap());
    wait_for(&control, "cluster/health", |health| causes(health).is_empty());
}
