//! Tries all orders of the messages of a cut, on three volumes in three shards.
//!
//! A future cannot be copied, so the state of a process is the list of its answers. The search
//! replays the real protocol with these answers to learn the next calls. No volume is ever held.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use nbd_planted::plant;

use super::*;

/// How often each event may still happen. The events begin during the first attempt.
#[derive(Debug, Clone, Copy, Hash)]
struct Budget {
    /// A call is late, arrives twice, or loses its reply.
    mishaps: u8,
    /// A leader begins to settle a pending snapshot.
    timeouts: u8,
    /// A client writes to all volumes in turn.
    writes: u8,
    /// A second coordinator begins with the same key.
    retries: u8,
    /// A coordinator dies after this number of attempts.
    attempts: u64,
}

const CALM: Budget = Budget { mishaps: 0, timeouts: 0, writes: 0, retries: 0, attempts: 1 };
const ONE_OF_EACH: Budget = Budget { mishaps: 1, timeouts: 1, writes: 1, ..CALM };

#[derive(Debug, Clone, Copy, Hash)]
enum Answer {
    Found(Option<CutSnapshot>),
    NameTaken,
    Lost,
}

#[derive(Debug, Clone, Copy, Hash)]
enum Role {
    /// The IDs of its cuts follow this number.
    Coordinator(u64),
    Settler(CutSnapshot),
}

#[derive(Debug, Clone)]
struct Process {
    role: Role,
    /// By the number of the call.
    answers: BTreeMap<usize, Answer>,
    /// The calls without an answer, with their numbers.
    open: Vec<(usize, Call)>,
    attempts: u64,
    /// A hash of `role` and `answers`, which determine the other fields.
    digest: u64,
}

/// The shards, as one process has seen them.
struct Replay<'a> {
    answers: &'a BTreeMap<usize, Answer>,
    calls: Cell<usize>,
    last_cut: Cell<u64>,
    open: RefCell<Vec<(usize, Call)>>,
}

#[derive(Debug, Clone, Copy, Default, Hash)]
struct Volume {
    /// All cuts use one name, so there is at most one snapshot.
    snapshot: Option<CutSnapshot>,
    /// The number of writes in the snapshot.
    content: u8,
    takes: u64,
}

#[derive(Debug, Clone)]
struct World {
    volumes: [Volume; 3],
    writes: u8,
    processes: Vec<Rc<Process>>,
    /// Calls that may still arrive, although nobody waits for them.
    late: Vec<Call>,
    budget: Budget,
    /// The waiting processes of the whole search, by digest. Each needs only one replay.
    known: Rc<RefCell<HashMap<u64, Rc<Process>>>>,
}

fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn poll_once<T>(future: impl Future<Output = T>) -> Poll<T> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

fn request() -> NewGroup {
    let volumes = (0..3).map(ShardId).map(|shard| (VolumeId::new(shard, 1), shard)).collect();
    NewGroup { volumes, name: "s".to_owned(), labels: Labels::new(), key: Some(1), now_ms: 0 }
}

impl Shards for Replay<'_> {
    type Error = ();

    fn new_cut(&self) -> CutId {
        self.last_cut.set(self.last_cut.get() + 1);
        CutId::new(self.last_cut.get()).unwrap()
    }

    async fn call(&self, shard: ShardId, call: Call) -> Result<Reply, ()> {
        let number = self.calls.replace(self.calls.get() + 1);
        match self.answers.get(&number) {
            Some(Answer::Found(found)) => Ok(Reply::Snapshots(Vec::from_iter(*found))),
            Some(Answer::NameTaken) => Ok(Reply::NameTaken(VolumeId::new(shard, 1))),
            Some(Answer::Lost) => Err(()),
            None => {
                self.open.borrow_mut().push((number, call));
                pending().await
            }
        }
    }
}

impl World {
    /// Runs a process until it waits. A process that ends is checked and forgotten.
    fn run(&mut self, role: Role, answers: BTreeMap<usize, Answer>) {
        let digest = digest((role, &answers));
        let known = self.known.borrow().get(&digest).cloned();
        if let Some(process) = known {
            self.add(process);
            return;
        }
        let base = if let Role::Coordinator(base) = role { base } else { 0 };
        let (calls, last_cut, open) = (Cell::new(0), Cell::new(base), RefCell::default());
        let replay = Replay { answers: &answers, calls, last_cut, open };
        if let Role::Settler(snapshot) = role {
            let _ = poll_once(settle(&replay, snapshot.volume.creator(), snapshot));
        } else if let Poll::Ready(result) = poll_once(take_group(&replay, &request())) {
            self.check_result(result);
        }
        let (attempts, open) = (replay.last_cut.get() - base, replay.open.take());
        if !open.is_empty() {
            let process = Rc::new(Process { role, answers, open, attempts, digest });
            self.known.borrow_mut().insert(digest, Rc::clone(&process));
            self.add(process);
        }
    }

    fn add(&mut self, process: Rc<Process>) {
        if process.attempts <= self.budget.attempts {
            self.processes.push(process);
            self.processes.sort_unstable_by_key(|process| process.digest);
        }
    }

    fn answer(&mut self, process: usize, number: usize, answer: Answer) {
        let process = self.processes.remove(process);
        let mut answers = process.answers.clone();
        answers.insert(number, answer);
        self.run(process.role, answers);
    }

    fn deliver(&mut self, call: &Call) -> Answer {
        let id = call.volumes()[0];
        let volume = &mut self.volumes[id.creator().0 as usize];
        let present = volume.snapshot;
        let of_cut = |cut| present.filter(|it| it.cut.id == cut);
        Answer::Found(match call {
            Call::Ask(_) => present,
            Call::LookUp(cut, _) => of_cut(*cut),
            Call::Take(take, _) if of_cut(take.cut.id).is_some() => present,
            Call::Take(..) if present.is_some() => return Answer::NameTaken,
            Call::Take(take, _) => {
                (volume.takes, volume.content) = (volume.takes + 1, self.writes);
                volume.snapshot = Some(CutSnapshot {
                    id: VolumeId(id.0 + volume.takes),
                    volume: id,
                    cut: take.cut,
                    state: CutState::Taken,
                    fingerprint: take.fingerprint,
                });
                volume.snapshot
            }
            Call::Step(order) => {
                order.effect(|_| of_cut(order.cut)).pop().and_then(|(old, next)| {
                    volume.snapshot = next.map(|state| CutSnapshot { state, ..old });
                    volume.snapshot
                })
            }
        })
    }

    fn write(&mut self) {
        self.writes += 1;
        let snapshots = self.volumes.iter_mut().filter_map(|volume| volume.snapshot.as_mut());
        for unchecked in snapshots.filter(|it| it.state == CutState::Taken) {
            unchecked.state = CutState::Changed;
        }
    }

    fn snapshots(&self) -> Vec<CutSnapshot> {
        self.volumes.iter().filter_map(|volume| volume.snapshot).collect()
    }

    fn pending(&self) -> Vec<CutSnapshot> {
        self.snapshots().into_iter().filter(|it| it.state != CutState::Confirmed).collect()
    }

    /// The states that one event can lead to.
    fn successors(&self) -> Vec<Self> {
        let mut all = Vec::new();
        let mut branch = |event: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            event(&mut next);
            all.push(next);
        };
        let is_first_attempt = self.processes.iter().all(|process| process.attempts <= 1);
        let budget = if is_first_attempt { self.budget } else { CALM };
        for (at, process) in self.processes.iter().enumerate() {
            for (number, call) in &process.open {
                let is_read = matches!(call, Call::Ask(_) | Call::LookUp(..));
                // A call without a reply arrives at any later time, which includes now and never.
                let send = |next: &mut Self, has_reply: bool, arrives_later: bool| {
                    next.budget.mishaps -= u8::from(arrives_later);
                    next.late.extend((arrives_later && !is_read).then(|| call.clone()));
                    let answer = if has_reply { next.deliver(call) } else { Answer::Lost };
                    next.answer(at, *number, answer);
                };
                branch(&|next| send(next, true, false));
                if budget.mishaps > 0 {
                    branch(&|next| send(next, false, true));
                    branch(&|next| send(next, true, !is_read));
                }
            }
        }
        for at in 0..self.late.len() {
            branch(&|next| {
                let call = next.late.remove(at);
                next.deliver(&call);
            });
        }
        for snapshot in self.pending().into_iter().filter(|_| budget.timeouts > 0) {
            branch(&|next| {
                next.budget.timeouts -= 1;
                next.run(Role::Settler(snapshot), BTreeMap::new());
            });
        }
        if budget.writes > 0 {
            branch(&|next| {
                next.budget.writes -= 1;
                next.write();
            });
        }
        if budget.retries > 0 {
            branch(&|next| {
                next.budget.retries -= 1;
                next.run(Role::Coordinator(10), BTreeMap::new());
            });
        }
        all
    }

    fn check_result(&self, result: Result<Group, Failure<()>>) {
        match result {
            Ok(group) => {
                let reported: Vec<_> = group.snapshots.iter().map(|(it, _)| *it).collect();
                assert_eq!(reported, self.snapshots());
                assert_eq!(count(&reported, CutState::Confirmed), 3);
            }
            Err(failure) => assert!(matches!(failure, Failure::Call(..)), "{failure:?}"),
        }
    }

    /// Lets all processes die, and the leaders settle. Then a whole group must remain, or nothing.
    fn check_after_crash(&self) -> Result<(), String> {
        let mut after = Self { processes: Vec::new(), ..self.clone() };
        for snapshot in self.pending() {
            after.run(Role::Settler(snapshot), BTreeMap::new());
            while let Some((number, call)) = after.processes.first().map(|it| it.open[0].clone()) {
                let answer = after.deliver(&call);
                after.answer(0, number, answer);
            }
        }
        let (left, content) = (after.snapshots(), after.volumes.map(|volume| volume.content));
        let defect = match count(&left, CutState::Confirmed) {
            0 if left.is_empty() => return Ok(()),
            3 if left.iter().any(|it| it.cut != left[0].cut) => "two cuts",
            3 if content != [content[0]; 3] => "two instants",
            3 => return Ok(()),
            _ => "incomplete",
        };
        Err(format!("{defect}: {:?} after {:?}", self.volumes, self.processes))
    }
}

/// Visits every state that the budget permits, and returns the first defect.
fn explore(budget: Budget) -> Result<(), String> {
    let (volumes, processes, late) = ([Volume::default(); 3], Vec::new(), Vec::new());
    let mut start = World { volumes, writes: 0, processes, late, budget, known: Rc::default() };
    start.run(Role::Coordinator(0), BTreeMap::new());
    let (mut open, mut seen, mut checked) = (vec![start], HashSet::new(), HashSet::new());
    let mut has_succeeded = false;
    while let Some(world) = open.pop() {
        if checked.insert(digest(world.volumes)) {
            world.check_after_crash()?;
            has_succeeded |= count(&world.snapshots(), CutState::Confirmed) == 3;
        }
        open.extend(world.successors().into_iter().filter(|next| {
            let processes: Vec<_> = next.processes.iter().map(|it| it.digest).collect();
            seen.insert(digest((next.volumes, processes, &next.late, next.budget)))
        }));
    }
    println!("{budget:?}: {} states", seen.len());
    assert!(has_succeeded);
    Ok(())
}

#[test]
fn every_order_of_messages_leaves_one_instant_or_nothing() {
    explore(ONE_OF_EACH).unwrap();
}

#[test]
fn two_losses_or_two_timeouts_leave_a_whole_group_or_nothing() {
    explore(Budget { mishaps: 2, ..CALM }).unwrap();
    explore(Budget { timeouts: 2, ..CALM }).unwrap();
}

#[test]
fn late_messages_of_a_failed_cut_do_not_harm_the_next() {
    explore(Budget { mishaps: 1, writes: 1, attempts: 3, ..CALM }).unwrap();
}

#[test]
fn two_coordinators_with_one_key_take_one_group() {
    explore(Budget { retries: 1, ..CALM }).unwrap();
}

#[test]
fn the_model_finds_the_planted_faults_of_cuts() {
    let one_write = Budget { writes: 1, ..CALM };
    for (fault, budget, defect) in [
        (Fault::HoldTrusted, one_write, "two instants"),
        (Fault::EarlyCheck, one_write, "two instants"),
        (Fault::LateTakeCounts, ONE_OF_EACH, "two instants"),
        (Fault::TimeoutDiscards, CALM, "incomplete"),
    ] {
        plant(Some(fault));
        let found = explore(budget);
        assert!(found.as_ref().is_err_and(|it| it.starts_with(defect)), "{fault:?}: {found:?}");
    }
    plant(None);
}

mod long {
    use super::{Budget, CALM, explore};

    #[test]
    fn two_coordinators_and_a_writer_leave_one_instant_or_nothing() {
        explore(Budget { retries: 1, writes: 1, ..CALM }).unwrap();
    }
}
