//! Three machines with three disks each. Each disk has its own small file system.

use std::time::Instant;

use nbd_testkit::nbd_tls::Tls;

use super::super::machine::Machine;
use super::super::site::{QUIET_VOLUME, Site, THREE};

const SET_UP: &str = "Set up machines with several disks";
const ADD: &str = "Add a disk";
const REMOVE: &str = "Remove a disk";
const FAILED: &str = "Replace a failed disk";

pub(super) const SECTIONS: &[(&str, usize)] = &[(SET_UP, 1), (ADD, 1), (REMOVE, 1), (FAILED, 1)];

/// The nodes count their real file systems, which a log of the default size would half fill.
const SMALL_LOG: &str = "sed -i /NBD_CAPACITY/d /etc/cinderblock/replica.env
    echo NBD_LOG_BYTES_MAX=64MiB >> /etc/cinderblock/replica.env
    echo NBD_CHECKPOINT_LOG_BYTES=16MiB >> /etc/cinderblock/replica.env";

pub(super) fn set_up(site: &mut Site) {
    for name in THREE {
        site.add_machine(name);
        site.machine(name).run(SMALL_LOG);
        (1..=3)
            .for_each(|disk| site.machine_mut(name).mount_loop_disk(&format!("/srv/nvme{disk}")));
    }
    let started = Instant::now();
    site.follow(SET_UP, 0);
    println!("from three machines with three disks to three copies: {:.1?}", started.elapsed());
    let root = site.first().path("/var/lib/cinderblock/tls/root");
    site.clients.tls = Some(Tls::open_client(&root).expect("read a TLS directory"));
    site.first().run(&format!("nbdctl volume create {QUIET_VOLUME} --size 64MiB"));
    site.fill_quiet_volume();
    site.start_clients_at(THREE[0], "10.0.0.1");
    site.first().run("nbdctl cluster set --replace-after 5s");
}

pub(super) fn lose_and_replace_disks(site: &mut Site) {
    heal_failed_disk(site);
    boot_with_wrong_mounts(site);
    add_and_remove(site);
    outlive_first_disks(site);
}

/// The disk of the leader fails under clients of the same machine, which stay connected.
fn heal_failed_disk(site: &mut Site) {
    let node = "disk2.nbd-1-3";
    site.start_clients_at("nbd-1-3", "10.0.0.3");
    let shard = site.first().ask("shard show 0");
    let mut members = shard["members"].as_array().into_iter().flatten();
    if let Some(old) = members.find(|it| it["node"] == "nbd-1-3" || it["node"] == "disk3.nbd-1-3") {
        site.first().run(&format!("nbdctl shard replace 0 {} {node} --wait", old["replica"]));
    }
    site.transfer(0, node);
    let (machine, started) = (site.machine("nbd-1-3"), Instant::now());
    machine.fail_disk("/srv/nvme2");
    let check = "nbdctl shard show 0 --json | jq -e";
    machine.wait_for(&format!("{check} 'all(.members[]; .node != \"{node}\")'; nbdctl health"));
    println!("from the failure of a disk to three copies: {:.1?}", started.elapsed());
    machine.wait_for_text("nbdctl health", &format!("`nbdctl disk rm {node}`"));
    site.clients.make_progress();

    machine.run(&format!("systemctl stop nbd-replica@{node}"));
    site.machine_mut("nbd-1-3").mount_loop_disk("/srv/nvme2");
    assert!(site.follow(FAILED, 0).contains(&format!("{node} runs")));
    site.first().wait_for("nbdctl health --strict");
}

/// Each wrong mount stops only its own node, and no directory is used by another one.
fn boot_with_wrong_mounts(site: &mut Site) {
    let swap = "s/nvme1$/x/; s/nvme2$/nvme1/; s/x$/nvme2/";
    for (edit, states) in [("/nvme1$/d", "down up up"), (swap, "down down up")] {
        site.machine("nbd-1-2").run(&format!("sed -i.right '{edit}' /etc/mount-disks"));
        site.machine_mut("nbd-1-2").power_off();
        site.machine_mut("nbd-1-2").boot();
        let machine = site.machine("nbd-1-2");
        machine.run("mv /etc/mount-disks.right /etc/mount-disks");
        machine.wait_for(&format!(
            "nbdctl probe http://10.0.0.2:8080/readyz
            nbdctl disk list --server 10.0.0.2:8090 --no-headers > /tmp/disks
            test \"$(grep ^$NODE /tmp/disks | tr -s ' ' | cut -d ' ' -f 3 | xargs)\" = '{states}'
            nbdctl health"
        ));
    }
    site.machine_mut("nbd-1-2").power_off();
    site.machine_mut("nbd-1-2").boot();
    site.first().wait_for("nbdctl health --strict");
}

fn add_and_remove(site: &mut Site) {
    for (dir, code) in [("/srv/nvme4", 3), ("/srv/nvme1/../nvme3/more", 64)] {
        let refused = site.first().try_run(&format!("nbdctl disk add {dir}"));
        assert_eq!(refused.code, Some(code), "{}", refused.text());
    }
    site.machine_mut(THREE[0]).mount_loop_disk("/srv/nvme4");
    assert!(site.follow(ADD, 0).contains("disk4.nbd-1-1 runs"));
    site.follow(REMOVE, 0);
    assert_stopped(site.first(), "disk2.nbd-1-1");
    site.clients.make_progress();
}

fn outlive_first_disks(site: &mut Site) {
    for name in THREE {
        site.first().wait_for("nbdctl health");
        site.machine("nbd-1-2").run(&format!("nbdctl disk rm {name} --wait"));
    }
    site.first().run("nbdctl disk rm $NODE");
    THREE[..2].iter().for_each(|name| assert_stopped(site.machine(name), name));
    site.clients.make_progress();
    site.clients.expect_restarts();
    let restarted = site.first().run("nbdctl health --wait > /dev/null; nbdctl cluster restart");
    assert_eq!(restarted.lines().count(), 6, "{restarted}");

    site.machine_mut("nbd-1-3").mount_loop_disk("/srv/nvme4");
    site.machine("nbd-1-3").run(&format!(
        "nbdctl disk add /srv/nvme4
        nbdctl repo init /mnt/backups/prod --key-file /tmp/prod.key
        chown -R cinderblock: /mnt/backups/prod
        nbdctl repo add shared /mnt/backups/prod --key-file /tmp/prod.key
        nbdctl job add nightly --repo shared --every 24h
        nbdctl job run nightly --wait
        nbdctl export {QUIET_VOLUME} /tmp/copy.img"
    ));
    assert_stopped(site.machine("nbd-1-3"), "nbd-1-3");
    site.clients.stop();
    site.first().run("nbdctl ca rotate");
    let root = site.first().path("/var/lib/cinderblock/tls/root");
    site.clients.tls = Some(Tls::open_client(&root).expect("read a TLS directory"));
    site.first().wait_for("nbdctl health --strict");
}

fn assert_stopped(machine: &Machine, node: &str) {
    let states = machine.try_run(&format!(
        "systemctl is-active nbd-replica@{node} || systemctl is-enabled nbd-replica@{node}"
    ));
    assert_eq!(states.stdout, "inactive\ndisabled\n");
}
