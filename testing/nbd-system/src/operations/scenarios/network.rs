//! Links fail, and addresses change.

use super::super::site::{QUIET_VOLUME, Site, THREE, assert_quiet_volume};
use super::super::wait_until;
use super::{ROLL_OUT, edited};

pub(super) const CAUSE: &str = "Find the cause of a problem";
pub(super) const NEW_ADDRESS: &str = "Change the address of a machine";
pub(super) const FLOATING: &str = "A floating address";
pub(super) const FORWARDER: &str = "A forwarder on the client's machine";

/// The leader's machine drops these packets: those that it receives, and those that it sends.
const FAULTS: [(&str, &str); 4] = [
    ("iifname eth0 drop", "oifname eth0 drop"),
    ("iifname eth0 drop", ""),
    ("ip saddr 10.0.0.1 drop", "ip daddr 10.0.0.1 drop"),
    ("iifname eth0 numgen random mod 5 == 0 drop", ""),
];

/// `health` names the machine with the wrong file. The support bundle names a node that is down.
pub(super) fn wrong_address(site: &mut Site) {
    let machine = site.machine("nbd-1-3");
    machine.prepare_edit("cluster.toml", &edited(&site.cluster_file, "10.0.0.2:", "10.0.0.22:"));
    machine.run("editor /etc/cinderblock/cluster.toml; systemctl restart nbd-replica@$NODE");
    let warning = site.quote(CAUSE, 1);
    wait_until("health names the wrong address", || {
        let output = site.try_follow(CAUSE, 0).text();
        if output.contains(warning.trim_end()) { Ok(()) } else { Err(output) }
    });
    site.clients.make_progress();
    site.follow(CAUSE, 2);
    site.wait_for_voters(&THREE);
    site.first().wait_for("nbdctl health --output json | jq -e '.warnings == []'");

    site.machine("nbd-1-3").run("systemctl stop nbd-replica@$NODE");
    site.follow(CAUSE, 3);
    let read = |file| site.first().run(&format!("tar -xOf bundle.tar support-bundle/{file}"));
    assert!(read("missing.txt").contains("nbd-1-3"));
    assert!(read("nodes/nbd-1-2/settings.txt").contains("nbd-1-2"));
}

/// All clients get answers during each fault, and the cluster is whole again after it.
pub(super) fn faults(site: &mut Site) {
    for (input, output) in FAULTS {
        site.make_leader("nbd-1-3");
        site.machine("nbd-1-3").drop_packets(input, output);
        site.clients.make_progress();
        site.machine("nbd-1-3").pass_packets();
        site.wait_for_voters(&THREE);
    }
}

/// The node keeps its replicas, and all control APIs and load balancers reach it.
pub(super) fn new_address(site: &mut Site) {
    site.first().run("nbdctl node drain nbd-1-3 --wait");
    let machine = site.machine_mut("nbd-1-3");
    machine.run("systemctl stop nbd-replica@$NODE");
    machine.power_off();
    machine.address = [0, 33];
    machine.boot();
    site.cluster_file = edited(&site.cluster_file, "10.0.0.3:", "10.0.0.33:");
    site.follow(NEW_ADDRESS, 0);
    site.follow(ROLL_OUT, 0);
    site.wait_for_voters(&THREE);
    site.make_leader("nbd-1-3");
    assert_eq!(site.replica_ids("nbd-1-3"), [3, 3]);
    for name in THREE {
        site.machine(name).wait_for("nbdctl health");
        assert_eq!(site.machine(name).ask("node show nbd-1-3")["grpc"], "10.0.0.33:11002");
    }
    site.final_address = "10.0.0.33";
}

/// The address leaves a machine that fails, and then a machine whose load balancer stops.
pub(super) fn floating_address(site: &mut Site) {
    const ADDRESS: &str = "10.0.0.100";
    let holder = |site: &Site| {
        wait_until("one machine serves at the floating address", || {
            let holds = |name: &&str| {
                let machine = site.machine(name);
                machine.is_on() && machine.run("ip address").contains(ADDRESS)
            };
            let holders: Vec<&str> = THREE.into_iter().filter(holds).collect();
            let is_ready = |name| {
                site.machine(name).try_run("nbdctl probe http://127.0.0.1:8080/readyz").code
                    == Some(0)
            };
            match holders[..] {
                [name] if is_ready(name) => Ok(name),
                _ => Err(format!("{holders:?} have it")),
            }
        })
    };
    let example = site.first().run("cat /usr/share/cinderblock/keepalived.conf");
    for name in THREE {
        site.machine(name).run("mkdir /etc/keepalived");
        site.machine(name).prepare_edit("keepalived.conf", &edited(&example, "/24", "/16"));
    }
    site.follow(FLOATING, 0);
    let first = holder(site);
    assert_quiet_volume(ADDRESS);

    site.power_off(first);
    let second = holder(site);
    assert_quiet_volume(ADDRESS);
    site.machine_mut(first).boot();
    site.wait_for_voters(&THREE);

    site.clients.stop();
    site.machine(second).run("systemctl stop nbd-lb");
    assert_ne!(holder(site), second);
    site.final_address = ADDRESS;
}

/// The address of the client works while either load balancer is gone.
pub(super) fn forwarder(site: &mut Site) {
    site.add_machine("client-1");
    site.follow(FORWARDER, 0);
    site.machine("client-1").wait_for("nbdctl probe http://127.0.0.1:8089/readyz");
    site.first().run(&format!("nbdctl export {QUIET_VOLUME} /mnt/backups/expected.img"));
    for name in &THREE[..2] {
        site.power_off(name);
        let copy = format!("nbdctl export {QUIET_VOLUME} - | cmp - /mnt/backups/expected.img");
        site.machine("client-1").run(&copy);
        site.machine_mut(name).boot();
        site.wait_for_voters(&THREE);
    }
}
