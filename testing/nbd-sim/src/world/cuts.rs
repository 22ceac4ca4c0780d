//! Runs the product's protocol of cuts: coordinators, and leaders that settle pending snapshots.
//!
//! Calls arrive late, twice or never, and their senders die at any point. No volume is held, and a
//! snapshot is overdue at any age, because the safety of a group must depend on neither.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use nbd_model::cut::protocol::{self, Failure, Group, NewGroup, Settlement, Shards};
use nbd_model::cut::{Call, CutId, Reply};
use nbd_model::{Labels, Outcome, ShardId};
use nbd_store::ShardReader;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::front::TaskKind;
use super::phases::Phase;
use super::{ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SimTime};

const POLL_INTERVAL: Nanos = 2 * MILLISECOND;

// Probabilities for each poll, in parts per million.
const REQUEST_PPM: u32 = 15_000;
const SETTLE_PPM: u32 = 15_000;
const DEATH_PPM: u32 = 1_500;

// Probabilities for each call, in parts per million.
const FAILURE_PPM: u32 = 30_000;
const DELAY_PPM: u32 = 100_000;
const REPEAT_PPM: u32 = 200_000;

const DELAY_MAX: Nanos = 300 * MILLISECOND;

/// The user requests no group while this many callers run.
const CALLERS_MAX: usize = 3;

/// With this many snapshots in a shard, the user deletes one instead of requesting a group.
const SNAPSHOTS_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Cuts {
    outbox: Rc<Outbox>,
    callers: Vec<Caller>,
    /// Each call with the time of its arrival.
    in_transit: Vec<(SimTime, SentCall)>,
    last_request: Option<NewGroup>,
}

#[derive(Debug, Clone)]
pub(super) struct SentCall {
    shard: ShardId,
    call: Call,
    reply: Rc<RefCell<Option<Result<Reply, NoAnswer>>>>,
}

#[derive(Debug)]
struct NoAnswer;

/// Collects the calls of the protocol until the world sends them.
#[derive(Debug, Default)]
struct Outbox {
    calls: RefCell<Vec<SentCall>>,
    last_cut: Cell<u64>,
}

/// A running function of the protocol.
struct Caller(Pin<Box<dyn Future<Output = Result<Success, Failure<NoAnswer>>>>>);

enum Success {
    Taken(Group),
    Settled(Settlement),
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caller")
    }
}

impl SentCall {
    /// Only the first answer reaches the caller.
    fn answer(&self, reply: Result<Reply, NoAnswer>) {
        self.reply.borrow_mut().get_or_insert(reply);
    }
}

impl Shards for Outbox {
    type Error = NoAnswer;

    fn new_cut(&self) -> CutId {
        self.last_cut.set(self.last_cut.get() + 1);
        CutId::new(self.last_cut.get()).expect("the count is above 0")
    }

    async fn call(&self, shard: ShardId, call: Call) -> Result<Reply, NoAnswer> {
        let reply = Rc::new(RefCell::new(None));
        self.calls.borrow_mut().push(SentCall { shard, call, reply: Rc::clone(&reply) });
        poll_fn(|_| reply.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

impl World {
    pub(super) fn on_poll_cuts(&mut self) {
        if self.draws_while_busy(REQUEST_PPM) && self.cuts.callers.len() < CALLERS_MAX {
            self.request_group();
        }
        if self.phase != Phase::Busy && self.cuts.callers.is_empty()
            || self.draws_while_busy(SETTLE_PPM)
        {
            self.settle_one();
        }
        for mut caller in std::mem::take(&mut self.cuts.callers) {
            match caller.0.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => self.on_caller_done(result),
                Poll::Pending if self.draws_while_busy(DEATH_PPM) => self.count("callers killed"),
                Poll::Pending => self.cuts.callers.push(caller),
            }
        }
        for sent in self.cuts.outbox.calls.take() {
            self.transmit_call(sent);
        }
        for (arrival, sent) in std::mem::take(&mut self.cuts.in_transit) {
            if arrival > self.now() || self.deliver_call(&sent).is_none() {
                self.cuts.in_transit.push((arrival, sent));
            }
        }
        self.schedule.after(POLL_INTERVAL, ScheduledEvent::PollCuts);
    }

    fn draws_while_busy(&mut self, ppm: u32) -> bool {
        self.phase == Phase::Busy && self.user.rng.chance(ppm)
    }

    /// Requests a group of most volumes, or repeats the last request, which may still be running.
    fn request_group(&mut self) -> Option<()> {
        let shards = || (0..self.profile.shards).map(ShardId);
        if let Some(full) = shards().find(|it| self.ledger.snapshots(*it).len() >= SNAPSHOTS_MAX) {
            return self.delete_snapshot(full);
        }
        let all = shards().flat_map(|shard| self.ledger.volumes(shard).into_keys());
        let mut volumes: Vec<_> = all.map(|id| (id, id.creator())).collect();
        volumes.retain(|_| self.user.rng.chance(800_000));
        if !volumes.is_empty() && self.user.rng.chance(700_000) {
            let name = self.user.next_name("group");
            let key = self.user.rng.chance(800_000).then(|| self.user.rng.random::<u128>() | 1);
            let labels = Labels::new();
            self.cuts.last_request = Some(NewGroup { volumes, name, labels, key, now_ms: 1 });
        }
        let (new, outbox) = (self.cuts.last_request.clone()?, Rc::clone(&self.cuts.outbox));
        let taking = async move { protocol::take_group(&*outbox, &new).await.map(Success::Taken) };
        self.cuts.callers.push(Caller(Box::pin(taking)));
        Some(())
    }

    fn settle_one(&mut self) -> Option<()> {
        let (shard, outbox) = (self.draw_shard(), Rc::clone(&self.cuts.outbox));
        let pending = self.reader(self.leader_of(shard)?, shard)?.pending_snapshots();
        let snapshot = *pending.choose(&mut self.user.rng)?;
        let settling =
            async move { protocol::settle(&*outbox, shard, snapshot).await.map(Success::Settled) };
        self.cuts.callers.push(Caller(Box::pin(settling)));
        Some(())
    }

    fn on_caller_done(&mut self, result: Result<Success, Failure<NoAnswer>>) {
        match result {
            Ok(Success::Taken(Group { id: cut, snapshots, is_repeated, .. })) => {
                self.count(if is_repeated { "groups repeated" } else { "groups taken" });
                if self.ledger.confirmed(cut) != usize::from(snapshots[0].0.cut.size) {
                    let reason = "was answered before its last confirmation";
                    self.fail(FailureKind::BadGroup { cut, reason });
                }
            }
            Ok(Success::Settled(Settlement::Confirmed)) => {
                self.count("overdue snapshots confirmed")
            }
            Ok(Success::Settled(Settlement::Discarded)) => {
                self.count("overdue snapshots discarded")
            }
            Ok(Success::Settled(Settlement::Undecided)) => {}
            Err(Failure::Changed) => self.count("groups prevented by changes"),
            Err(_) => self.count("callers failed"),
        }
    }

    fn transmit_call(&mut self, sent: SentCall) {
        if self.draws_while_busy(FAILURE_PPM) {
            sent.answer(Err(NoAnswer));
            if self.user.rng.random() {
                return;
            }
        }
        let now = self.now();
        if self.draws_while_busy(REPEAT_PPM) {
            self.cuts.in_transit.push((now.plus(self.user.rng.span(0, DELAY_MAX)), sent.clone()));
        }
        let delay_max = if self.draws_while_busy(DELAY_PPM) { DELAY_MAX } else { 0 };
        self.cuts.in_transit.push((now.plus(self.user.rng.span(0, delay_max)), sent));
    }

    /// Returns `None` if a read must wait for a leader.
    fn deliver_call(&mut self, sent: &SentCall) -> Option<()> {
        let current = self.leader_of(sent.shard).and_then(|n| self.current_reader(n, sent.shard));
        match &sent.call {
            Call::Ask(take) => sent.answer(Ok(current?.ask_cut(take))),
            Call::LookUp(cut, volumes) => sent.answer(Ok(current?.look_up_cut(*cut, volumes))),
            Call::Take(take, _) => self.commit_call(sent, take.encode().expect("a valid take")),
            Call::Step(order) => self.commit_call(sent, order.encode()),
        }
        Some(())
    }

    fn commit_call(&mut self, sent: &SentCall, command: Bytes) {
        let kind = TaskKind::Cut(Box::new(sent.clone()));
        self.add_task(self.fronts.len() - 1, sent.shard, command, kind);
    }

    pub(super) fn on_call_done(&self, sent: &SentCall, outcome: Outcome) {
        // No shard splits here, so all replicas give the same reply.
        let reader = (0..self.nodes.len()).find_map(|n| self.reader(n, sent.shard));
        sent.answer(reader.map(|it| it.cut_reply(&sent.call, outcome)).ok_or(NoAnswer));
    }

    /// The replica of a node, if it has applied all committed entries.
    fn current_reader(&self, node: usize, shard: ShardId) -> Option<ShardReader> {
        self.reader(node, shard).filter(|reader| reader.applied() == self.ledger.last(shard))
    }

    /// Checks a replica that has just applied entries, because the next step can hide a bug.
    pub(super) fn check_cuts(&self, node: usize, shard: ShardId) -> Result<(), FailureKind> {
        self.ledger.check_groups()?;
        let Some(reader) = self.current_reader(node, shard) else { return Ok(()) };
        let mut found =
            Vec::from_iter(reader.pending_snapshots().iter().map(|it| (it.id, it.state)));
        found.sort_unstable_by_key(|(id, _)| *id);
        let expected = self.ledger.pending(shard);
        if found != expected {
            return Err(FailureKind::PendingDiffer { node, expected, found });
        }
        self.check_snapshot_list(node, &reader)
    }

    /// Whether all callers have ended, and no snapshot is pending.
    pub(super) fn are_cuts_settled(&self) -> bool {
        self.cuts.callers.is_empty()
            && self.cuts.in_transit.is_empty()
            && (0..self.profile.shards).all(|shard| self.ledger.pending(ShardId(shard)).is_empty())
    }
}
