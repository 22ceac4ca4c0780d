//! Redirects and pending clones: their commands, their storage, and that a name has one volume.

pub(super) mod cluster;

use bytes::Bytes;
use nbd_log::io::MemoryDisk;
use nbd_log::log::HardState;
use nbd_model::command::{encode_clone_volume, encode_redirect_step};
use nbd_model::{
    FormatLevel, Labels, NameHolder, NewClone, Outcome, Redirect, RedirectStep, Rejection, ShardId,
    VolumeId, encode_create_volume, encode_set_format_level,
};
use nbd_planted::{Fault, plant};
use nbd_store::{ListQuery, ShardReader, StoreOptions, VolumeOrder};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::cluster::{Cluster, Process};
use super::{propose, rejected};
use crate::common::{Node, SHARD, options};

/// Among three shards, it hashes to [`HOME`], and below the name `source`.
const NAME: &str = "clone-2";
const HOME: ShardId = ShardId(0);
const OTHER: ShardId = ShardId(1);

/// Opens a store at the latest format level, with a volume named `source`.
fn open_shard(disk: &MemoryDisk, shard: ShardId) -> Node {
    let mut node =
        Node::open_with(disk, StoreOptions { shards: vec![shard], ..options() }).unwrap();
    while node.reader.format_level() < FormatLevel::GROWTH {
        let raise = encode_set_format_level(node.reader.format_level().next(), &[]);
        assert_eq!(propose(&mut node, raise), Outcome::Done);
    }
    propose(&mut node, encode_create_volume("source", 4096, "").unwrap());
    node
}

/// The command that clones the volume `source` as [`NAME`].
fn clone_command(reader: &ShardReader, key: u128, needs_redirect: bool) -> Bytes {
    let (source, labels) = (reader.volume_by_name("source").unwrap().id, &Labels::new());
    let key = Some(key);
    let new = NewClone {
        source,
        source_name: "source",
        name: NAME,
        description: "",
        labels,
        key,
        now_ms: 0,
        needs_redirect,
    };
    encode_clone_volume(&new).unwrap()
}

fn step(step: RedirectStep, name: &str, volume: VolumeId) -> Bytes {
    encode_redirect_step(step, &Redirect::new(name, volume)).unwrap()
}

#[test]
fn a_redirect_holds_its_name_until_its_own_removal() {
    let mut node = open_shard(&MemoryDisk::new(1), HOME);
    let (first, second) = (VolumeId::new(OTHER, 7), VolumeId::new(OTHER, 8));
    let source = node.reader.volume_by_name("source").unwrap().id;
    let held = Outcome::NameHolder(NameHolder::Redirect(first));
    let plain = encode_create_volume(NAME, 4096, "").unwrap();
    for (command, expected) in [
        (step(RedirectStep::Set, "source", first), Outcome::NameHolder(NameHolder::Volume(source))),
        (step(RedirectStep::Set, NAME, source), rejected(Rejection::BadCommand)),
        (step(RedirectStep::Confirm, NAME, first), rejected(Rejection::BadCommand)),
        (step(RedirectStep::Set, NAME, first), held.clone()),
        (step(RedirectStep::Set, NAME, first), held.clone()),
        (step(RedirectStep::Set, NAME, second), held.clone()),
        (step(RedirectStep::Remove, NAME, second), held),
        (plain.clone(), rejected(Rejection::Redirected)),
        (clone_command(&node.reader, 1, false), rejected(Rejection::Redirected)),
        (step(RedirectStep::Remove, NAME, first), Outcome::NameHolder(NameHolder::Nobody)),
    ] {
        assert_eq!(propose(&mut node, command), expected);
    }
    assert!(matches!(propose(&mut node, plain), Outcome::VolumeCreated(_)));
}

#[test]
fn a_shard_below_level_4_stores_no_redirect() {
    let mut node = Node::open(&MemoryDisk::new(1)).unwrap();
    let set = step(RedirectStep::Set, NAME, VolumeId::new(OTHER, 7));
    assert_eq!(propose(&mut node, set), rejected(Rejection::LevelTooLow));
}

#[test]
fn redirects_survive_checkpoints_and_travel_in_a_resync() {
    let clone = VolumeId::new(OTHER, 7);
    let names = |node: &Node, after, limit| -> Vec<_> {
        node.reader.redirects_after(after, limit).iter().map(|it| it.name.to_string()).collect()
    };
    let disks = [MemoryDisk::new(1), MemoryDisk::new(2)];
    let [mut source, mut target] = [0, 1].map(|at| open_shard(&disks[at], SHARD));
    propose(&mut target, step(RedirectStep::Set, "stale", clone));
    target.checkpoint().unwrap();
    for name in ["a", "b", "c", "d"] {
        propose(&mut source, step(RedirectStep::Set, name, clone));
    }
    source.checkpoint().unwrap();
    propose(&mut source, step(RedirectStep::Remove, "b", clone));
    source.checkpoint().unwrap();
    let snapshot = source.reader.stored().snapshot().unwrap();
    target.checkpointer.install(SHARD, &snapshot, HardState::default()).unwrap();
    drop((source, target));
    for disk in &disks {
        let node = open_shard(disk, SHARD);
        assert_eq!(names(&node, "", 10), ["a", "c", "d"]);
        assert_eq!(names(&node, "a", 1), ["c"]);
        assert_eq!(node.reader.redirect("d"), Some(Redirect::new("d", clone)));
    }
}

#[test]
fn a_pending_clone_is_hidden_and_the_first_decision_about_it_stays() {
    let cluster = Cluster::new();
    let create = |key| match cluster.apply(OTHER, clone_command(&cluster.reader(OTHER), key, true))
    {
        Outcome::VolumeCreated(clone) => clone.id,
        other => panic!("{other:?}"),
    };
    let decide = |steps: [RedirectStep; 2], id, holder| {
        for decision in steps {
            assert_eq!(cluster.apply(OTHER, step(decision, NAME, id)), Outcome::NameHolder(holder));
        }
    };
    let times_shown = || {
        let reader = cluster.reader(OTHER);
        let list = |order| reader.list(&ListQuery { order, limit: 9, ..ListQuery::default() }).0;
        let found = reader.volume_by_name(NAME).into_iter().collect();
        let all = [found, reader.volumes(), list(VolumeOrder::Name), list(VolumeOrder::Size)];
        all.concat().iter().filter(|volume| &*volume.name == NAME).count()
    };
    let first = create(1);
    decide([RedirectStep::Discard, RedirectStep::Confirm], first, NameHolder::Nobody);
    assert_eq!(cluster.reader(OTHER).snapshot_count(), 0, "the clone's own snapshot is gone");
    let second = create(1);
    cluster.restart(OTHER, true);
    decide([RedirectStep::Confirm, RedirectStep::Discard], first, NameHolder::Pending(second));
    assert_eq!(times_shown(), 0);
    decide([RedirectStep::Confirm, RedirectStep::Discard], second, NameHolder::Volume(second));
    cluster.restart(OTHER, true);
    assert_eq!(times_shown(), 4);
}

/// Stops a creator, and then a deleter, after each number of steps.
fn stop_at_each_step() -> Result<(), String> {
    let cluster = Cluster::new();
    let mut keys = 1..;
    let mut creator = || Process::new(cluster.create_clone(OTHER, keys.next().unwrap()));
    let deleter = || Process::new(cluster.delete());
    let stop_after = |steps, mut process: Process<'_>| {
        let is_unfinished = (0..steps).all(|_| process.step());
        cluster.check_name()?;
        cluster.check_clean_up().map(|()| is_unfinished)
    };
    for steps in 1.. {
        let is_creator_unfinished = stop_after(steps, creator())?;
        creator().finish();
        assert!(cluster.find().is_some(), "the name is usable after {steps} steps");
        let is_deleter_unfinished = stop_after(steps, deleter())?;
        deleter().finish();
        assert_eq!(cluster.holders(), [NameHolder::Nobody; 3]);
        if !is_creator_unfinished && !is_deleter_unfinished {
            assert_eq!(steps, 7, "each has three calls");
            break;
        }
    }
    Ok(())
}

#[test]
fn a_creator_or_deleter_may_stop_after_any_step() {
    stop_at_each_step().unwrap();
}

/// Runs `work` for each number of steps, splits the shards at the names, and lets `work` finish.
/// The splits leave out a shard with a pending clone.
fn split_at_each_step(
    prepare: impl Fn(&Cluster),
    work: impl Fn(&Cluster) -> Process<'_>,
    splits: &[(ShardId, &str)],
    keeps_volume: bool,
) {
    for steps in 0.. {
        let cluster = Cluster::new();
        prepare(&cluster);
        let mut process = work(&cluster);
        let is_unfinished = (0..steps).all(|_| process.step());
        for (shard, name) in splits {
            cluster.split(*shard, name);
        }
        while is_unfinished && process.step() {
            cluster.check_name().unwrap();
        }
        cluster.check_clean_up().unwrap();
        assert_eq!(cluster.find().is_some(), keeps_volume, "{splits:?} after {steps} steps");
        assert_eq!(cluster.acknowledged(), 1, "{splits:?} after {steps} steps");
        if !is_unfinished {
            return;
        }
    }
}

#[test]
fn a_split_between_any_two_steps_costs_no_clone_its_name() {
    // The name moves, and the clone moves.
    let splits = &[(HOME, NAME), (OTHER, "source")];
    let create = |cluster: &Cluster| Process::new(cluster.create_clone(OTHER, 1)).finish();
    split_at_each_step(|_| {}, |it| Process::new(it.create_clone(OTHER, 1)), splits, true);
    split_at_each_step(create, |it| Process::new(it.delete()), splits, false);
    split_at_each_step(create, |it| Process::new(it.clean_up(HOME, true)), splits, true);
    split_at_each_step(create, |it| Process::new(it.clean_up(OTHER, true)), splits, true);
}

#[test]
fn the_redirect_of_a_split_lasts_as_long_as_its_volume() {
    let separate = |cluster: &Cluster| {
        cluster.create_clone_at_home();
        cluster.split(HOME, "source");
        assert!(matches!(cluster.holders()[0], NameHolder::Redirect(_)));
    };
    // The volume moves a second time, so the shard in its redirect is stale.
    let splits = &[(ShardId(3), "source"), (HOME, NAME)];
    split_at_each_step(separate, |it| Process::new(it.clean_up(HOME, true)), splits, true);
    split_at_each_step(separate, |it| Process::new(it.clean_up(ShardId(3), true)), splits, true);
    split_at_each_step(separate, |it| Process::new(it.delete()), splits, false);
}

#[test]
fn the_planted_fault_redirect_first_is_found() {
    let faults = Vec::from_iter(Fault::OF_REDIRECTS.iter().map(|(_, fault)| *fault));
    assert_eq!(faults, [Fault::RedirectFirst, Fault::NameIdReused], "each needs a test");
    plant(Some(Fault::RedirectFirst));
    let failure = stop_at_each_step().unwrap_err();
    assert!(failure.contains("the name leads to None"), "{failure}");
}

#[test]
fn a_leader_restores_a_redirect_that_a_recovery_has_lost() {
    let cluster = Cluster::new();
    Process::new(cluster.create_clone(OTHER, 1)).finish();
    let clone = cluster.find().unwrap();
    cluster.apply(HOME, step(RedirectStep::Remove, NAME, clone));
    cluster.check_clean_up().unwrap();
    assert_eq!(cluster.find(), Some(clone));
}

// Goal: creators with few keys, deleters and impatient leaders compete for one name. Calls fail
// or arrive late, processes stop, and stores restart.
#[test]
fn no_race_gives_a_name_two_volumes() {
    race(false).unwrap();
}

#[test]
fn no_rename_or_undelete_gives_a_name_two_volumes() {
    race(true).unwrap();
}

/// Returns a name to its volume while the deleter stops after each number of steps.
fn return_at_each_step(renames: bool) -> Result<(), String> {
    let cluster = Cluster::new();
    Process::new(cluster.create_clone(OTHER, 1)).finish();
    for steps in 2..7 {
        let mut parking = Process::new(cluster.park(renames));
        assert!((0..steps).all(|_| parking.step()));
        Process::new(cluster.bring_back()).finish();
        parking.finish();
        cluster.check_name()?;
        assert!(cluster.find().is_some());
    }
    Ok(())
}

#[test]
fn a_name_that_returns_to_its_volume_survives_the_late_removal_of_its_redirect() {
    for renames in [false, true] {
        return_at_each_step(renames).unwrap();
    }
    plant(Some(Fault::NameIdReused));
    let failure = return_at_each_step(false).unwrap_err();
    assert!(failure.contains("the name leads to None"), "{failure}");
}

// Bug: a client could read on until its front end had learnt of the deletion.
#[test]
fn a_deleted_volume_is_unreadable_until_it_returns() {
    let cluster = Cluster::new();
    cluster.create_clone_at_home();
    let id = cluster.find().unwrap();
    for is_back in [false, true] {
        match is_back {
            false => Process::new(cluster.park(false)).finish(),
            true => Process::new(cluster.bring_back()).finish(),
        }
        cluster.restart(HOME, true);
        assert_eq!(cluster.reader(HOME).resolve(id, 0, 512).is_ok(), is_back);
    }
}

#[test]
fn a_split_between_any_two_steps_of_an_undelete_keeps_the_name_whole() {
    for steps in 0..8 {
        let cluster = Cluster::new();
        Process::new(cluster.create_clone(OTHER, 1)).finish();
        Process::new(cluster.park(false)).finish();
        let mut undelete = Process::new(cluster.bring_back());
        let is_unfinished = (0..steps).all(|_| undelete.step());
        cluster.split(HOME, NAME);
        cluster.split(OTHER, "source");
        while is_unfinished && undelete.step() {
            cluster.check_name().unwrap();
        }
        // The control API repeats a command whose volume has moved.
        Process::new(cluster.bring_back()).finish();
        cluster.check_clean_up().unwrap();
        assert!(cluster.find().is_some(), "after {steps} steps");
    }
}

fn race(renames: bool) -> Result<(), String> {
    let (cluster, mut rng) = (Cluster::new(), StdRng::seed_from_u64(7));
    for round in 0..20 {
        cluster.set_loss(0.05);
        let mut processes = Vec::new();
        for _ in 0..1000 {
            let other = ShardId(rng.random_range(1..3));
            let at = rng.random_range(0..processes.len().max(1));
            match rng.random_range(0..100) {
                2..5 if renames => processes.push(Process::new(cluster.bring_back())),
                0..5 => processes
                    .push(Process::new(cluster.create_clone(other, rng.random_range(1..3)))),
                5 => processes.push(Process::new(cluster.create_volume())),
                6..9 if renames => processes.push(Process::new(cluster.park(rng.random()))),
                6..10 => processes.push(Process::new(cluster.delete())),
                10..13 => processes.push(Process::new(cluster.clean_up(other, rng.random()))),
                13 => processes.push(Process::new(cluster.clean_up(HOME, true))),
                14 => _ = cluster.deliver_late(),
                _ if processes.is_empty() => {}
                15 => drop(processes.swap_remove(at)),
                _ if !processes[at].step() => drop(processes.swap_remove(at)),
                _ => {}
            }
            cluster.check_name()?;
        }
        // A process can hold a reader, which keeps its store open.
        drop(processes);
        cluster.restart(ShardId(round % 3), rng.random());
        cluster.set_loss(0.0);
        cluster.check_clean_up()?;
    }
    assert!(cluster.acknowledged() > 100, "only {} creations", cluster.acknowledged());
    Ok(())
}
