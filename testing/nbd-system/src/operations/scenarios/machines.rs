//! Machines stop, come and go.

use super::super::site::{Site, THREE};
use super::{ROLL_OUT, edited};

pub(super) const STOP: &str = "Stop or reboot a machine";
pub(super) const REPLACE: &str = "Replace a machine";
pub(super) const REPAIRED: &str = "A repaired machine returns";
pub(super) const RENAME: &str = "Rename a node";
pub(super) const NUMBER: &str = "Change the number of replicas";

/// An unsafe stop is refused. A safe one disconnects only the clients of the rebooted machine.
pub(super) fn reboot(site: &mut Site) {
    site.make_leader("nbd-1-2");
    site.machine("nbd-1-3").run("systemctl stop nbd-replica@nbd-1-3");
    site.machine("nbd-1-2").wait_for_text("nbdctl node ok-to-stop nbd-1-2", "nbd-1-3 is down");
    let refused = site.try_follow(STOP, 0);
    assert_eq!(refused.code, Some(3), "{}", refused.text());
    assert!(refused.stderr.contains(&site.quote(STOP, 1)), "{}", refused.text());
    site.machine("nbd-1-2").run("systemctl is-active nbd-replica@nbd-1-2");
    site.machine("nbd-1-3").run("systemctl start nbd-replica@nbd-1-3");
    site.wait_for_voters(&THREE);

    site.follow(STOP, 0);
    site.clients.make_progress();
    site.power_off("nbd-1-2");
    site.machine_mut("nbd-1-2").boot();
    site.follow(STOP, 2);
    site.wait_for_voters(&THREE);
    assert_eq!(site.replica_ids("nbd-1-2"), [2, 2]);
    assert_eq!(site.first().ask("node show nbd-1-2")["cordoned"], false);
}

/// The enabled units bring the cluster back without an operator.
pub(super) fn power_failure(site: &mut Site) {
    for name in THREE {
        site.power_off(name);
    }
    THREE.into_iter().rev().for_each(|name| site.machine_mut(name).boot());
    site.wait_for_voters(&THREE);
}

/// The leader's machine dies, and a machine with another name and address takes its place.
pub(super) fn replace(site: &mut Site) {
    site.make_leader("nbd-1-3");
    site.power_off("nbd-1-3");
    site.clients.make_progress();
    site.add_machine("nbd-1-4");
    let file = edited(&site.cluster_file, "nbd-1-3", "nbd-1-4");
    site.cluster_file = edited(&file, "10.0.0.3", "10.0.0.4");
    site.follow(REPLACE, 0);
    site.follow(ROLL_OUT, 0);
    site.wait_for_voters(&["nbd-1-1", "nbd-1-2", "nbd-1-4"]);
    site.make_leader("nbd-1-4");
}

/// The replaced machine boots with its old file. It votes again only after the operator's command.
pub(super) fn repaired(site: &mut Site) {
    replace(site);
    let assert_stays_out = |site: &Site| {
        let health = "curl -s http://10.0.0.3:11003/health";
        site.machine("nbd-1-3").wait_for_text(health, "nbdctl shard add");
        site.clients.make_progress();
        assert_eq!(site.replica_ids("nbd-1-3"), [0; 0]);
    };
    site.machine_mut("nbd-1-3").boot();
    assert_stays_out(site);
    let machine = site.machine_mut("nbd-1-3");
    machine.run("systemctl stop nbd-replica@$NODE");
    machine.mount_new_disk(&machine.data_directory());
    machine.run("systemctl start nbd-replica@$NODE");
    assert_stays_out(site);

    site.cluster_file = with_node(&site.cluster_file, 4, 3);
    site.follow(ROLL_OUT, 0);
    site.follow(REPAIRED, 0);
    site.wait_for_voters(&["nbd-1-1", "nbd-1-2", "nbd-1-3", "nbd-1-4"]);
    site.make_leader("nbd-1-3");
}

pub(super) fn rename(site: &mut Site) {
    site.cluster_file = edited(&site.cluster_file, "nbd-1-3", "store-3");
    site.follow(RENAME, 0);
    site.machine_mut("nbd-1-3").node = "store-3".to_owned();
    site.follow(ROLL_OUT, 0);
    site.wait_for_voters(&["nbd-1-1", "nbd-1-2", "store-3"]);
    site.make_leader("store-3");
}

/// Five replicas survive the loss of two. On the way back, a removed replica is the leader.
pub(super) fn five_and_back(site: &mut Site) {
    const FIVE: [&str; 5] = ["nbd-1-1", "nbd-1-2", "nbd-1-3", "nbd-1-4", "nbd-1-5"];
    let three = site.cluster_file.clone();
    site.cluster_file = with_node(&with_node(&three, 3, 4), 4, 5);
    FIVE[3..].iter().for_each(|name| site.add_machine(name));
    site.follow(NUMBER, 0);
    site.follow(ROLL_OUT, 0);
    site.wait_for_voters(&FIVE);

    for action in ["stop", "start"] {
        for name in &FIVE[1..3] {
            site.machine(name).run(&format!("systemctl {action} nbd-replica@$NODE"));
        }
        site.clients.make_progress();
    }
    site.wait_for_voters(&FIVE);
    site.make_leader("nbd-1-5");

    site.cluster_file = three;
    site.follow(NUMBER, 1);
    FIVE[3..].iter().for_each(|name| site.destroy(name));
    site.follow(ROLL_OUT, 0);
    site.wait_for_voters(&THREE);
}

/// Adds the node with the number `new` to the file, after the node with the number `last`.
fn with_node(file: &str, last: u8, new: u8) -> String {
    let [name, new_name] = [last, new].map(|number| format!("\"nbd-1-{number}\""));
    let [host, new_host] = [last, new].map(|number| format!("10.0.0.{number}:"));
    let line = file.lines().find(|line| line.contains(&host)).expect("the line of the last node");
    let new_line = line.replace(&name, &new_name).replace(&host, &new_host);
    let file = edited(file, line, &format!("{line}\n{new_line}"));
    edited(&file, &format!("{name}]"), &format!("{name}, {new_name}]"))
}
