//! The rounds of a cut on three real stores, with restarts, splits and retries between the calls.

use std::cell::{Cell, RefCell};
use std::num::NonZeroU32;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use nbd_model::cut::protocol::{self, Failure, Group, NewGroup, Shards};
use nbd_model::cut::{Call, Cut, CutId, HOLDS, Reply, TakeCut};
use nbd_model::{
    CommandError, FormatLevel, Labels, Outcome, Rejection, ShardId, encode_create_volume,
    encode_delete_snapshot, encode_resize_volume, encode_set_format_level,
};

use crate::catalogue::redirects::cluster::Cluster;

/// A cut has four rounds in three shards.
const CALLS: usize = 12;

/// Three shards with one volume each.
struct Stores {
    cluster: Cluster,
    request: NewGroup,
    last_cut: Cell<u64>,
    /// The holds that shard 0 was asked for.
    holds: RefCell<Vec<Duration>>,
}

struct Network<'a> {
    stores: &'a Stores,
    calls: Cell<usize>,
    /// Runs before each call, and gets its number. Returns whether the call arrives.
    before: &'a dyn Fn(usize) -> bool,
}

fn finish<T>(future: impl Future<Output = T>) -> T {
    let poll = pin!(future).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(result) = poll else { panic!("no call waits") };
    result
}

impl Shards for Network<'_> {
    type Error = ();

    fn new_cut(&self) -> CutId {
        self.stores.last_cut.set(self.stores.last_cut.get() + 1);
        CutId::new(self.stores.last_cut.get()).unwrap()
    }

    async fn call(&self, shard: ShardId, call: Call) -> Result<Reply, ()> {
        if !(self.before)(self.calls.replace(self.calls.get() + 1)) {
            return Err(());
        }
        let Stores { cluster, holds, .. } = self.stores;
        let reader = cluster.reader(shard);
        Ok(match &call {
            Call::Ask(take) => reader.ask_cut(take),
            Call::LookUp(cut, volumes) => reader.look_up_cut(*cut, volumes),
            Call::Step(order) => reader.cut_reply(&call, cluster.apply(shard, order.encode())),
            Call::Take(take, hold) => {
                holds.borrow_mut().extend((shard == ShardId(0)).then_some(*hold));
                reader.cut_reply(&call, cluster.apply(shard, take.encode().unwrap()))
            }
        })
    }
}

impl Stores {
    fn new() -> Self {
        let cluster = Cluster::new();
        let prepare = |shard| {
            let reader = cluster.reader(shard);
            let members = Vec::from_iter(reader.membership().all());
            let raise = encode_set_format_level(FormatLevel::HEALING, &members);
            assert_eq!(cluster.apply(shard, raise), Outcome::Done);
            let (own, roots) = (reader.lineage().hashes(shard), NonZeroU32::new(3).unwrap());
            let name = (0..100).map(|n| format!("db-{n}")).find(|it| own.contains(it, roots));
            let name = name.unwrap();
            cluster.apply(shard, encode_create_volume(&name, 4096, "").unwrap());
            (reader.volume_by_name(&name).unwrap().id, shard)
        };
        let (volumes, name) = ((0..3).map(ShardId).map(prepare).collect(), "s".to_owned());
        let request = NewGroup { volumes, name, labels: Labels::new(), key: Some(1), now_ms: 5 };
        Self { cluster, request, last_cut: Cell::new(0), holds: RefCell::default() }
    }

    fn send(&self, new: &NewGroup, before: &dyn Fn(usize) -> bool) -> Result<Group, Failure<()>> {
        finish(protocol::take_group(&Network { stores: self, calls: Cell::new(0), before }, new))
    }

    fn take(&self, before: &dyn Fn(usize) -> bool) -> Result<Group, Failure<()>> {
        self.send(&self.request, before)
    }

    /// Moves the volume of a shard to shard 3.
    fn split(&self, shard: usize) {
        let (volume, shard) = self.request.volumes[shard];
        self.cluster.split(shard, &self.cluster.reader(shard).volume(volume).unwrap().name);
    }

    fn settle(&self) {
        let network = Network { stores: self, calls: Cell::new(0), before: &|_| true };
        for reader in self.cluster.readers() {
            for snapshot in reader.pending_snapshots() {
                finish(protocol::settle(&network, reader.shard(), snapshot)).unwrap();
            }
        }
    }

    /// The numbers of visible and of pending snapshots.
    fn counts(&self) -> (usize, usize) {
        self.cluster.readers().iter().fold((0, 0), |(visible, pending), reader| {
            (visible + reader.snapshot_count(), pending + reader.pending_snapshots().len())
        })
    }
}

#[test]
fn a_cut_follows_a_split_before_any_call() {
    for at in 0..CALLS {
        let stores = Stores::new();
        let group = stores.take(&|call| {
            if call == at {
                stores.split(at % 3);
            }
            true
        });
        let group = group.unwrap();
        assert_eq!((group.attempts, group.snapshots[at % 3].1), (1, ShardId(3)), "{at}");
        assert_eq!(stores.counts(), (3, 0));
    }
}

#[test]
fn the_leaders_settle_what_a_dead_coordinator_has_left() {
    for calls in 0..CALLS {
        let stores = Stores::new();
        assert!(matches!(stores.take(&|call| call < calls), Err(Failure::Call(..))));
        stores.split(0);
        stores.cluster.restart(ShardId(1), true);
        stores.cluster.restart(ShardId(2), false);
        stores.settle();
        stores.settle();
        assert_eq!(stores.counts(), (if calls > 9 { 3 } else { 0 }, 0), "{calls}");
    }
}

#[test]
fn a_retry_with_the_same_key_settles_the_earlier_cut() {
    for calls in 0..=CALLS {
        let stores = Stores::new();
        assert_eq!(stores.take(&|call| call < calls).is_ok(), calls == CALLS);
        let group = stores.take(&|_| true).unwrap();
        assert_eq!([group.is_repeated, group.id.get() == 1], [calls > 9; 2], "{calls}");
        assert_eq!(stores.counts(), (3, 0));
    }
}

#[test]
fn a_cut_is_repeated_with_longer_holds_while_a_volume_changes() {
    for (changes_until, attempts) in [(CALLS, Ok(2)), (usize::MAX, Err(Failure::Changed))] {
        let stores = Stores::new();
        let (volume, shard) = stores.request.volumes[1];
        let group = stores.take(&|call| {
            let size = 4096 * (1 + call.min(changes_until) as u64);
            stores.cluster.apply(shard, encode_resize_volume(volume, None, size, false, 0));
            true
        });
        assert_eq!(stores.counts(), (if group.is_ok() { 3 } else { 0 }, 0));
        assert_eq!(group.map(|it| it.attempts as usize), attempts);
        assert_eq!(stores.holds.take(), HOLDS[..attempts.unwrap_or(3)]);
    }
}

#[test]
fn a_name_that_only_a_late_take_reserves_is_not_reported_as_taken() {
    let stores = Stores::new();
    let (first, shard) = stores.request.volumes[1];
    let cut = Cut { id: CutId::new(1).unwrap(), size: 1, first, first_shard: shard };
    let result = stores.take(&|call| {
        // The first two attempts have 6 calls each, and lose their takes.
        if call == 15 {
            let late = TakeCut { cut, name: "s".to_owned(), ..super::take_of(&[first]) };
            stores.cluster.apply(shard, late.encode().unwrap());
        }
        !matches!(call, 3..6 | 9..12)
    });
    assert_eq!((result, stores.counts()), (Err(Failure::Changed), (0, 1)));
}

#[test]
fn a_refused_request_holds_and_changes_nothing() {
    let stores = Stores::new();
    let (request, (first, shard)) = (|| stores.request.clone(), stores.request.volumes[0]);
    let refusal = |new| {
        let before = (stores.counts(), stores.holds.borrow().len());
        let failure = stores.send(&new, &|_| true).unwrap_err();
        assert_eq!((stores.counts(), stores.holds.borrow().len()), before);
        failure
    };
    for volumes in [Vec::new(), vec![(first, shard); 2]] {
        let invalid = Failure::Invalid(CommandError::BadVolumeList);
        assert_eq!(refusal(NewGroup { volumes, ..request() }), invalid);
    }
    assert_eq!(stores.take(&|call| call != 2), Err(Failure::Call(ShardId(2), ())));
    assert!(stores.holds.borrow().is_empty());
    stores.take(&|call| call < 6).unwrap_err();
    assert_eq!(refusal(NewGroup { key: None, ..request() }), Failure::NameReserved(first));
    stores.take(&|_| true).unwrap();
    assert_eq!(refusal(NewGroup { key: Some(2), ..request() }), Failure::NameTaken(first));
    let fewer = NewGroup { volumes: vec![(first, shard)], ..request() };
    assert_eq!(refusal(fewer), Failure::Refused(first, Rejection::KeyReused));
}

#[test]
fn deleting_the_first_snapshot_early_leaves_an_incomplete_group() {
    let stores = Stores::new();
    stores.take(&|call| call < CALLS - 1).unwrap_err();
    let (volume, shard) = stores.request.volumes[0];
    let first = stores.cluster.reader(shard).snapshot_by_name(volume, "s").unwrap();
    stores.cluster.apply(shard, encode_delete_snapshot(first.id, false));
    stores.settle();
    assert_eq!(stores.counts(), (1, 0));
    assert_eq!(stores.take(&|_| true), Err(Failure::Incomplete(first.group_id().unwrap())));
}
