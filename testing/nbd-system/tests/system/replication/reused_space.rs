//! A replica returns after an outage, and its disk cannot hold both its old data and the new data.

use nbd_testkit::{Cluster, NbdClient, Snapshots, tools, wait_until};

use crate::replication::catch_up::is_voter;
use crate::replication::{MIB, assert_pattern, fill, shared_disk};
use crate::support::small_disk::SmallDisk;

/// The node with the small disk.
const SMALL: usize = 2;

/// The small disk holds this much data once, but not twice.
const DATA: u64 = 26 * MIB;

struct Setup {
    api: Snapshots,
    cluster: Cluster,
    _disk: SmallDisk,
}

impl Setup {
    /// Creates the volumes `new` and `old`. A resync copies them in this order.
    fn start() -> Option<Self> {
        let disk = SmallDisk::mount(80 * MIB).map_err(|why| tools::skip(file!(), &why)).ok()?;
        let mut cluster =
            shared_disk::builder().argument("--backlog-bytes-max=0").replicas(3).prepare();
        cluster.at_mut(SMALL).set_data_directory(&disk.path().join("data"));
        cluster.nodes().iter_mut().for_each(|node| node.spawn());
        cluster.wait_until_serving();
        let api = Snapshots::of(&cluster);
        api.create_volume("new", 4 * DATA);
        api.create_volume("old", DATA);
        Some(Self { api, cluster, _disk: disk })
    }

    fn connect(&self, volume: &str) -> NbdClient {
        self.cluster.at(0).connect(volume).unwrap()
    }

    /// Runs `change` while the small node is stopped. Then writes more than a log holds.
    fn during_outage(&mut self, change: impl FnOnce(&Self)) {
        self.cluster.wait_until_equal();
        assert!(self.cluster.at_mut(SMALL).terminate().success());
        self.cluster.wait_leader();
        change(self);
        let mut client = self.connect("new");
        (0..17).for_each(|_| fill(&mut client, 0, MIB, 1));
        self.cluster.at_mut(SMALL).spawn();
    }

    /// Waits until the small node has caught up. Returns whether it has kept its replica id.
    fn catches_up(&self) -> bool {
        self.cluster.wait_until_equal();
        wait_until("the small node to vote", || is_voter(self.cluster.at(SMALL)));
        let shard = self.api.get("/shards/0");
        shard["members"].as_array().unwrap().iter().all(|it| it["replica"].as_u64() <= Some(3))
    }
}

#[test]
fn a_deleted_volume_makes_room_for_a_resync() {
    let Some(mut setup) = Setup::start() else { return };
    fill(&mut setup.connect("old"), 0, DATA, 1);
    setup.during_outage(|setup| {
        setup.api.delete_volume("old");
        fill(&mut setup.connect("new"), 0, DATA, 1);
    });
    assert!(setup.catches_up());
}

#[test]
fn a_deleted_snapshot_and_trims_make_room_for_a_resync() {
    let Some(mut setup) = Setup::start() else { return };
    let (mut old, part) = (setup.connect("old"), 10 * MIB);
    fill(&mut old, 0, part, 1);
    setup.api.create("old", "kept");
    fill(&mut old, 0, part, 2);
    let deleted = setup.api.create("old", "deleted");
    fill(&mut old, 0, part, 3);
    setup.during_outage(|setup| {
        setup.api.delete(&deleted);
        old.trim(0, part).unwrap();
        // This fits only if both the deletion and the trim free their space first.
        fill(&mut setup.connect("new"), 0, DATA, 1);
    });
    assert!(setup.catches_up());
    assert_pattern(&mut setup.connect("old@kept"), 0, part, 1);
}

#[test]
fn a_replica_without_room_for_a_flattened_volume_and_its_parent_joins_again() {
    let Some(mut setup) = Setup::start() else { return };
    fill(&mut setup.connect("old"), 0, DATA, 1);
    setup.api.clone_volume("old", "clone");
    setup.during_outage(|setup| {
        setup.api.flatten("clone");
        setup.api.delete_volume("old");
    });
    assert!(!setup.catches_up(), "the parent was freed before the flattened volume had arrived");
}

mod long {
    use super::*;

    #[test]
    fn a_resync_that_waits_for_space_is_reported_and_limits_nobody() {
        let Some(mut setup) = Setup::start() else { return };
        fill(&mut setup.connect("old"), 0, MIB, 1);
        setup.api.clone_volume("old", "clone");
        setup.during_outage(|setup| fill(&mut setup.connect("new"), 0, 2 * DATA, 1));
        wait_until("a warning that names the cause and the remedy", || {
            let health = setup.api.get("/cluster/health").to_string();
            health.contains("waits for disk space") && health.contains("empty data directory")
        });
        let mut client = setup.connect("new");
        fill(&mut client, 2 * DATA, 4 * MIB, 1);
        setup.api.flatten("clone");
        client.trim(0, 4 * DATA).unwrap();
        // Whether the replica keeps its id depends on when it learns of the flatten.
        setup.catches_up();
    }
}
