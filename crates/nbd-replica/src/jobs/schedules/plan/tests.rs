use jiff::Timestamp;
use nbd_model::snapshot::KEEP_LABEL;
use nbd_model::{Labels, LogIndex, VolumeId, is_snapshot_name};

use super::*;

const HOUR: u64 = 3_600_000;

fn ms(time: &str) -> u64 {
    time.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned()
}

/// One volume, and a leader that does what the plan says.
struct Volume {
    schedule: Schedule,
    snapshots: Vec<SnapshotInfo>,
    taken: u64,
}

impl Volume {
    fn new(schedule: &str) -> Self {
        Self { schedule: schedule.parse().unwrap(), snapshots: Vec::new(), taken: 0 }
    }

    fn take(&mut self, name: &str, created_ms: u64, is_automatic: bool) {
        self.taken += 1;
        self.snapshots.push(SnapshotInfo {
            id: VolumeId(1 + self.taken),
            volume: VolumeId(1),
            branch: VolumeId(1),
            index: LogIndex(self.taken),
            name: name.into(),
            size: 4096,
            labels: std::sync::Arc::default(),
            created_ms,
            key: 0,
            fingerprint: 0,
            is_automatic,
            parent: None,
            is_hidden: false,
            group: None,
        });
    }

    fn check(&mut self, now_ms: u64) {
        let slot = Periods::at(now_ms).slot(self.schedule);
        if let Some(slot) = slot.filter(|slot| is_due(self.schedule, *slot, &self.snapshots)) {
            self.take(&slot.name(), now_ms, true);
        }
        let old: Vec<_> = expired(self.schedule, &self.snapshots).iter().map(|it| it.id).collect();
        self.snapshots.retain(|it| !old.contains(&it.id));
    }

    /// Checks twice an hour, up to and including `last`.
    fn run(&mut self, first: &str, last: &str) {
        (ms(first)..=ms(last)).step_by(1_800_000).for_each(|now| self.check(now));
    }

    fn names(&self) -> Vec<&str> {
        self.snapshots.iter().map(|it| it.name.trim_start_matches("auto-")).collect()
    }
}

#[test]
fn a_slot_is_named_after_its_start_in_utc() {
    for (schedule, time, name) in [
        ("hourly:1 daily:1", "2026-12-18T04:59:59Z", "auto-2026-12-18T04"),
        ("daily:1", "2026-12-18T01:00:00+02:00", "auto-2026-12-17T00"),
        ("weekly:1", "2027-01-03T23:00:00Z", "auto-2026-12-28T00"),
        ("weekly:1 monthly:1", "2027-01-03T23:00:00Z", "auto-2027-01-01T00"),
        ("monthly:1", "2028-02-29T12:00:00Z", "auto-2028-02-01T00"),
        ("weekly:1", "1970-01-01T00:00:00Z", "auto-1969-12-29T00"),
    ] {
        assert_eq!(Periods::at(ms(time)).slot(schedule.parse().unwrap()).unwrap().name(), name);
    }
    assert!(is_snapshot_name(
        &Periods::at(u64::MAX).slot("hourly:1".parse().unwrap()).unwrap().name()
    ));
}

#[test]
fn each_rule_keeps_the_first_snapshot_of_its_last_periods() {
    let mut volume = Volume::new("hourly:2 daily:2 weekly:2 monthly:2");
    volume.take("mine", 0, false);
    volume.run("2026-11-29T10:10:00Z", "2026-12-18T04:40:00Z");
    let months = ["mine", "2026-11-29T10", "2026-12-01T00"];
    let weeks = ["2026-12-07T00", "2026-12-14T00"];
    let days_and_hours = ["2026-12-17T00", "2026-12-18T00", "2026-12-18T03", "2026-12-18T04"];
    assert_eq!(volume.names(), [&months[..], &weeks, &days_and_hours].concat());
    assert_eq!(volume.taken, 1 + 18 * 24 + 19, "one snapshot an hour");
}

#[test]
fn missed_slots_lead_to_one_snapshot() {
    let mut volume = Volume::new("daily:3");
    volume.run("2026-12-01T00:00:00Z", "2026-12-03T00:00:00Z");
    volume.run("2026-12-20T15:00:00Z", "2026-12-20T23:30:00Z");
    assert_eq!(volume.names(), ["2026-12-02T00", "2026-12-03T00", "2026-12-20T00"]);
}

#[test]
fn a_wrong_clock_costs_one_snapshot_for_each_that_it_takes() {
    for wrong in [0, ms("2100-01-01T00:00:00Z"), u64::MAX] {
        let mut volume = Volume::new("hourly:4");
        volume.run("2026-12-18T00:00:00Z", "2026-12-18T03:00:00Z");
        // Two leaders take turns, and one of them has the wrong time.
        for _ in 0..10 {
            volume.check(wrong);
            volume.check(ms("2026-12-18T03:30:00Z"));
        }
        assert_eq!(volume.names()[..3], ["2026-12-18T01", "2026-12-18T02", "2026-12-18T03"]);
        // A snapshot from the future neither stops the schedule nor stays for ever.
        volume.run("2026-12-18T04:00:00Z", "2026-12-18T07:00:00Z");
        assert_eq!((volume.names()[0], volume.snapshots.len()), ("2026-12-18T04", 4));
    }
}

#[test]
fn a_new_schedule_applies_to_old_snapshots_and_none_keeps_all() {
    let mut volume = Volume::new("hourly:9");
    volume.run("2026-12-18T05:00:00Z", "2026-12-18T08:00:00Z");
    volume.schedule = Schedule::NONE;
    volume.check(ms("2027-06-01T00:00:00Z"));
    assert_eq!(volume.snapshots.len(), 4);
    volume.schedule = "daily:9".parse().unwrap();
    volume.check(ms("2026-12-18T09:00:00Z"));
    assert_eq!(volume.names(), ["2026-12-18T05", "2026-12-18T08"]);
}

#[test]
fn a_snapshot_of_the_user_with_the_name_of_a_slot_fills_it_and_stays() {
    let mut volume = Volume::new("hourly:1");
    volume.take("auto-1970-01-01T00", 5 * HOUR, false);
    (0..3).for_each(|hour| volume.check(hour * HOUR));
    assert_eq!((volume.names(), volume.taken), (vec!["1970-01-01T00", "1970-01-01T02"], 3));
}

#[test]
fn a_shortage_spares_the_newest_automatic_snapshot_of_each_volume() {
    let mut all = Volume::new("none");
    for name in ["a1", "b1", "mine", "a2", "c1", "b2", "a3", "also-mine"] {
        all.take(name, 0, !name.ends_with("mine"));
        all.snapshots.last_mut().unwrap().volume = VolumeId(name.as_bytes()[0].into());
    }
    all.snapshots = expendable(all.snapshots);
    assert_eq!(all.names(), ["a1", "b1", "a2"]);
}

#[test]
fn a_kept_snapshot_outlasts_its_rule_and_a_shortage() {
    let mut volume = Volume::new("hourly:2");
    volume.check(0);
    volume.snapshots[0].labels = Labels::from([(KEEP_LABEL.to_owned(), String::new())]).into();
    (0..4).for_each(|hour| volume.check(hour * HOUR));
    assert_eq!(volume.names(), ["1970-01-01T00", "1970-01-01T02", "1970-01-01T03"]);
    assert_eq!(expendable(volume.snapshots.clone()), volume.snapshots[1..2]);

    volume.snapshots[0].labels = Labels::new().into();
    volume.check(3 * HOUR);
    assert_eq!(volume.names(), ["1970-01-01T02", "1970-01-01T03"]);
}
