//! Processes find their cluster after its addresses have changed, or have gone to another cluster.

use std::process::Command;

use nbd_testkit::{binary, tools, wait_until};

use super::join::{builder, grpc, map_with};
use super::steps::{assert_filled, automatic, fill, wait_for_stored_map, when_ready};

#[test]
fn a_node_starts_although_its_first_contact_belongs_to_another_cluster() {
    let (mut cluster, mut other) = (builder(&[&["a"]]).start(), builder(&[&["a"]]).start());
    let b = cluster.add_node("b", &[]);
    wait_for_stored_map(cluster.at(b), |map| map.nodes.len() == 2);
    other.wait_for_map();
    cluster.at_mut(b).set_argument(&other.join_flag());
    cluster.at_mut(b).restart();
    assert!(cluster.at(b).stderr().contains("ignoring --join"), "{}", cluster.at(b).tail());
}

#[test]
fn a_changed_join_flag_overrules_the_saved_map() {
    let mut clusters = [(); 2].map(|()| builder(&[&["a"]]).start());
    let state = clusters[0].directory().join("state");
    for (seed, cluster) in (1..).zip(&mut clusters) {
        automatic(cluster, "auto");
        fill(cluster.at(0), "v", 1, seed);
        let flag = format!("--state-dir={}", state.display());
        let balancer = cluster.balancer_with(&[&flag, &cluster.join_flag()]);
        assert_filled(&balancer, "v", seed);
        wait_until("the saved map", || state.join("last-map").exists());
    }
}

mod long {
    use super::*;

    #[test]
    fn a_node_takes_the_zone_and_a_lasting_address_of_its_machine() {
        let probe = ["--net", "ip", "-6", "address", "add", "fd00:9::5", "dev", "lo"];
        if !Command::new("unshare").args(probe).status().is_ok_and(|it| it.success()) {
            return tools::skip(file!(), "needs network namespaces with IPv6, and ip");
        }
        let [programs, ..] = ["nbdctl", "nbd-replica", "nbd-control"].map(binary);
        let (mut script, directory) = (Command::new("unshare"), tempfile::tempdir().unwrap());
        script.args(["--net", "--mount", "bash", "-c", include_str!("machine.sh"), "machine.sh"]);
        script.arg(programs.parent().unwrap()).current_dir(&directory);
        let (_, log) = crate::up::support::exits(&mut script, 0);
        assert!(log.contains("has lost the node's address 192.0.2.2"), "{log}");
    }

    #[test]
    fn load_balancers_and_control_apis_outlast_their_first_contacts() {
        let mut cluster = builder(&[&["a"]]).start();
        let (operator, join) = (automatic(&mut cluster, "auto"), cluster.join_flag());
        let directory = cluster.directory().to_owned();
        let state = |name: &str| format!("--state-dir={}", directory.join(name).display());
        let takeover = format!("--takeover={}", directory.join("lb.sock").display());
        let mut running = cluster.balancer_with(&[&takeover]);
        let mut balancers =
            [cluster.balancer_with(&[&state("0")]), cluster.balancer_with(&[&state("1"), &join])];
        let mut controls =
            [cluster.control_with(&[&state("2")]), cluster.control_with(&[&state("3"), &join])];
        let forgetful = crate::views::Operator(cluster.control_without_files());
        fill(&running, "v", 1, 1);
        let mut client = running.connect("v").unwrap();
        cluster.add_node("b", &[]);
        operator.wait_for_warnings("stale_contacts", &[]);
        when_ready(&operator, "node remove a");
        // Of all processes, only `running` and `forgetful` keep no map.
        forgetful.wait_for_warnings("stale_contacts", &["stale_contacts"; 2]);
        drop(forgetful);
        operator.run("operation watch remove-a", 0);
        cluster.at_mut(0).kill_9();

        let successor = || {
            let mut successor = cluster.prepare_balancer(&[&takeover]);
            successor.set_argument("--nbd=127.0.0.1:0");
            successor.set_argument("--http=127.0.0.1:0");
            successor.spawn();
            successor
        };
        let _next = successor();
        assert!(running.wait_exit().success());
        client.read(0, 4096).unwrap();
        // An earlier release passes no map on, and must then keep its clients.
        let mut lost = cluster.prepare_balancer(&[]);
        lost.spawn();
        let passed = directory.join("lb.sock.map");
        wait_until("a blocked file", || {
            std::fs::remove_file(&passed).is_ok() && std::fs::create_dir(&passed).is_ok()
        });
        let mut blind = successor();
        assert_eq!(blind.wait_exit().code(), Some(1));
        assert!(
            blind.stderr().contains("keeps its clients") && !lost.is_ready(),
            "{}",
            blind.tail()
        );
        client.read(0, 4096).unwrap();

        for is_address_reused in [false, true] {
            if is_address_reused {
                cluster.at_mut(0).wipe();
                cluster.at_mut(0).start();
                fill(cluster.at(0), "v", 1, 2);
                fill(cluster.at(0), "foreign", 1, 2);
                wait_for_stored_map(cluster.at(0), |_| true);
            }
            for (balancer, control) in balancers.iter_mut().zip(&mut controls) {
                balancer.restart();
                assert_filled(balancer, "v", 1);
                control.restart();
                assert_eq!(control.get("/api/v1/volumes/foreign").status, 404);
            }
        }
    }

    #[test]
    fn the_removal_of_the_last_start_contact_causes_a_warning() {
        let mut cluster = builder(&[&["a"]]).start();
        automatic(&mut cluster, "auto");
        let join = cluster.join_flag().replace("127.0.0.1", "localhost");
        let mut control = cluster.control_without_files();
        control.kill_9();
        control.set_argument(&join);
        control.start();
        let operator = crate::views::Operator(control);
        ["b", "c"].into_iter().for_each(|node| _ = cluster.add_node(node, &[]));
        when_ready(&operator, "node remove c --wait");
        operator.wait_for_warnings("stale_contacts", &[]);
        let text = operator.run("node remove a --wait", 0);
        assert!(text.contains("the control API would not find the cluster"), "{text}");
    }

    #[test]
    fn a_cluster_starts_after_all_its_addresses_have_changed() {
        let mut cluster = builder(&[&["a", "b", "c"]]).start();
        automatic(&mut cluster, "paused");
        fill(cluster.at(0), "v", 1, 1);
        for node in cluster.nodes() {
            wait_for_stored_map(node, |map| map.placement.follows_map());
        }
        // One common address is enough.
        for contacts in [3, 1] {
            cluster.nodes().iter_mut().for_each(|node| node.kill_9());
            cluster.nodes().iter_mut().for_each(|node| node.relocate());
            let addresses: Vec<_> = cluster.nodes().iter().map(grpc).collect();
            for node in cluster.nodes() {
                node.use_join(&format!("--join={}", addresses[..contacts].join(",")));
                node.spawn();
            }
            map_with(cluster.at(2), |map| {
                map.nodes.values().map(|it| &it.addresses.grpc).eq(&addresses)
            });
            assert_filled(cluster.at(2), "v", 1);
        }
    }
}
