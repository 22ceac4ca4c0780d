//! A Docker daemon and the volume plugin, both in the guest. `scenarios/docker.sh` has the checks.

use std::fs;

use nbd_testkit::{Cluster, binary};

use crate::kernel::long::{rig, run_guest, scripts};

#[test]
fn data_outlasts_its_container_the_plugin_and_a_replica() {
    run(&["common.sh", "docker-calls.sh", "docker.sh"]);
}

#[test]
fn encrypted_data_outlasts_them_too_and_needs_its_key() {
    run(&["common.sh", "luks.sh", "docker-calls.sh", "docker.sh", "docker-keys.sh"]);
}

fn run(names: &[&str]) {
    let Some(rig) = rig() else { return };
    let mut cluster = Cluster::builder().replicas(3).start();
    let (mut balancers, mut control) =
        ([cluster.balancer(), cluster.balancer()], cluster.control());
    let script = cluster.directory().join("scenario");
    fs::write(&script, scripts(names)).unwrap();
    let flags = [
        "--packages=docker.io".to_owned(),
        "--mem=1536".to_owned(),
        format!("--file={}:nbdctl", binary("nbdctl").display()),
        format!("--set=PORT0={}", balancers[0].nbd_address().1),
        format!("--set=PORT1={}", balancers[1].nbd_address().1),
        format!("--set=API_PORT={}", control.http_address().1),
    ];
    let output = run_guest(rig, script.to_str().unwrap(), &flags, |mark| match mark {
        "kill-leader" => {
            let leader = cluster.wait_leader();
            cluster.at_mut(leader).kill_9();
        }
        "kill-api" => control.kill_9(),
        "start-api" => control.start(),
        "kill-balancers" => balancers.iter_mut().for_each(|it| it.kill_9()),
        "start-balancer" => balancers[0].start(),
        _ => panic!("unknown mark {mark}"),
    });
    println!("{output}");
}
