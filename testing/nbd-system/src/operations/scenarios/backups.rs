//! Backups, and copies of the cluster.

use serde_json::Value;

use super::super::machine::Machine;
use super::super::site::{QUIET_VOLUME, Site, THREE, assert_quiet_volume, attach};
use super::{edited, start_other_cluster};

pub(super) const BACK_UP: &str = "Back up all volumes";
pub(super) const RESTORE: &str = "Restore volumes";
pub(super) const COPY: &str = "Run a copy beside production";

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

/// Commands and writes stay in their cluster, also if the copy has the addresses of production.
pub(super) fn copy(site: &mut Site) {
    let production = volumes(site.first());
    site.follow(COPY, 0);
    site.wait_for_voters(&THREE);
    ["test-1", "test-2", "test-3"].into_iter().for_each(|name| site.add_machine(name));
    site.test_cluster_file = edited(&site.cluster_file, "10.0.0.", "10.0.1.");
    site.follow(COPY, 1);
    let (original, copy) = (site.first(), site.machine("test-1"));
    assert_ne!(original.run("nbdctl cluster id"), copy.run("nbdctl cluster id"));
    assert_eq!(volumes(copy), production);
    assert_quiet_volume("10.0.1.1");

    attach("10.0.1.1", QUIET_VOLUME).write(0, &[0xee; 4096]).expect("write to the copy");
    copy.run("nbdctl volume list --output name | xargs -n 1 nbdctl volume rm --force");
    copy.run("nbdctl volume create only-copy --size 1MiB; nbdctl node drain nbd-1-2 --wait");
    assert_eq!(volumes(original), production);
    assert_eq!(original.ask("node show nbd-1-2")["cordoned"], false);
    original.run("nbdctl volume create only-production --size 1MiB");
    assert_eq!(copy.run("nbdctl volume list --output name"), "only-copy\n");
    let production = volumes(original);

    // All three services of this machine now call production, except for the node's own address.
    copy.run(
        "sed -i '/nbd-1-1/! s/10.0.1./10.0.0./g' /etc/cinderblock/cluster.toml
        systemctl restart nbd-replica@$NODE
        sed -i 's/10.0.1./10.0.0./g' /etc/cinderblock/cluster.toml
        systemctl restart nbd-lb nbd-control",
    );
    copy.wait_for_text("curl -s http://127.0.0.1:8080/health", "cluster ID");
    copy.wait_for_text("nbdctl health", "cluster ID");
    for command in [
        "volume rm vol1 --force",
        "volume create stray --size 1MiB",
        "export vol1 x --retry-for 1s",
    ] {
        let outcome = copy.try_run(&format!("nbdctl {command}"));
        assert_ne!(outcome.code, Some(0), "{command}: {}", outcome.text());
    }
    assert_eq!(volumes(original), production);
    site.wait_for_voters(&THREE);
    assert_eq!(THREE.map(|name| site.replica_ids(name)), [[1, 1], [2, 2], [3, 3]]);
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
