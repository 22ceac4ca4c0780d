use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Builds the history of one sector from explicit timestamps.
#[derive(Default)]
struct HistoryBuilder(Vec<Operation>);

impl HistoryBuilder {
    fn add(mut self, action: Action, start: u64, end: End) -> Self {
        self.0.push(Operation { volume: 0, client: 0, action, asked: Moment(start), end });
        self
    }

    /// The n-th operation, if a write, writes `n + 1`.
    fn write(self, start: u64, end: u64) -> Self {
        self.add(Action::Write(0..1), start, End::Answered(Moment(end)))
    }

    fn lost_write(self, start: u64) -> Self {
        self.add(Action::Write(0..1), start, End::Unknown(Moment::END))
    }

    fn fenced_write(self, start: u64, fence: u64) -> Self {
        self.add(Action::Write(0..1), start, End::Unknown(Moment(fence)))
    }

    fn zero(self, start: u64, end: u64) -> Self {
        self.add(Action::Zero(0..1), start, End::Answered(Moment(end)))
    }

    fn lost_zero(self, start: u64) -> Self {
        self.add(Action::Zero(0..1), start, End::Unknown(Moment::END))
    }

    fn fenced_zero(self, start: u64, fence: u64) -> Self {
        self.add(Action::Zero(0..1), start, End::Unknown(Moment(fence)))
    }

    fn read(self, value: u64, start: u64, end: u64) -> Self {
        let action = Action::Read(0..1, vec![Value(value)]);
        self.add(action, start, End::Answered(Moment(end)))
    }

    fn good(self) {
        assert_eq!(check(&self.0), Linearizability::Linearizable);
        self.search_agrees(true);
    }

    fn bad(self) {
        assert!(matches!(check(&self.0), Linearizability::Violation(_)), "{:?}", check(&self.0));
        self.search_agrees(false);
    }

    /// The search handles every history, so it must agree with the faster checks.
    fn search_agrees(&self, linearizable: bool) {
        let register = registers(&self.0).remove(&(0, 0)).unwrap_or_default();
        let found = search::check(&register);
        assert_eq!(found.ok(), linearizable.then_some(true), "{found:?}");
    }
}

fn history() -> HistoryBuilder {
    HistoryBuilder::default()
}

#[test]
fn a_read_sees_the_last_completed_write() {
    history().read(0, 1, 2).good();
    history().write(1, 2).read(1, 3, 4).good();
    history().write(1, 2).write(3, 4).read(2, 5, 6).good();
    history().write(1, 2).write(3, 4).read(1, 5, 6).bad();
    history().write(1, 2).read(0, 3, 4).bad();
}

#[test]
fn a_read_during_a_write_may_see_either() {
    history().write(1, 5).read(0, 2, 3).good();
    history().write(1, 5).read(1, 2, 3).good();
    history().write(1, 9).read(1, 2, 3).read(0, 4, 5).bad();
    history().write(1, 9).read(0, 2, 3).read(1, 4, 5).good();
}

#[test]
fn concurrent_writes_have_one_order_for_all() {
    history().write(1, 9).write(2, 8).read(1, 10, 11).read(1, 12, 13).good();
    history().write(1, 9).write(2, 8).read(1, 10, 11).read(2, 12, 13).bad();
    history().write(1, 9).write(2, 8).read(2, 3, 4).read(1, 5, 6).read(1, 10, 11).good();
}

#[test]
fn unwritten_and_future_values_are_violations() {
    history().read(7, 1, 2).bad();
    history().read(2, 1, 2).write(3, 4).bad();
    history().read(2, 1, 5).write(3, 4).good();
}

#[test]
fn a_lost_write_may_happen_late_or_never_but_only_once() {
    history().lost_write(1).read(0, 2, 3).good();
    history().lost_write(1).read(0, 2, 3).read(1, 4, 5).good();
    history().lost_write(1).write(2, 3).read(2, 4, 5).read(1, 6, 7).good();
    history().lost_write(1).read(1, 2, 3).read(0, 4, 5).bad();
    history().lost_write(1).read(1, 2, 3).write(4, 5).read(1, 6, 7).bad();
}

#[test]
fn a_fenced_write_does_not_come_after_its_fence() {
    history().fenced_write(1, 4).read(0, 5, 6).good();
    history().fenced_write(1, 4).read(1, 5, 6).good();
    history().fenced_write(1, 4).read(0, 5, 6).read(1, 7, 8).bad();
}

#[test]
fn a_write_applied_twice_is_a_violation() {
    history().write(1, 2).write(3, 4).read(2, 5, 6).read(1, 7, 8).bad();
    history().write(1, 2).zero(3, 4).read(0, 5, 6).read(1, 7, 8).bad();
}

#[test]
fn a_read_of_zero_may_match_any_zeroing_operation() {
    history().write(1, 2).zero(3, 4).read(0, 5, 6).good();
    history().write(1, 2).zero(3, 4).read(1, 5, 6).bad();
    history().zero(1, 2).write(3, 4).read(0, 5, 6).bad();
    history().read(0, 1, 2).write(3, 4).read(2, 5, 6).zero(7, 8).read(0, 9, 10).good();
    history().read(0, 1, 2).write(3, 4).zero(5, 6).write(7, 8).read(0, 9, 10).bad();
    history()
        .write(1, 2)
        .lost_zero(3)
        .read(1, 4, 5)
        .read(0, 6, 7)
        .write(8, 9)
        .read(5, 10, 11)
        .good();
    history().write(1, 2).lost_zero(3).read(0, 4, 5).write(6, 7).read(0, 8, 9).bad();
    let two = || history().write(1, 2).lost_zero(3).lost_zero(4).read(0, 5, 6).write(7, 8);
    two().read(5, 9, 10).read(0, 11, 12).good();
    two().read(0, 9, 10).write(11, 12).read(0, 13, 14).bad();
}

#[test]
fn a_range_is_checked_sector_by_sector() {
    let write = |range: std::ops::Range<u64>, start, end| Operation {
        volume: 0,
        client: 1,
        action: Action::Write(range),
        asked: Moment(start),
        end: End::Answered(Moment(end)),
    };
    let mut operations = vec![write(0..4, 1, 2), write(2..3, 3, 4)];
    let found = [1, 1, 2, 1].map(Value).to_vec();
    let read = |found| Operation { action: Action::Read(0..4, found), ..write(0..0, 5, 6) };
    operations.push(read(found));
    assert_eq!(check(&operations), Linearizability::Linearizable);
    operations[2] = read([1, 1, 1, 1].map(Value).to_vec());
    let Linearizability::Violation(violation) = check(&operations) else { panic!("a lost write") };
    assert_eq!((violation.volume, violation.sector), (0, 2));
    assert_eq!(violation.operations.len(), 3);
}

/// The zone test and the search agree on small random histories.
#[test]
fn zones_and_search_agree() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..20_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut history = history();
        let mut at: Vec<u64> = (1..100).collect();
        let count = rng.random_range(2..7_u64);
        for _ in 0..count {
            let a = at.remove(rng.random_range(0..at.len().min(20)));
            let b = at.remove(rng.random_range(0..at.len().min(20)));
            let (start, end) = (a.min(b), a.max(b));
            history = match rng.random_range(0..5) {
                0 | 1 => history.write(start, end),
                2 if seed % 2 == 0 => history.lost_write(start),
                2 => history.fenced_write(start, end),
                _ => history.read(rng.random_range(0..=count), start, end),
            };
        }
        match check(&history.0) {
            Linearizability::Linearizable => {
                good += 1;
                history.search_agrees(true);
            }
            _ if registers(&history.0)[&(0, 0)].check_origins() => {
                bad += 1;
                history.search_agrees(false);
            }
            _ => {}
        }
    }
    assert!(good > 1_000 && bad > 1_000, "{good} good and {bad} bad histories");
}

/// Requests pile up like this while a shard has no leader.
#[test]
fn many_concurrent_writes_and_zeroes_are_decided() {
    let piled_up = || {
        let writes = (0..30).fold(history(), |history, n| history.write(1 + n, 200 + n));
        (30..60).fold(writes, |history, n| history.zero(1 + n, 200 + n))
    };
    piled_up().read(0, 100, 101).read(7, 102, 103).read(0, 300, 301).good();
    piled_up().read(7, 100, 101).read(0, 102, 103).read(7, 300, 301).bad();
}

/// The search skips most orders, so it is compared with a check that tries all of them.
#[test]
fn the_search_agrees_with_trying_every_order() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..10_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut history = history();
        let mut at: Vec<u64> = (1..100).collect();
        let (mut values, spread) = (vec![0], rng.random_range(4..20));
        for n in 1..=rng.random_range(3..11) {
            let [a, b] = [(); 2].map(|()| at.remove(rng.random_range(0..spread)));
            let (start, end) = (a.min(b), a.max(b));
            let kind = rng.random_range(0..14);
            values.push(if kind < 4 { n } else { 0 });
            history = match kind {
                0..3 => history.write(start, end),
                3 => history.fenced_write(start, end),
                4 | 5 => history.zero(start, end),
                6 => history.fenced_zero(start, end),
                7 => history.lost_zero(start),
                _ => history.read(values[rng.random_range(0..values.len())], start, end),
            };
        }
        let Register { writes, reads } = &registers(&history.0)[&(0, 0)];
        let linearizable = has_order(Value::ZERO, writes, reads);
        history.search_agrees(linearizable);
        *(if linearizable { &mut good } else { &mut bad }) += 1;
    }
    assert!(good > 1_000 && bad > 1_000, "{good} good and {bad} bad histories");
}

/// The definition of linearizability, for a register that holds `value`.
fn has_order(value: Value, writes: &[Write], reads: &[Read]) -> bool {
    fn without<T: Copy>(all: &[T], n: usize) -> Vec<T> {
        [&all[..n], &all[n + 1..]].concat()
    }
    let ends = writes.iter().map(|write| write.end).chain(reads.iter().map(|read| read.end));
    let Some(first_end) = ends.min() else { return true };
    let read_next = |(n, read): (usize, &Read)| {
        read.start < first_end
            && read.value == value
            && has_order(value, writes, &without(reads, n))
    };
    let write_next = |(n, write): (usize, &Write)| {
        let rest = without(writes, n);
        write.start < first_end
            && (has_order(write.value, &rest, reads)
                || !write.certain && has_order(value, &rest, reads))
    };
    reads.iter().enumerate().any(read_next) || writes.iter().enumerate().any(write_next)
}

impl Register {
    /// Whether every value that was read was also written. The search assumes this.
    fn check_origins(&self) -> bool {
        self.reads.iter().all(|read| {
            read.value == Value::ZERO || self.writes.iter().any(|w| w.value == read.value)
        })
    }
}
