//! Snapshots of several claims at one instant.

use nbd_csi::v1::{self, VolumeGroupSnapshot};
use nbd_testkit::{name_in_shard, wait_until};
use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, Unavailable};
use tonic::Result;

use super::driver::{Driver, MIB, Site, assert_refused, claim, clone_of, map};
use super::encryption::encrypted;

impl Site {
    /// A plain claim in the first shard, and an encrypted one in the second.
    pub(super) fn two_claims(&self, driver: &Driver) -> [String; 2] {
        wait_until("the format level of groups", || {
            self.control.get("/api/v1/cluster/upgrade").json()["level"].as_u64() >= Some(7)
        });
        let name = |prefix, shard| name_in_shard(prefix, shard, 2).replace("kubernetes/", "");
        [
            claim(&name("kubernetes/data", 0), 20_000_000),
            encrypted(&name("kubernetes/log", 1), 30 * MIB),
        ]
        .map(|request| driver.create(&request).unwrap().volume_id)
    }
}

impl Driver {
    pub(super) fn take_group(&self, name: &str, volumes: &[String]) -> Result<VolumeGroupSnapshot> {
        let request = v1::CreateVolumeGroupSnapshotRequest {
            name: name.into(),
            source_volume_ids: volumes.into(),
            parameters: map(&[("csi.storage.k8s.io/volumegroupsnapshot/name", "nightly")]),
        };
        let reply = self.call("GroupController/CreateVolumeGroupSnapshot", request);
        reply.map(|it: v1::CreateVolumeGroupSnapshotResponse| it.group_snapshot.unwrap())
    }

    fn get_group(&self, id: &str, members: &[String]) -> Result<VolumeGroupSnapshot> {
        let (group_snapshot_id, snapshot_ids) = (id.into(), members.into());
        let request = v1::GetVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids };
        let reply = self.call("GroupController/GetVolumeGroupSnapshot", request);
        reply.map(|it: v1::GetVolumeGroupSnapshotResponse| it.group_snapshot.unwrap())
    }

    pub(super) fn delete_group(&self, id: &str, members: &[String]) -> Result<()> {
        let (group_snapshot_id, snapshot_ids) = (id.into(), members.into());
        let request = v1::DeleteVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids };
        self.call("GroupController/DeleteVolumeGroupSnapshot", request)
    }
}

/// The ids of the group and of its members.
pub(super) fn ids(group: &VolumeGroupSnapshot) -> (String, Vec<String>) {
    let members = group.snapshots.iter().map(|it| it.snapshot_id.clone());
    (group.group_snapshot_id.clone(), members.collect())
}

#[test]
fn a_group_outlives_its_claims_and_takes_their_volumes_with_it() {
    for time in ["0s", "1h"] {
        let site = Site::keeping(time);
        let driver = site.driver();
        let mut volumes = site.two_claims(&driver);
        site.swap_byte(&volumes[0], 7);
        let name = "groupsnapshot-6d1f0c52-7a0e-4b7b-9c55-0f3f6f1f2a11";
        let group = driver.take_group(name, &volumes).unwrap();
        let (id, members) = ids(&group);
        site.swap_byte(&volumes[0], 8);
        let found = group
            .snapshots
            .iter()
            .map(|it| (&it.source_volume_id, it.size_bytes, &it.group_snapshot_id));
        assert_eq!(
            Vec::from_iter(found),
            [(&volumes[0], 20_000_000, &id), (&volumes[1], 30 * MIB, &id)]
        );

        volumes.reverse();
        for volume in &volumes {
            driver.delete(volume).unwrap();
        }
        assert_eq!(driver.take_group(name, &volumes).unwrap(), group);
        assert_eq!(driver.get_group(&id, &members).unwrap(), group);
        assert_refused(driver.take_group("late", &volumes), NotFound, "no volume");
        let data = driver.create(&clone_of(&members[0], claim("a", MIB))).unwrap().volume_id;
        driver.create(&clone_of(&members[1], encrypted("b", MIB))).unwrap();
        for _ in 0..2 {
            driver.delete_group(&id, &members).unwrap();
        }
        assert_refused(driver.get_group(&id, &members), NotFound, "no group");
        assert_eq!(site.names("volumes"), ["kubernetes/a", "kubernetes/b"]);
        assert_eq!(site.swap_byte(&data, 0), 7);
    }
}

#[test]
fn a_wrong_request_for_a_group_changes_nothing() {
    let site = Site::start();
    let driver = site.driver();
    let volumes = site.two_claims(&driver);
    let (id, members) = ids(&driver.take_group("monday", &volumes).unwrap());
    let alone = [driver.snapshot(&volumes[0], "alone").unwrap()];
    let with = |other| vec![volumes[0].clone(), other];
    for (name, volumes, code, cause) in [
        ("", volumes.to_vec(), InvalidArgument, "name"),
        ("a", Vec::new(), InvalidArgument, "source_volume_ids"),
        ("a", with(format!("{}@luks", volumes[0])), InvalidArgument, "twice"),
        ("a", (0..65).map(|n| n.to_string()).collect(), InvalidArgument, "at most 64"),
        ("a", with("missing".to_owned()), NotFound, "missing"),
        ("monday", volumes[..1].to_vec(), AlreadyExists, "monday"),
        ("alone", volumes[..1].to_vec(), AlreadyExists, "alone"),
    ] {
        assert_refused(driver.take_group(name, &volumes), code, cause);
    }
    assert_refused(driver.snapshot(&volumes[0], "monday"), AlreadyExists, "group");
    for wrong in [&members[..1], &[], &[&members[..], &alone[..]].concat()] {
        assert_refused(driver.get_group(&id, wrong), InvalidArgument, "snapshot_ids");
        assert_refused(driver.delete_group(&id, wrong), InvalidArgument, "snapshot_ids");
    }
    for unknown in ["no/id", "0000000000000000", "0000000000000001"] {
        assert_refused(driver.get_group(unknown, &[]), NotFound, "no group");
        driver.delete_group(unknown, &members).unwrap();
    }
    assert_eq!(site.names("snapshots").len(), 3);

    driver.delete_snapshot(&members[0]).unwrap();
    assert_refused(driver.get_group(&id, &members), FailedPrecondition, "lacks");
    driver.delete_group(&id, &members).unwrap();
    assert_eq!(site.names("snapshots"), ["alone"]);
}

#[test]
fn a_silent_shard_is_no_missing_member() {
    let mut site = Site::start();
    let driver = site.driver();
    let volumes = site.two_claims(&driver);
    let (id, members) = ids(&driver.take_group("monday", &volumes).unwrap());
    site.cluster.at_mut(1).kill_9();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_refused(driver.take_group("new", &volumes), Unavailable, ""));
        scope.spawn(|| assert_refused(driver.get_group(&id, &members), Unavailable, ""));
        assert_refused(driver.delete_group(&id, &members), Unavailable, "");
    });
}
