//! Tests the control API against real replicas, with and without node failures.

mod addresses;
mod console;
mod failures;
mod input;
mod members;
mod old_copies;
mod process;
mod proxy;
mod reload;
mod resources;
mod schemathesis;
mod shard_count;
mod tokens;
mod warnings;
mod writers;

use nbd_testkit::{Cluster, ServerProcess};
use serde_json::Value;

/// 2 shards of 3 replicas each.
pub(crate) fn cluster() -> Cluster {
    let shards: [&[&str]; 2] =
        [&["nbd-1-1", "nbd-1-2", "nbd-1-3"], &["nbd-2-1", "nbd-2-2", "nbd-2-3"]];
    let mut cluster = Cluster::builder().shards(&shards).start();
    cluster.wait_until_serving();
    cluster
}

/// Starts a control API that allows the `Host` header of [`nbd_testkit::http`].
pub(crate) fn control(cluster: &Cluster) -> ServerProcess {
    control_with(cluster, &[])
}

/// Like [`control`], with additional flags.
fn control_with(cluster: &Cluster, flags: &[&str]) -> ServerProcess {
    cluster.control_with(&[&["--allowed-host=test"], flags].concat())
}

/// Creates numbered volumes until one lands on `shard`, and returns its name.
pub(crate) fn name_on(control: &ServerProcess, shard: u64, prefix: &str) -> String {
    for number in 0..64 {
        let name = format!("{prefix}{number}");
        let created = create(control, &name);
        if created["shard"] == shard {
            return name;
        }
    }
    panic!("no name on shard {shard}");
}

#[track_caller]
pub(crate) fn create(control: &ServerProcess, name: &str) -> Value {
    let body = format!(r#"{{"name":"{name}","size":8388608}}"#);
    let answer = control.send("POST", "/api/v1/volumes", &[], &body);
    assert_eq!(answer.status, 201, "{answer:?}");
    answer.json()
}

/// Gets a resource and expects status 200.
#[track_caller]
pub(crate) fn get(control: &ServerProcess, path: &str) -> Value {
    let answer = control.get(&format!("/api/v1/{path}"));
    assert_eq!(answer.status, 200, "{path}: {answer:?}");
    answer.json()
}

/// Polls a resource until it satisfies `condition`.
#[track_caller]
pub(crate) fn wait_for(
    control: &ServerProcess,
    path: &str,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    let started = std::time::Instant::now();
    loop {
        let answer = control.get(&format!("/api/v1/{path}"));
        if answer.status == 200 && condition(&answer.json()) {
            return answer.json();
        }
        assert!(started.elapsed().as_secs() < 60, "{path} stays {answer:?}");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}
