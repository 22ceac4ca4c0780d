//! Interrupts a round at each of its changes in the standby's cluster.

use std::process::Command;

use nbd_testkit::{noise, tools};
use serde_json::json;

use super::TAKE_SNAPSHOT;
use super::site::{CHUNK, Site, mirrored_with};
use crate::support::gate::{CHANGE, RESPONSE};
use crate::support::small_disk::SmallDisk;
use crate::up::support::exits;

/// Enough for two parts. A slow round takes one after at most 35 MiB, with the data in flight.
const LARGE: u64 = 80 << 20;

const LABEL_SNAPSHOT: &str = "PATCH /api/v1/snapshots";

/// Changes and shrinks the source, so that the next round has all steps. Returns the content
/// before and after that.
fn change(source: &Site, step: u8) -> [Vec<u8>; 2] {
    let old = source.read("ro");
    source.write(&[0, 1 + u64::from(step % 8)], step + 2);
    source.resize(16 * CHUNK - 512 * u64::from(step + 1));
    [old, source.read("ro")]
}

#[track_caller]
fn newest_complete(standby: &Site) -> Vec<u8> {
    let mut snapshots = standby.snapshots();
    snapshots.retain(|it| it["labels"]["cinderblock/mirror-complete"].is_string());
    standby.read(snapshots.last().expect("a complete snapshot")["name"].as_str().unwrap())
}

#[test]
fn a_kill_at_each_step_leaves_a_complete_snapshot() {
    kill_at_each_step(true);
}

#[test]
fn without_a_fill_a_kill_at_each_step_leaves_a_complete_snapshot() {
    kill_at_each_step(false);
}

fn kill_at_each_step(has_fill: bool) {
    let (a, b) = mirrored_with(has_fill);
    for step in 0..100 {
        let states = change(&a, step);
        let Some(mirror) = b.gate.pause(&mut a.mirror(&b, &[]), CHANGE, step.into()) else {
            break;
        };
        mirror.kill();
        assert!(states.contains(&newest_complete(&b)), "step {step}");
        let report = a.round(&b, &[]);
        assert!(report["base"].is_string() && report["saved_as"].is_null(), "{step}: {report}");
    }
    a.wait_idle();
    b.wait_idle();
    a.round(&b, &[]);
    assert_eq!((a.snapshots().len(), b.snapshots().len()), (1, 1));
}

#[test]
fn a_promotion_at_each_step_ends_the_round() {
    promote_at_each_step(true);
}

#[test]
fn without_a_fill_a_promotion_at_each_step_ends_the_round() {
    promote_at_each_step(false);
}

fn promote_at_each_step(has_fill: bool) {
    let (a, b) = mirrored_with(has_fill);
    // The round attaches the standby between these responses.
    let attaching = (6..11).map(|skip| (RESPONSE, skip));
    for (step, (text, skip)) in (0..120).zip(attaching.chain((0..).map(|skip| (CHANGE, skip)))) {
        let states = change(&a, step);
        let Some(mirror) = b.gate.pause(&mut a.mirror(&b, &[]), text, skip) else {
            break;
        };
        b.promote();
        assert!(states.contains(&b.read("ro")), "step {step}");
        b.write(&[0], 255);
        let written = b.read("ro");
        let (code, errors) = mirror.finish();
        assert!(code == 3 || (code == 0 && written.len() == states[1].len()), "{step}: {errors}");
        assert!(b.read("ro") == written, "step {step}: {errors}");
        assert!(states.contains(&newest_complete(&b)), "step {step}");
        assert_eq!(b.labels(), json!({}), "step {step}");
        assert!(b.api.get("/volumes/db")["holder"].is_null(), "step {step}");
        // The number of a volume's rollbacks is limited.
        b.api.delete_volume("db");
        a.round(&b, &[]);
    }
}

#[test]
fn a_mirror_that_is_replaced_at_each_step_does_no_harm() {
    replace_at_each_step(true);
}

#[test]
fn without_a_fill_a_mirror_that_is_replaced_at_each_step_does_no_harm() {
    replace_at_each_step(false);
}

fn replace_at_each_step(has_fill: bool) {
    let (a, b) = mirrored_with(has_fill);
    for step in 0..50 {
        change(&a, 2 * step);
        let Some(mirror) = b.gate.pause(&mut a.mirror(&b, &[]), CHANGE, step.into()) else {
            break;
        };
        b.fence();
        let [_, newest] = change(&a, 2 * step + 1);
        a.round(&b, &["--overwrite"]);
        let (_, errors) = mirror.finish();
        assert!(b.read("ro") == newest && newest_complete(&b) == newest, "step {step}: {errors}");
    }
}

/// Overwrites all of a large source.
fn scribble(source: &Site, seed: u64) {
    let mut client = source.cluster.front().connect("db").unwrap();
    for at in (0..LARGE).step_by(1 << 20) {
        client.write(at, &noise(seed + at, 1 << 20)).unwrap();
    }
    client.disconnect().unwrap();
}

fn large_source(has_fill: bool) -> (Site, Site) {
    let (a, b) = (Site::start(), Site::start());
    b.gate.hide_fills(!has_fill);
    a.api.create_volume("db", LARGE);
    scribble(&a, 1);
    (a, b)
}

fn slow_round(source: &Site, standby: &Site) -> Command {
    source.mirror(standby, &["--limit-rate=8MiB", "--retry-for=2s"])
}

/// Kills a round that has confirmed a part, and returns the end of that part.
fn interrupt(source: &Site, standby: &Site) -> u64 {
    standby.gate.pause_reply(&mut slow_round(source, standby), LABEL_SNAPSHOT).unwrap().kill();
    source.wait_idle();
    let newest = standby.snapshots().pop().unwrap();
    newest["name"].as_str().unwrap().rsplit_once('-').unwrap().1.parse().expect("a part")
}

#[test]
fn a_round_continues_an_interrupted_first_round() {
    for has_fill in [true, false] {
        let (a, b) = large_source(has_fill);
        let end = interrupt(&a, &b);
        b.run("volume promote db", 3, "no complete copy");
        // After this round and the rollback, only the standby differs from the part in chunk 0.
        a.api.create("db", "monday");
        a.write(&[0], 2);
        b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 1).unwrap().kill();
        a.api.roll_back("db", "monday");
        a.write(&[1], 3);
        a.wait_idle();
        assert_eq!(a.round(&b, &[])["transferred"], LARGE - end + 2 * CHUNK);
        assert_eq!(b.snapshots().len(), 1);
        let mut names = a.snapshots();
        names.retain(|it| it["name"].as_str().unwrap().starts_with("mirror-"));
        assert_eq!(names.len(), 1);
    }
}

#[test]
fn a_part_is_no_round_but_outlasts_resizes_and_a_promotion() {
    let (a, b) = large_source(true);
    a.round(&b, &[]);
    let old = b.read("ro");
    scribble(&a, 2);
    let first = interrupt(&a, &b);
    let end = interrupt(&a, &b);
    assert!(end > first && b.read("ro") == old);
    assert_eq!(a.round(&b, &[])["transferred"], LARGE - end);

    let old = b.read("ro");
    scribble(&a, 3);
    let end = interrupt(&a, &b);
    b.promote();
    assert!(b.read("ro") == old);
    b.write(&[0], 9);
    a.resize(end - 512);
    a.resize(LARGE + 512);
    a.round(&b, &["--overwrite"]);
}

#[test]
fn a_full_disk_keeps_no_part() {
    // The first part needs free space for four times its data.
    let disk = match SmallDisk::mount(4 * LARGE) {
        Ok(disk) => disk,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    let (a, b) = (Site::start(), Site::on(&disk));
    a.api.create_volume("db", 4 * LARGE);
    scribble(&a, 1);
    interrupt(&a, &b);
    a.write(&Vec::from_iter(0..4 * LARGE / CHUNK), 2);
    assert!(exits(&mut a.mirror(&b, &[]), 1).1.contains("out of disk space"));
    assert!(b.snapshots().is_empty(), "{:?}", b.snapshots());
}

// Bug: a part took the last free snapshot, and no later round could end.
#[test]
fn a_standby_with_one_free_snapshot_gets_no_part() {
    let (a, b) = large_source(true);
    a.round(&b, &[]);
    (0..254).for_each(|number| _ = b.api.create("db", &format!("own-{number}")));
    scribble(&a, 2);
    exits(&mut slow_round(&a, &b), 0);
    assert!(b.read("ro") == a.read("ro"));
}

#[test]
fn only_a_confirmed_part_of_the_same_snapshot_counts() {
    let (a, b) = large_source(true);
    b.gate.pause(&mut slow_round(&a, &b), LABEL_SNAPSHOT, 0).unwrap().kill();
    assert_eq!(a.round(&b, &[])["transferred"], LARGE);

    scribble(&a, 2);
    interrupt(&a, &b);
    a.write(&[0], 2);
    a.replace_snapshot();
    assert_eq!(a.round(&b, &[])["transferred"], LARGE);

    // The part of the first mirror has a write of the second one, and its original still exists.
    scribble(&a, 3);
    let first = b.gate.pause(&mut slow_round(&a, &b), TAKE_SNAPSHOT, 1).unwrap();
    b.fence();
    a.api.create("db", "monday");
    a.write(&[0], 3);
    a.round(&b, &[]);
    let (code, errors) = first.finish();
    assert!(code != 0 && errors.contains("cannot record the round's progress"), "{errors}");
    a.api.roll_back("db", "monday");
    assert_eq!(a.round(&b, &[])["transferred"], CHUNK);
}
