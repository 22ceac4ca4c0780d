//! Tests of the schedule, the record and the warnings.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use nbd_api::job::JobSettings;
use nbd_api::{STANDBY_OF_LABEL, Volume};
use nbd_model::ShardId;
use nbd_model::cluster_map::RECORD_BYTES_MAX;
use nbd_rpc::v1;

use super::health::of_job;
use super::left::Left;
use super::pass::overrun;
use super::record::{JOBS_MAX, Jobs, Outcome, RunState, SETTINGS_BYTES_MAX, StoredJob, check};
use super::runner::events;
use super::tally::Tally;
use super::volumes::{needs_backup, short_name};
use crate::service::views::volume_view;

fn time(text: &str) -> Timestamp {
    text.parse().unwrap()
}

fn minute(number: i64) -> Timestamp {
    time("2027-01-01T00:00:00.123456789Z") + SignedDuration::from_mins(number)
}

fn every(seconds: u64) -> JobSettings {
    let (name, repository) = ("j".to_owned(), "r".to_owned());
    JobSettings { name, repository, every_seconds: Some(seconds), ..JobSettings::default() }
}

fn daily(at: &str, zone: &str) -> JobSettings {
    let (at, time_zone) = (Some(at.to_owned()), Some(zone.to_owned()));
    JobSettings { at, time_zone, every_seconds: None, ..every(0) }
}

fn added(settings: &JobSettings, now: Timestamp) -> StoredJob {
    let mut stored = Jobs::default();
    stored.add(settings, false, now).unwrap();
    stored.jobs.remove(0)
}

fn volume(id: u64, created: i64) -> Volume {
    let volume = v1::Volume { id, name: format!("v{id}"), ..v1::Volume::default() };
    Volume { created: Some(minute(created)), ..volume_view(ShardId(0), volume) }
}

fn missing(volumes: &[Volume]) -> Outcome {
    Outcome { succeeded: 1, missed: Some(volumes.to_vec()), ..Outcome::default() }
}

/// Makes a run if one is due, and tells whether it was.
fn run(job: &mut StoredJob, now: Timestamp, outcome: &Outcome) -> bool {
    let is_due = job.is_due(now);
    if is_due {
        job.start_if_due(now);
        job.end(outcome, now);
    }
    is_due
}

fn kinds(job: &StoredJob, now: i64) -> Vec<String> {
    of_job(job, minute(now)).into_iter().map(|warning| warning.kind).collect()
}

#[test]
fn skipped_and_repeated_times_run_once() {
    for (from, expected) in [
        ("2027-03-27T12:00Z", ["2027-03-28T01:30Z", "2027-03-29T00:30Z"]),
        ("2027-10-30T12:00Z", ["2027-10-31T00:30Z", "2027-11-01T01:30Z"]),
    ] {
        let mut job = added(&daily("02:30", "Europe/Berlin"), time(from));
        let times = (0..48 * 6).map(|step| time(from) + SignedDuration::from_mins(step * 10));
        let runs = Vec::from_iter(times.filter(|now| run(&mut job, *now, &missing(&[]))));
        assert_eq!(runs, expected.map(time));
    }
}

#[test]
fn outages_and_jumps_of_the_clock_cause_one_run() {
    let mut job = added(&every(600), minute(0));
    let clock = [9, 10, 11, 95, 96, 100, 900_000, 103, 104, 110].into_iter();
    let runs = Vec::from_iter(clock.filter(|now| run(&mut job, minute(*now), &missing(&[]))));
    assert_eq!(runs, [10, 95, 100, 900_000, 103, 110]);
}

#[test]
fn backups_record_when_their_run_was_due() {
    let mut job = added(&daily("23:59", "Europe/Berlin"), time("2027-01-01T12:00Z"));
    for (is_requested, start, scheduled) in [
        (false, "2027-01-01T23:02Z", "2027-01-01T22:59Z"),
        (true, "2027-01-02T09:00Z", "2027-01-02T09:00Z"),
        (true, "2027-01-02T23:01Z", "2027-01-02T22:59Z"),
        (false, "2027-01-09T08:00Z", "2027-01-08T22:59Z"),
    ] {
        if is_requested {
            job.request();
        }
        assert!(run(&mut job, time(start), &missing(&[])));
        assert_eq!(job.rules().unwrap().job.scheduled, Some(time(scheduled)));
    }
}

#[test]
fn a_job_that_has_lost_its_time_of_creation_gets_a_new_one() {
    let mut job = StoredJob { created: None, ..added(&every(600), minute(0)) };
    for now in [10, 20] {
        assert!(run(&mut job, minute(now), &missing(&[])));
        assert_eq!(job.rules().unwrap().job.created, Some(minute(10)));
    }
}

#[test]
fn bad_settings_name_their_field() {
    check(&every(5)).unwrap();
    for (settings, field) in [
        (every(4), "/every_seconds"),
        (every(u64::MAX), "/every_seconds"),
        (daily("24:00", "UTC"), "/at"),
        (daily("2:5", "UTC"), "/at"),
        (daily("02:00", "Mars/Base"), "/time_zone"),
        (JobSettings { at: Some("02:00".into()), ..every(5) }, "/at"),
        (JobSettings { keep: Some("often:3".into()), ..every(5) }, "/keep"),
        (JobSettings { limit_rate: Some(0), ..every(5) }, "/limit_rate"),
    ] {
        assert_eq!(check(&settings).unwrap_err().problem().errors[0].field, field);
    }
}

#[test]
fn a_request_never_joins_a_run_that_has_started() {
    let mut job = added(&every(600), minute(0));
    job.start_if_due(minute(10));
    for number in 2..20 {
        assert_eq!([job.request(), job.request()], [number; 2]);
        assert!(job.cancel(number));
    }
    assert_eq!((job.request(), job.state()), (20, Some(RunState::Running)));
    assert!(!job.is_due(minute(11)));
    assert!(job.cancel(1) && !job.wants(job.run_id()));
    assert!(run(&mut job, minute(11), &missing(&[])) && !job.cancel(20));
}

#[test]
fn new_settings_restart_the_run_and_end_no_warning() {
    let mut stored = Jobs { jobs: vec![added(&every(600), minute(0))] };
    stored.jobs[0].start_if_due(minute(10));
    let first = stored.jobs[0].run_id();
    stored.add(&every(600), false, minute(30)).unwrap();
    stored.add(&every(300), false, minute(30)).unwrap_err();
    assert!(stored.jobs[0].wants(first));
    stored.add(&every(300), true, minute(30)).unwrap();
    assert!(!stored.jobs[0].wants(first));
    assert_eq!(kinds(&stored.jobs[0], 30), ["job_overdue"]);
}

#[test]
fn a_shorter_period_starts_a_run_before_the_job_is_overdue() {
    for (now, is_due) in [(5, false), (15, true)] {
        let mut stored = Jobs { jobs: vec![added(&every(3600), minute(0))] };
        stored.add(&every(600), true, minute(now)).unwrap();
        assert_eq!(stored.jobs[0].is_due(minute(now)), is_due);
    }
}

#[test]
fn a_job_that_never_runs_or_hangs_is_overdue() {
    let mut job = added(&every(600), minute(0));
    assert!(kinds(&job, 20).is_empty());
    assert_eq!([kinds(&job, 21), kinds(&job, -21)], [["job_overdue"]; 2]);
    job.start_if_due(minute(21));
    assert_eq!(kinds(&job, 22), ["job_overdue"]);
    job.end(&missing(&[]), minute(22));
    assert!(kinds(&job, 22).is_empty());
}

#[test]
fn each_volume_has_two_periods() {
    let mut job = added(&every(600), minute(0));
    for (id, now) in [(1, 10), (2, 20), (3, 30)] {
        run(&mut job, minute(now), &missing(&[volume(id, 0)]));
        assert!(kinds(&job, now + 9).is_empty());
    }
    // These are more than the record lists, and none may be forgotten.
    let young = Vec::from_iter((10..20).map(|id| volume(id, 38)));
    run(&mut job, minute(40), &missing(&young));
    for volume in young {
        let mut job = job.clone();
        run(&mut job, minute(50), &missing(&[Volume { name: "renamed".into(), ..volume }]));
        assert!(kinds(&job, 58).is_empty());
        assert!(of_job(&job, minute(59))[0].message.contains("volume renamed"));
    }
}

#[test]
fn each_further_overdue_volume_is_named() {
    let mut job = added(&every(600), minute(0));
    let mut named = |now, ids: &[u64]| {
        run(&mut job, minute(now), &missing(&Vec::from_iter(ids.iter().map(|id| volume(*id, 0)))));
        of_job(&job, minute(now)).pop().map(|it| (it.volumes.join(" "), it.volume_count.unwrap()))
    };
    assert_eq!([named(10, &[1]), named(20, &[1])], [None, None]);
    assert_eq!(named(30, &[1, 2]), Some(("v1".into(), 1)));
    assert_eq!(named(50, &[1, 2]), Some(("v2".into(), 2)));
    assert_eq!(of_job(&job, minute(71))[0].volume_count, Some(3));
}

#[test]
fn labels_exempt_no_volume() {
    let labels = [(STANDBY_OF_LABEL.to_owned(), "other/0".to_owned())].into();
    assert!(needs_backup(&Volume { labels, ..volume(1, 0) }));
}

#[test]
fn a_lasting_failure_makes_one_event_an_hour() {
    let (mut job, mut all) = (added(&every(60), minute(0)), Vec::new());
    let failure = Outcome { error: Some("denied".into()), ..Outcome::default() };
    for now in 1..100 {
        let before = job.clone();
        run(&mut job, minute(now), &failure);
        all.extend(events(&before, &job));
    }
    assert_eq!(kinds(&job, 99), ["job_failing", "job_overdue"]);
    let before = job.clone();
    job.end(&failure, minute(100));
    assert_eq!(job, before);
    job.end(&Outcome { damaged: Some("v".into()), ..missing(&[]) }, minute(100));
    all.extend(events(&before, &job));
    assert_eq!(kinds(&job, 100), ["backup_damaged"]);
    let all = Vec::from_iter(all.iter().map(|event| (event.kind.as_str(), event.is_warning)));
    let failed = ("backup_failed", true);
    assert_eq!(all, [failed, failed, ("backup_done", false), ("backup_damaged", true)]);
}

#[test]
fn a_successor_skips_only_finished_volumes() {
    let mut first = Tally::default();
    first.begin(vec![10, 20, 30, 40]);
    [20, 10, 40].into_iter().for_each(|key| first.add(key));
    for (mut order, left) in [(vec![10, 20, 30, 40, 50], 3), (vec![10, 15, 20], 3), (vec![5], 1)] {
        let mut second = Tally::continuing(first.note.clone());
        second.begin(order.clone());
        order.retain(|key| !second.has(*key));
        assert_eq!(order.len(), left);
    }
}

#[test]
fn the_largest_results_fit_into_the_record() {
    let text = "\"\u{1}é\\".repeat(1000);
    let volumes = Vec::from_iter((0..50).map(|id| Volume { name: text.clone(), ..volume(id, 0) }));
    let damaged = Some(short_name(&volumes[0]));
    let (failing, left) = (damaged.clone(), Some(Left::of(volumes.clone())));
    let outcome = Outcome { error: Some(text), damaged, failing, left, ..missing(&volumes) };
    let mut job = added(&every(60), minute(0));
    job.runs.push((u64::MAX / 2, RunState::Done));
    assert!((1..20).all(|now| run(&mut job, minute(now), &outcome)));
    let bytes = serde_json::to_vec(&job).unwrap().len() + SETTINGS_BYTES_MAX;
    assert!(bytes * JOBS_MAX < RECORD_BYTES_MAX, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn a_step_that_only_downloads_is_cancelled_when_its_downloads_end() {
    let (progress, tally) =
        (crate::background::copies::progress(String::new()), Tally::default().into());
    let started_at = tokio::time::Instant::now();
    let minutes = || started_at.elapsed().as_secs() / 60;
    let (patience, turn) = (Duration::from_mins(15), Duration::from_hours(1));
    let reason = overrun(&progress, || minutes().min(90), &tally, patience, turn).await;
    assert!(reason.starts_with("no progress"), "{reason}");
    assert_eq!((minutes(), tally.lock().note.read_bytes), (90 + 15, 0));
}
