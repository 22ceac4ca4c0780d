use std::time::Duration;

use jiff::Timestamp;

use super::*;
use crate::machines::Outages;
use crate::objects::Machine;

/// Each step has a list, the seconds since the previous one, and whether machine `a` is then lost.
#[track_caller]
fn check(clock: &str, steps: &[(&Value, u64, bool)]) {
    let now: Timestamp = format!("{clock}-01-01T00:00:00Z").parse().unwrap();
    let mut outages = Outages::new(Duration::from_secs(45));
    for (step, &(list, seconds, is_lost)) in steps.iter().enumerate() {
        let machines: Vec<Machine> = serde_json::from_value(list["items"].clone()).unwrap();
        outages.observe(&machines, Duration::from_secs(seconds), now);
        assert_eq!(outages.is_lost("a"), is_lost, "step {step}");
    }
}

#[test]
fn a_machine_is_lost_after_an_unbroken_outage() {
    let (up, down) = (&machines([true; 3]), &machines([false, true, true]));
    let mut again = down.clone();
    again["items"][0]["status"]["conditions"][0]["lastTransitionTime"] =
        json!("2021-01-01T00:00:00Z");
    check(
        "2030",
        &[(up, 0, false), (down, 5, false), (down, 44, false), (down, 1, true), (&again, 5, false)],
    );
}

#[test]
fn a_new_service_waits_less_but_no_clock_removes_the_wait() {
    let down = &machines([false, true, true]);
    check("2030", &[(down, 0, false), (down, 14, false), (down, 1, true)]);
    check("2010", &[(down, 0, false), (down, 44, false), (down, 1, true)]);
}

#[test]
fn the_wait_starts_again_after_a_general_outage() {
    let (most, one) = (&machines([false, false, true]), &machines([false, true, true]));
    check("2030", &[(most, 0, false), (most, 99, false), (one, 5, false), (one, 45, true)]);
}

#[test]
fn a_deleted_machine_is_lost_and_later_forgotten() {
    let up = &machines([true; 3]);
    let (gone, empty) = (&list(&up["items"].as_array().unwrap()[1..]), &list(&[]));
    check("2030", &[(up, 0, false), (gone, 5, false), (gone, 45, true), (gone, 600, false)]);
    check("2030", &[(up, 0, false), (empty, 5, false), (empty, 45, false)]);
}
