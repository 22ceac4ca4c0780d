//! Volumes with schedules, parents, hidden snapshots and writers.

use nbd_model::limits::SNAPSHOTS_PER_VOLUME_MAX;
use nbd_testkit::{Cluster, wait_until};

use super::{Operator, assert_shows};
use crate::control::api::{get, wait_for};

#[test]
fn a_schedule_that_takes_no_snapshot_is_a_warning() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    operator.run("volume create db --size 8MiB", 0);
    // The hidden snapshot of the clone takes the last place.
    operator.run("volume clone db test", 0);
    for _ in 1..SNAPSHOTS_PER_VOLUME_MAX {
        assert_eq!(operator.0.send("POST", "/api/v1/volumes/db/snapshots", &[], "{}").status, 201);
    }
    operator.run("volume set db --snapshots hourly:24", 0);
    operator.wait_for_warnings("schedule", &["schedule_overdue"]);
    assert_shows(&operator.run("health", 0), &["volume \"db\" is overdue", "flatten clones"]);
    assert_shows(&operator.run("volume show db", 0), &["Overdue: hidden snapshots"]);
    assert_shows(&operator.page("/volumes/show?name=db"), &["snapshot is overdue"]);
    let overdue = || cluster.node().metric(r#"snapshots_automatic_overdue{shard="0"}"#);
    wait_until("the metric", || overdue() == Some(1.0));

    operator.run("volume set db --snapshots none", 0);
    operator.wait_for_warnings("schedule", &[]);
    wait_until("the metric to fall", || overdue() == Some(0.0));
}

#[test]
fn the_list_of_volumes_names_parents_and_adds_up_to_the_total() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    let run = |words| operator.run(words, 0);
    let write = |name| cluster.node().connect(name).unwrap().write(0, &vec![1; 1 << 20]).unwrap();
    let wait_for_total = |mib: u64| {
        wait_for(&operator.0, "volumes", |list| {
            let volumes = list["items"].as_array().unwrap().iter();
            let used = volumes.flat_map(|it| [&it["allocated"], &it["snapshots"]["allocated"]]);
            used.map(|bytes| bytes.as_u64().unwrap()).sum::<u64>() == mib << 20
        });
        wait_for(&operator.0, "cluster", |it| it["allocated"] == mib << 20);
    };
    run("volume create vm --size 8MiB");
    write("vm");
    run("snapshot create vm base");
    run("volume clone vm@base a");
    run("volume clone vm@base b");
    run("volume rollback vm base --force");
    assert_shows(&run("volume list --prefix vm"), &["2 1MiB - ok vm@base"]);
    assert_shows(&run("volume show a"), &["Allocated: 0 of its own"]);
    for path in ["/volumes", "/volumes/show?name=a"] {
        assert_shows(&operator.page(path), &["of its own", "name=vm\">vm@base</a>"]);
    }
    assert_shows(&operator.page("/volumes/show?name=vm"), &["name=b\">b</a>"]);
    let taken = &get(&operator.0, "snapshots")["items"][0]["created"];
    let second = &taken.as_str().unwrap()[.."2026-01-31T12:00:00".len()];
    assert_shows(&run("snapshot list"), &["TAKEN", second]);

    let id = &get(&operator.0, "volumes/vm")["id"];
    let form = format!("/console/volumes/delete?name=vm&id={}", id.as_str().unwrap());
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    let deleted = operator.0.send("POST", &form, &headers, "with_snapshots=true&when_unused=true");
    assert_eq!(deleted.status, 303, "{deleted:?}");
    wait_for_total(1);
    write("a");
    run("volume clone a c");
    assert_shows(&run("volume show a"), &["Hidden: 1 snapshot"]);
    run("volume rm a --force");
    wait_for_total(2);
    run("volume rm b");
    wait_for_total(2);
    assert_shows(&run("volume show c"), &["in snapshots of deleted volumes"]);
    assert_shows(&run("volume list"), &["(deleted)@(hidden)"]);
    run("volume flatten c");
    wait_for_total(1);
}

#[test]
fn a_volume_names_the_writer_that_holds_it_without_a_session() {
    let cluster = Cluster::builder().replicas(1).start();
    let (operator, writer) = (Operator::of(&cluster), format!("{:032x}", 7));
    operator.run("volume create db --size 8MiB", 0);
    drop(cluster.node().connect(&format!("db@single:{writer}")).unwrap());
    let volume = wait_for(&operator.0, "volumes/db", |it| it["sessions"] == 0);
    assert_shows(&operator.run("volume show db", 0), &[&format!("Held by: writer {writer}")]);
    assert_shows(&operator.page("/volumes/show?name=db"), &[&writer]);
    let form = format!("/volumes/delete?name=db&id={}", volume["id"].as_str().unwrap());
    assert_shows(&operator.page(&form), &["A single writer holds it.", "name=\"force\""]);
}
