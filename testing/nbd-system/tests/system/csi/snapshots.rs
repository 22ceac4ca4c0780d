//! Snapshots, restores, and what a deletion leaves.

use std::thread;

use nbd_csi::v1::ListSnapshotsRequest;
use nbd_testkit::{name_in_shard, nbdctl, wait_for, wait_until};
use tonic::Code;

use super::driver::{MIB, Site, assert_refused, claim, clone_of};

#[test]
fn snapshots_outlive_their_claim() {
    let site = Site::start();
    let driver = site.driver();
    let volume = driver.create(&claim("pvc", 20 * MIB)).unwrap().volume_id;
    site.swap_byte(&volume, 1);
    let ids = ["first", "second"].map(|name| driver.snapshot(&volume, name).unwrap());
    driver.modify(&volume, &[("snapshots", "monthly:1")]).unwrap();
    wait_until("the automatic snapshot", || site.names("snapshots").len() == 3);

    let page = |starting_token| ListSnapshotsRequest {
        max_entries: 1,
        starting_token,
        ..Default::default()
    };
    let (first, token) = driver.list(page(String::new())).unwrap();
    assert_eq!([first, driver.list(page(token)).unwrap().0].concat(), ids);
    assert_refused(driver.list(page("?".into())), Code::Aborted, "starting_token");

    for suffix in ["", "@ro", "@single"] {
        let client = site.balancer.connect(&format!("{volume}{suffix}")).unwrap();
        assert_refused(driver.delete(&volume), Code::FailedPrecondition, "in use");
        client.disconnect().unwrap();
        wait_until("the end of the session", || site.volume(&volume)["sessions"] == 0);
    }
    assert_eq!(site.volume(&volume)["size"], 20 * MIB);
    site.swap_byte(&volume, 2);
    let clone = driver.create(&clone_of(&volume, claim("clone", 0))).unwrap().volume_id;
    assert_refused(driver.snapshot(&clone, "first"), Code::AlreadyExists, &volume);

    driver.delete(&volume).unwrap();
    assert_eq!(site.names("snapshots"), ["first", "second"]);
    assert_eq!(site.volume(&volume)["size"], 4096);
    assert_refused(driver.create(&clone_of(&volume, claim("late", 0))), Code::NotFound, &volume);
    driver.delete_snapshot(&ids[0]).unwrap();
    let restored = driver.create(&clone_of(&ids[1], claim("restored", 0))).unwrap();
    assert_eq!(restored.capacity_bytes, 20 * MIB);
    driver.delete_snapshot(&ids[1]).unwrap();
    assert_eq!(site.names("volumes"), [&*clone, &restored.volume_id]);
    assert_eq!([site.swap_byte(&restored.volume_id, 0), site.swap_byte(&clone, 0)], [1, 2]);
}

#[test]
fn volumes_and_snapshots_keep_their_handles_in_a_split() {
    let site = Site::start();
    let driver = site.driver();
    let names = ["kubernetes/a", "kubernetes/b"].map(|prefix| name_in_shard(prefix, 0, 2));
    let claims = names.map(|name| claim(&name["kubernetes/".len()..], MIB));
    let volumes = claims.each_ref().map(|claim| driver.create(claim).unwrap().volume_id);
    volumes.iter().for_each(|volume| _ = site.swap_byte(volume, 1));
    let snapshots = volumes.each_ref().map(|volume| driver.snapshot(volume, volume).unwrap());
    let send = |method, path, body| site.control.send(method, path, &[], body).status;
    wait_until("a split", || {
        send("PATCH", "/api/v1/cluster", r#"{"placement":"paused"}"#);
        send("POST", "/api/v1/shards/0/split", "") == 201
    });

    for ((old, volume), snapshot) in claims.iter().zip(&volumes).zip(&snapshots) {
        assert_eq!(&driver.create(old).unwrap().volume_id, volume);
        assert_eq!(&driver.snapshot(volume, volume).unwrap(), snapshot);
        assert_eq!(driver.expand(volume, 32 * MIB).unwrap(), 32 * MIB);
        let restored = driver.create(&clone_of(snapshot, claim(&format!("{}-2", old.name), 0)));
        assert_eq!(site.swap_byte(&restored.unwrap().volume_id, 2), 1);
        driver.delete_snapshot(snapshot).unwrap();
        driver.delete(volume).unwrap();
    }
    assert_eq!((site.names("volumes").len(), site.names("snapshots").len()), (2, 0));
}

#[test]
fn an_imported_snapshot_and_a_rescued_volume_stay() {
    let site = Site::start();
    let driver = site.driver();
    let run = |words: &[&str]| {
        let server = format!("--server=127.0.0.1:{}", site.control.http_address().1);
        let mut command = nbdctl();
        command.env("XDG_STATE_HOME", site.cluster.directory()).args(words).arg(server);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let volume = driver.create(&claim("pvc", MIB)).unwrap().volume_id;
    site.swap_byte(&volume, 1);
    run(&["snapshot", "create", &volume, "manual"]);
    let id = format!("{volume}@manual");
    let import = ListSnapshotsRequest { snapshot_id: id.clone(), ..Default::default() };
    assert_refused(driver.list(import.clone()), Code::FailedPrecondition, "snapshot keep");
    run(&["snapshot", "keep", &id]);
    run(&["snapshot", "create", &volume, "base", "--label=cinderblock/backup=1"]);
    run(&["volume", "set", &volume, "--label=cinderblock/last-backup=2026-01-31T12:00:00Z"]);
    driver.delete(&volume).unwrap();
    assert_eq!(site.names("snapshots"), ["manual"]);
    assert_eq!(site.volume(&volume)["labels"].get("cinderblock/last-backup"), None);
    assert_eq!(driver.list(import).unwrap().0, [&*id]);

    run(&["volume", "rollback", &volume, "manual"]);
    driver.delete_snapshot(&id).unwrap();
    assert_eq!(site.swap_byte(&volume, 0), 1);
}

mod long {
    use super::*;

    #[test]
    fn a_restore_of_a_restore_has_no_limit() {
        let site = Site::start();
        let driver = site.driver();
        let mut volume = driver.create(&claim("pvc", MIB)).unwrap().volume_id;
        site.swap_byte(&volume, 7);
        for generation in 0..20 {
            let name = format!("generation-{generation}");
            let request = clone_of(&driver.snapshot(&volume, &name).unwrap(), claim(&name, 0));
            volume = wait_for("the restore", || match driver.create(&request) {
                Err(status) if status.code() == Code::Aborted => Err(status.to_string()),
                created => Ok(created.unwrap().volume_id),
            });
        }
        assert_eq!(site.swap_byte(&volume, 0), 7);
    }

    #[test]
    fn a_hundred_claims_at_once_leave_nothing() {
        let site = Site::start();
        let driver = site.driver();
        // Like the sidecars, the test repeats a call that misses its deadline in the cluster.
        fn settled<T>(call: impl Fn() -> tonic::Result<T>) -> T {
            wait_for("a final answer", || match call() {
                Err(status) if status.code() == Code::Unavailable => Err(status.to_string()),
                answer => Ok(answer.unwrap()),
            })
        }
        let life = |name: String| {
            let volume = settled(|| driver.create(&claim(&name, MIB))).volume_id;
            let snapshot = settled(|| driver.snapshot(&volume, &name));
            settled(|| driver.delete(&volume));
            settled(|| driver.delete_snapshot(&snapshot));
        };
        thread::scope(|scope| {
            for number in 0..100 {
                scope.spawn(move || life(format!("pvc-{number}")));
            }
        });
        assert!(site.names("volumes").is_empty() && site.names("snapshots").is_empty());
    }
}
