use super::*;

/// A leader whose writes take `own` ticks locally, and `majority_ticks` on a majority without its
/// disk. The next write begins when the previous one is stored.
struct Leader {
    disk: DiskMonitor,
    now: u64,
    last: u64,
    /// Entries that are not committed yet, with the tick at which the others have them.
    uncommitted: Vec<(u64, u64)>,
    committed: u64,
    stored_at: u64,
    reads_hang: bool,
}

impl Leader {
    fn new() -> Self {
        let (now, last, committed, stored_at) = (0, 0, 0, 0);
        let (disk, uncommitted, reads_hang) = (DiskMonitor::new(), Vec::new(), false);
        Self { disk, now, last, uncommitted, committed, stored_at, reads_hang }
    }

    fn log(&mut self, majority_ticks: u64) {
        self.last += 1;
        self.uncommitted.push((self.last, self.now.saturating_add(majority_ticks)));
        self.disk.write_started(LogIndex(self.last));
    }

    /// Returns the reason and the delay of the first transfer within `ticks`.
    fn run(&mut self, ticks: u64, own: u64, majority_ticks: u64) -> Option<(DiskProblem, u64)> {
        let began = self.now;
        while self.now < began + ticks {
            if self.stored_at <= self.now {
                self.disk.write_completed(LogIndex(self.last));
                self.log(majority_ticks);
                self.stored_at = self.now.saturating_add(own);
            }
            self.now += 1;
            let stored: Vec<_> =
                self.uncommitted.extract_if(.., |(_, at)| *at <= self.now).collect();
            self.committed = stored.iter().map(|(index, _)| *index).fold(self.committed, u64::max);
            if self.reads_hang {
                self.disk.reads_stalled();
            }
            match self.disk.tick(LogIndex(self.committed)) {
                None => {}
                Some(DiskAction::ProbePeers) => self.log(majority_ticks),
                Some(DiskAction::TransferLeadership(reason)) => {
                    return Some((reason, self.now - began));
                }
            }
        }
        None
    }
}

const NEVER: u64 = u64::MAX;
const MINUTE: u64 = 2400;

#[test]
fn a_disk_that_hangs_alone_is_noticed_after_two_seconds() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(MINUTE, 0, 0), None);
    leader.stored_at = NEVER;
    let first = leader.run(MINUTE, NEVER, 0);
    assert!(matches!(first, Some((DiskProblem::Hangs, 75..=80))), "{first:?}");
    let again = leader.run(MINUTE, NEVER, 0);
    assert!(matches!(again, Some((DiskProblem::Hangs, 30..60))), "asks another replica: {again:?}");
}

#[test]
fn disks_that_hang_in_turn_move_leadership_less_and_less_often() {
    let mut leader = Leader::new();
    for expected in [80, 160, 320, 640, 1280, 2560, 2560] {
        let action = leader.run(2 * MINUTE, NEVER, 0);
        let Some((DiskProblem::Hangs, ticks)) = action else { panic!("{action:?}") };
        assert!((expected - 5..=expected).contains(&ticks), "{ticks} instead of {expected}");
        // Another replica leads for a while, and the disk works again.
        leader.disk.tick_idle();
        leader.stored_at = 0;
    }
    (0..60 * MINUTE).for_each(|_| leader.disk.tick_idle());
    assert!(matches!(leader.run(MINUTE, NEVER, 0), Some((DiskProblem::Hangs, 75..=80))));
}

#[test]
fn a_disk_is_suspect_until_its_rules_react_as_fast_as_before() {
    for (own, minutes) in [(NEVER, 60), (40, 10)] {
        let mut leader = Leader::new();
        assert!(leader.run(MINUTE, 0, 0).is_none() && !leader.disk.is_suspect());
        assert!(leader.run(MINUTE, own, 0).is_some());
        for _ in 1..minutes * MINUTE {
            leader.disk.tick_idle();
            assert!(leader.disk.is_suspect());
        }
        (0..2).for_each(|_| leader.disk.tick_idle());
        assert!(!leader.disk.is_suspect());
    }
}

#[test]
fn reads_that_hang_move_leadership_less_and_less_often() {
    let mut leader = Leader::new();
    for expected in [80, 160, 320, 640] {
        leader.reads_hang = true;
        let action = leader.run(MINUTE, 0, 0);
        let Some((DiskProblem::ReadsHang, ticks)) = action else { panic!("{action:?}") };
        assert!((expected - 5..=expected).contains(&ticks), "{ticks} instead of {expected}");
        leader.reads_hang = false;
        leader.disk.tick_idle();
    }
    // A completed read shows that the disk works.
    for _ in 0..100 {
        leader.reads_hang = true;
        assert_eq!(leader.run(70, 0, 0), None);
        leader.reads_hang = false;
        assert_eq!(leader.run(1, 0, 0), None);
    }
}

#[test]
fn disks_that_hang_together_cause_no_transfer() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(MINUTE, NEVER, NEVER), None);
    leader.reads_hang = true;
    assert_eq!(leader.run(MINUTE, NEVER, NEVER), None);
    // The others stored the write, and then hung as well.
    let mut leader = Leader::new();
    leader.log(0);
    leader.stored_at = NEVER;
    assert_eq!(leader.run(MINUTE, NEVER, NEVER), None);
}

#[test]
fn a_disk_that_stays_much_slower_is_noticed() {
    for (own, majority_ticks, noticed) in [
        (30, 0, true),
        (30, 2, true),
        (16, 0, true),
        // A busy disk may take up to a fifth of a second.
        (7, 0, false),
        // The others are busy, too.
        (30, 10, false),
        (60, 20, false),
    ] {
        let mut leader = Leader::new();
        let action = leader.run(2 * MINUTE, own, majority_ticks);
        assert_eq!(action.is_some(), noticed, "{own} and {majority_ticks} ticks: {action:?}");
    }
}

#[test]
fn a_disk_that_ends_few_writes_is_noticed_as_soon() {
    let action = Leader::new().run(MINUTE, 70, 0);
    assert!(matches!(action, Some((DiskProblem::Slow, 400..500))), "{action:?}");
}

#[test]
fn a_few_slow_writes_cause_no_transfer() {
    let mut leader = Leader::new();
    for _ in 0..50 {
        assert_eq!(leader.run(60, 30, 0), None);
        assert_eq!(leader.run(20, 0, 0), None);
    }
}

#[test]
fn leadership_does_not_rotate_if_leading_slows_each_disk() {
    let mut leader = Leader::new();
    let mut times = Vec::new();
    while leader.now < 24 * 60 * MINUTE {
        if leader.run(60 * MINUTE, 30, 0).is_some() {
            times.push(leader.now / MINUTE);
            leader.disk.tick_idle();
        }
    }
    assert!(times.len() <= 8, "minutes of transfers in a day: {times:?}");
    assert!(times[1] - times[0] >= 10);
}
