//! Data disks are replaced, missing or moved.

use std::time::Duration;

use nbd_testkit::{ConnectOptions, NbdClient};

use super::super::clients::NBD_PORT;
use super::super::site::{QUIET_VOLUME, Site, THREE};

pub(super) const REPLACE: &str = "Start with a new disk";
pub(super) const MISSING: &str = "A machine boots without its data disk";
pub(super) const ALL_MISSING: &str = "All machines boot without their data disks";
pub(super) const MOVE: &str = "Move a data directory";

const DATA: &str = "/var/lib/cinderblock/nbd-1-3";

pub(super) fn replace(site: &mut Site) {
    site.make_leader("nbd-1-3");
    site.follow(REPLACE, 0);
    site.machine_mut("nbd-1-3").mount_new_disk(DATA);
    site.follow(REPLACE, 1);
    wait_for_new_replicas(site, 4);
    site.make_leader("nbd-1-3");
}

/// The node joins with the directory below the mount point. Then its outdated disk returns.
pub(super) fn missing(site: &mut Site) {
    site.power_off("nbd-1-3");
    site.machine_mut("nbd-1-3").boot_without_disks();
    wait_for_new_replicas(site, 4);

    let machine = site.machine("nbd-1-3");
    machine.run(&format!("systemctl stop nbd-replica@$NODE; find {DATA} -mindepth 1 -delete"));
    machine.run("sh /etc/mount-disks; systemctl start nbd-replica@$NODE");
    machine.wait_for_text("curl -s http://10.0.0.3:11003/health", "was replaced");
    site.follow(MISSING, 0);
    wait_for_new_replicas(site, 5);
    site.make_leader("nbd-1-3");
}

/// The empty nodes form no cluster. The clients keep trying to attach, and would detect empty
/// volumes.
pub(super) fn all_missing(site: &mut Site) {
    THREE.into_iter().for_each(|name| site.power_off(name));
    THREE.into_iter().for_each(|name| site.machine_mut(name).boot_without_disks());
    let reason = site.quote(ALL_MISSING, 0);
    for (number, name) in (1..).zip(THREE) {
        let health = format!("curl -s http://10.0.0.{number}:11003/health");
        site.machine(name).wait_for_text(&health, reason.trim_end());
        site.machine(name).wait_for_text("journalctl --unit nbd-replica@$NODE", reason.trim_end());
    }
    assert_eq!(site.first().try_run("nbdctl health").code, Some(4));
    let timeout = Duration::from_secs(3);
    let options = ConnectOptions { export: QUIET_VOLUME.to_owned(), timeout, ..Default::default() };
    assert!(NbdClient::connect_with(("10.0.0.1", NBD_PORT), &options).is_err());

    for name in THREE {
        site.machine(name).run("sh /etc/mount-disks");
    }
    site.follow(ALL_MISSING, 1);
    site.wait_for_voters(&THREE);
    assert_eq!(THREE.map(|name| site.replica_ids(name)), [[1, 1], [2, 2], [3, 3]]);
}

/// The node keeps its replicas, and finds the new directory after a reboot too.
pub(super) fn move_directory(site: &mut Site) {
    site.machine_mut("nbd-1-3").mount_new_disk("/srv/cinderblock");
    site.follow(MOVE, 0);
    site.power_off("nbd-1-3");
    site.machine_mut("nbd-1-3").boot();
    site.wait_for_voters(&THREE);
    site.make_leader("nbd-1-3");
    assert_eq!(site.replica_ids("nbd-1-3"), [3, 3]);
    assert_eq!(site.machine("nbd-1-3").run(&format!("ls -A {DATA}")), "");
}

/// Waits until `nbd-1-3` votes under this replica id in both shards.
fn wait_for_new_replicas(site: &Site, id: u64) {
    super::super::wait_until(&format!("nbd-1-3 has replica {id}"), || {
        let ids = site.replica_ids("nbd-1-3");
        if ids == [id, id] { Ok(()) } else { Err(format!("{ids:?}")) }
    });
    site.wait_for_voters(&THREE);
}
