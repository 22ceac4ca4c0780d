//! The rules of `--keep`, kept backups, leases and chosen snapshots.

use std::pin::pin;
use std::time::Duration;

use jiff::tz::TimeZone;

use super::small_history;
use crate::testing::{CHUNK, Fault, World, noise};
use crate::{Error, Job, JobFilter, Leases, PruneOptions, Source as _};

#[tokio::test]
async fn last_and_yearly_add_to_the_other_rules() {
    let world = World::new(4096).await;
    let days = ["2023-05-01", "2024-01-01", "2024-12-31", "2025-02-01", "2025-03-01", "2025-03-02"];
    for day in days {
        world.volume.edit(|it| it.clock = format!("{day}T00:00:00Z").parse().unwrap());
        world.backup().await.unwrap();
    }
    let all = world.backups().await;
    for (rules, kept) in [
        ("last:2", &[4, 5][..]),
        ("Yearly = 2", &[1, 3, 5]),
        ("daily:0,last:1", &[5]),
        ("monthly:1; yearly:300 last:1", &[0, 1, 3, 4, 5]),
    ] {
        let world = world.fork();
        world.prune_with(PruneOptions::keeping(rules).unwrap()).await.unwrap();
        let left = world.backups().await;
        assert!(left.iter().map(|it| it.id).eq(kept.iter().map(|at| all[*at].id)), "{rules}");
    }
    for rules in ["", "none", "last:0", "last", "last:-1", "last:1 last:2", "yearly:x", "often:1"] {
        assert!(PruneOptions::keeping(rules).is_err(), "{rules}");
    }
    for rules in ["daily:365", "hourly:200 daily:200"] {
        let error = PruneOptions::keeping(rules).unwrap_err().to_string();
        assert!(error.contains("backups") && !error.contains("snapshot"), "{error}");
    }
}

#[tokio::test]
async fn what_further_rules_keep_stays() {
    let world = World::new(4096).await;
    for _ in 0..4 {
        world.backup().await.unwrap();
    }
    let last = |keep_last| PruneOptions { keep_last, ..PruneOptions::default() };
    for (own, other, kept) in [(1, PruneOptions::default(), 4), (1, last(3), 3), (2, last(1), 2)] {
        let options = PruneOptions { also_keep: vec![other], ..last(own) };
        assert_eq!(world.prune_with(options).await.unwrap().kept, kept);
    }
}

#[tokio::test]
async fn rules_count_the_periods_of_their_time_zone() {
    // Each case has four times in UTC, and the backups that stay.
    for (zone, rules, times, kept) in [
        // 01:30 on four nights. Summer time starts after the second.
        (
            "Europe/Berlin",
            "daily:7",
            "2027-03-27T00:30 2027-03-28T00:30 2027-03-28T23:30 2027-03-29T23:30",
            &[0, 1, 2, 3][..],
        ),
        // The clocks show 02:30 twice.
        (
            "Europe/Berlin",
            "hourly:7",
            "2027-10-31T00:30 2027-10-31T01:30 2027-10-31T01:40 2027-10-31T02:30",
            &[0, 1, 3],
        ),
        (
            "Asia/Kolkata",
            "hourly:7",
            "2027-01-01T00:20 2027-01-01T00:40 2027-01-01T01:10 2027-01-01T01:20",
            &[0, 1, 3],
        ),
        (
            "Asia/Tokyo",
            "weekly:1",
            "2027-01-02T17:00 2027-01-03T17:00 2027-01-04T17:00 2027-01-05T17:00",
            &[1, 3],
        ),
        (
            "America/New_York",
            "monthly:1",
            "2027-01-31T03:00 2027-02-01T03:00 2027-02-02T03:00 2027-02-03T03:00",
            &[2, 3],
        ),
        (
            "Asia/Tokyo",
            "yearly:1",
            "2026-12-30T17:00 2026-12-31T17:00 2027-01-01T17:00 2027-01-02T17:00",
            &[1, 3],
        ),
    ] {
        let world = World::new(4096).await;
        for time in times.split(' ') {
            world.volume.edit(|it| it.clock = format!("{time}Z").parse().unwrap());
            world.backup().await.unwrap();
        }
        let (all, time_zone) = (world.backups().await, Some(TimeZone::get(zone).unwrap()));
        let options = PruneOptions { time_zone, ..PruneOptions::keeping(rules).unwrap() };
        world.prune_with(options).await.unwrap();
        let left = world.backups().await;
        assert!(
            left.iter().map(|it| it.id).eq(kept.iter().map(|at| all[*at].id)),
            "{zone} {rules}"
        );
    }
}

fn run_of(scheduled: &str) -> Job {
    Job { name: "j".to_owned(), scheduled: scheduled.parse().ok(), ..Job::default() }
}

#[tokio::test]
async fn a_backup_counts_for_the_day_on_which_its_run_was_due() {
    let mut world = World::new(4096).await;
    for (due, taken) in [("01", "01T23:59"), ("02", "03T00:01"), ("03", "03T23:59")] {
        world.options.job = Some(run_of(&format!("2027-01-{due}T23:59Z")));
        world.volume.edit(|it| it.clock = format!("2027-01-{taken}Z").parse().unwrap());
        world.backup().await.unwrap();
    }
    world.options.job = Some(run_of("2027-01-04T23:59Z"));
    world.volume.edit(|it| it.clock = "2027-01-04T23:59Z".parse().unwrap());
    world.backup().await.unwrap();
    assert_eq!(world.prune("daily:7").await.unwrap().kept, 4);
}

#[tokio::test]
async fn a_job_without_a_time_of_creation_owns_no_backup() {
    let mut world = World::new(4096).await;
    let job = Job { name: "j".to_owned(), ..Job::default() };
    world.options.job = Some(job.clone());
    world.backup().await.unwrap();
    world.backup().await.unwrap();
    let job = Some(JobFilter::Own(Box::new(job)));
    let options = PruneOptions { keep_last: 1, job, ..PruneOptions::default() };
    assert_eq!(world.prune_with(options).await.unwrap().kept, 2);
}

#[tokio::test]
async fn rules_see_only_the_backups_of_their_job() {
    let job = |name: &str, created: i64, settings: &str| Job {
        name: name.to_owned(),
        created: jiff::Timestamp::from_second(created).ok(),
        scheduled: None,
        settings: settings.into(),
    };
    let mut world = World::new(4096).await;
    // The jobs of an earlier release have made the first two backups, and a timer the last two.
    let makers = [
        (true, None),
        (true, Some(job("a", 1, "x"))),
        (true, Some(job("b", 1, "x"))),
        (false, None),
    ];
    for maker in makers {
        (world.options.by_job, world.options.job) = maker;
        world.backup().await.unwrap();
        world.backup().await.unwrap();
    }
    let all = world.backups().await;
    let own = |name, created, settings| JobFilter::Own(Box::new(job(name, created, settings)));
    for (filter, deleted) in [
        (own("a", 1, "x"), Some(2)),
        (own("a", 1, "replaced"), Some(2)),
        (own("a", 2, "x"), None),
        (own("a", 2, "added again"), None),
        (own("c", 1, "x"), None),
        (JobFilter::Named("b".to_owned()), Some(4)),
        (JobFilter::Unknown, Some(0)),
    ] {
        let (world, job) = (world.fork(), Some(filter.clone()));
        let options = PruneOptions { keep_last: 1, job, ..PruneOptions::default() };
        let report = world.prune_with(options).await.unwrap();
        let expected = deleted.map(|at: usize| all[at].id);
        assert!(report.deleted.iter().map(|it| it.id).eq(expected), "{filter:?}");
        world.restore_all().await;
    }
}

#[tokio::test]
async fn a_kept_backup_stays_until_its_mark_is_removed() {
    let world = small_history().await;
    let (repository, first) = (world.open().await, world.backups().await[0].id);
    repository.keep(world.id, first).await.unwrap();
    assert_eq!(world.prune("hourly:1").await.unwrap().kept, 2);
    let forget = PruneOptions { forget_all: true, ..Default::default() };
    assert!(matches!(world.prune_with(forget).await, Err(Error::Kept(id)) if id == first));
    repository.stop_keeping(world.id, first).await.unwrap();
    assert_eq!(world.prune("hourly:1").await.unwrap().kept, 1);
    assert!(matches!(repository.keep(world.id, first).await, Err(Error::Pruned)));
}

#[tokio::test]
async fn a_reader_that_gets_its_lease_at_any_step_of_a_prune_can_finish() {
    let start = small_history().await;
    let (first, mut leased) = (start.backups().await.remove(0), 0);
    for at in 0.. {
        let (world, leases) = (start.fork(), Leases::default());
        let pruner = world.process(Fault::Pause, at);
        let mut prune = pin!(pruner.prune("hourly:1"));
        if !pruner.gate.run_to_fault(&mut prune).await {
            break;
        }
        let lease = leases.take(&world.open().await, &first).await;
        pruner.gate.resume();
        prune.await.unwrap();
        world.prune("hourly:1").await.unwrap();
        match lease {
            Ok(_lease) => leased += world.restore(&first).await.map(|()| 1).unwrap(),
            Err(error) => assert!(matches!(error, Error::Pruned)),
        }
        leases.end().await;
        super::assert_recovers(&world).await;
    }
    assert!(leased > 5);
}

#[tokio::test(start_paused = true)]
async fn a_lease_lasts_while_it_is_renewed() {
    let world = small_history().await;
    let first = world.backups().await.remove(0);
    let lease = Leases::default().take(&world.open().await, &first).await.unwrap();
    for _ in 0..4 {
        world.store.pass_minutes(20);
        tokio::time::sleep(Duration::from_mins(20)).await;
        assert_eq!(world.prune("hourly:1").await.unwrap().leased.len(), 1);
    }
    let forget = PruneOptions { forget: vec![first.id], ..Default::default() };
    assert!(matches!(world.prune_with(forget).await, Err(Error::Leased(_))));
    world.store.pass_minutes(30);
    assert_eq!(world.prune("hourly:1").await.unwrap().kept, 1);
    assert!(lease.is_some() && world.store.paths("/locks/").is_empty());

    let read_only = world.process(Fault::Kill, usize::MAX);
    read_only.store.fill_up();
    let (repository, newest) = (read_only.open().await, &world.backups().await[0]);
    assert!(Leases::default().take(&repository, newest).await.unwrap().is_none());
}

#[tokio::test]
async fn a_chosen_snapshot_ranks_by_its_time_and_spares_the_base() {
    let mut world = World::new(8 * CHUNK).await;
    world.volume.write(0, &noise(0, 8 << 16));
    let mut chosen = Vec::new();
    for name in ["monday", "tuesday", "", "thursday"] {
        world.volume.write(0, format!("{name}.").as_bytes());
        match name {
            "" => drop(world.backup().await.unwrap()),
            name => chosen.push(world.volume.take_snapshot(name).await.unwrap()),
        }
    }
    let snapshots = world.volume.snapshot_list();
    for at in [1, 2, 0] {
        world.options.snapshot = Some(chosen[at].clone());
        assert_eq!(world.backup().await.unwrap().read_bytes, CHUNK);
    }
    assert_eq!(world.volume.snapshot_list(), snapshots);
    assert!(world.restore_all().await.iter().map(|it| &it.snapshot).eq(&snapshots));

    world.volume.edit(|it| it.snapshots.retain(|it| !chosen.contains(it)));
    assert_eq!(world.prune("hourly:1").await.unwrap().kept, 2);
    world.options.snapshot = None;
    assert_eq!(world.backup().await.unwrap().full, None);
    world.restore_all().await;
}
