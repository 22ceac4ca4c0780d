//! Backups, and copies of the cluster.

use serde_json::Value;

use super::super::machine::Machine;
use super::super::site::{QUIET_VOLUME, Site, assert_quiet_volume, attach};
use super::start_other_cluster;

pub(super) const BACK_UP: &str = "Back up all volumes";
pub(super) const RESTORE: &str = "Restore volumes";

/// A backup under load repairs a volume, and fills a cluster with another number of shards.
pub(super) fn restore(site: &mut Site) {
    site.first().run(&format!("nbdctl volume set {QUIET_VOLUME} --description 'the shop'"));
    let before = volumes(site.first());
    site.follow(BACK_UP, 0);
    let mut client = attach("10.0.0.1", QUIET_VOLUME);
    client.write(0, &[0xee; 4096]).expect("spoil the volume");
    client.disconnect().expect("detach");
    site.first()
        .wait_for(&format!("test -z \"$(nbdctl session list -q --volume {QUIET_VOLUME})\""));

    start_other_cluster(site);
    site.follow(RESTORE, 0);
    assert_eq!(volumes(site.first()), before);
    assert_eq!(volumes(site.machine("test-1")), before);
    assert_quiet_volume("10.0.1.1");
}

/// The name, size, labels and description of each volume, sorted by name.
pub(super) fn volumes(machine: &Machine) -> Vec<[Value; 4]> {
    let list = machine.ask("volume list");
    let fields =
        |volume: &Value| ["name", "size", "labels", "description"].map(|f| volume[f].clone());
    let mut volumes: Vec<_> = list.as_array().expect("a list").iter().map(fields).collect();
    volumes.sort_by_key(|[name, ..]| name.to_string());
    volumes
}
