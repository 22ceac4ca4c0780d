//! Interrupts a round at each of its changes in the standby's cluster.

use serde_json::json;

use super::site::{CHUNK, Site, mirrored_with};
use crate::support::gate::{CHANGE, RESPONSE};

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
