//! Machines with 1 to 8 disks hold families of up to 70 % of a disk, and lose disks and machines.
//!
//! `CINDERBLOCK_SEED` is one seed, or a range such as `0..200`.

use std::collections::BTreeSet;
use std::time::Duration;

use nbd_model::MoveReason;
use nbd_placement::{Action, Blocker, Obstacle};
use nbd_planted::{Fault, plant};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::checks::rooms;
use crate::simulation::seeds;
use crate::world::{GIB, World, index, name};

const DISK: u64 = 1000 * GIB;

/// A settled cluster of 3 to 6 machines, in which small shards fill the disks beside large ones.
/// Each third one has only small shards.
fn cluster(seed: u64) -> World {
    let mut world = World::new(seed);
    world.map.replace_after = Duration::from_secs(30);
    let machines = 3 + (seed % 4) as usize;
    for machine in 0..machines {
        for _ in 0..world.rng.random_range(1..=8) {
            world.add_disk(machine, machine, DISK);
        }
    }
    let mut free = vec![DISK / 100 * world.rng.random_range(45..=70); world.nodes.len()];
    let mut nodes = world.listed();
    for number in 0..20 * nodes.len() {
        let is_large = !seed.is_multiple_of(3) && number <= nodes.len() / 8;
        let bytes = GIB * world.rng.random_range(if is_large { 300..=700 } else { 20..=120 });
        nodes.shuffle(&mut world.rng);
        let mut used = BTreeSet::new();
        let fitting = nodes.iter().filter(|node| {
            let is_empty = world.nodes[**node].replicas.is_empty();
            (free[**node] >= bytes || is_empty) && used.insert(world.nodes[**node].machine)
        });
        let homes: Vec<_> = fitting.copied().take(3).collect();
        if homes.len() == 3 {
            homes.iter().for_each(|home| free[*home] = free[*home].saturating_sub(bytes));
            world.add_shard(&homes, bytes);
        }
    }
    world.settle();
    world
}

fn any_node(world: &mut World) -> usize {
    *world.listed().choose(&mut world.rng).unwrap()
}

/// The disk with the largest shard of some machine.
fn loaded_disk(world: &mut World) -> usize {
    let node = any_node(world);
    let disks = world.disks(world.nodes[node].machine).into_iter();
    disks.max_by_key(|disk| world.nodes[*disk].replicas.values().max()).unwrap()
}

/// Fails if a lost replica stays, although a disk could take it after moves that plainly fit.
fn check_repaired(world: &World) {
    let is_target = |shard: usize, from: usize, to: usize| {
        let mut staying = world.shards[shard].nodes().into_iter().filter(|node| *node != from);
        let target = &world.nodes[to];
        to != from && target.is_up() && staying.all(|n| world.nodes[n].machine != target.machine)
    };
    let is_whole =
        |shard: usize| world.shards[shard].nodes().iter().all(|n| world.nodes[*n].is_up());
    let gap = |node: usize| (DISK / 100 * 85).saturating_sub(world.nodes[node].used());
    // Counts only half of each gap, so that the order of the moves cannot matter.
    let clearable = |node: usize| {
        let mut gaps: Vec<_> = (0..world.nodes.len()).map(|to| gap(to) / 2).collect();
        let movable = world.nodes[node].replicas.iter().filter(|&(&shard, &bytes)| {
            let fits = |to: &usize| is_target(shard, node, *to) && gaps[*to] > bytes;
            let to = world.listed().into_iter().find(fits).filter(|_| is_whole(shard));
            to.map(|to| gaps[to] -= bytes).is_some()
        });
        movable.map(|(_, bytes)| bytes).sum::<u64>()
    };
    for (number, shard) in world.shards.iter().enumerate() {
        for dead in shard.nodes().into_iter().filter(|node| !world.nodes[*node].is_up()) {
            let mut targets = world.listed().into_iter().filter(|to| is_target(number, dead, *to));
            let target = targets.find(|to| gap(*to) + clearable(*to) > shard.bytes);
            assert_eq!(target, None, "no repair of shard {number}: {:?}", world.plan.obstacles);
        }
    }
    let waits = world.plan.obstacles.iter().find(|obstacle| !obstacle.needs_operator());
    let is_degraded =
        |it: &&Obstacle| matches!(it, Obstacle::Blocked { by: Blocker::Degraded { .. }, .. });
    assert!(waits.is_none_or(|it| is_degraded(&it)), "an idle planner says to wait: {waits:?}");
}

fn lose_disk(world: &mut World) {
    let disk = loaded_disk(world);
    let (lost, first) = (world.nodes[disk].used(), world.history.len());
    world.stop(disk);
    world.run(25);
    world.settle();
    check_repaired(world);
    let copied = |wanted| {
        let moves = world.history[first..].iter().filter_map(|(_, action)| match action {
            Action::Move { reason, bytes, .. } if *reason == wanted => Some(bytes),
            _ => None,
        });
        moves.sum::<u64>() as f64 / lost.max(1) as f64
    };
    let [repair, room, balance] =
        [MoveReason::Repair, MoveReason::Full, MoveReason::Balance].map(copied);
    println!("a disk's data: repaired {repair:.2}, for room {room:.2}, balanced {balance:.2}");
    assert!(repair <= 1.1, "replicas were repaired twice");
    world.start(disk);
    world.settle();
}

fn lose_machine(world: &mut World) {
    let machines = world.nodes.iter().map(|node| world.disks(node.machine));
    let disks = machines.max_by_key(Vec::len).unwrap();
    disks.iter().for_each(|disk| world.stop(*disk));
    world.run(25);
    world.settle();
    check_repaired(world);
    disks.iter().for_each(|disk| world.start(*disk));
    world.settle();
}

/// Disks fail and return while room is made, messages are lost, and the planner changes.
fn chaos(world: &mut World) {
    (world.is_lossy, world.copied_per_step) = (true, 40 * GIB);
    for _ in 0..6 {
        let disks = [loaded_disk(world), any_node(world)];
        for disk in disks {
            world.stop(disk);
            let seconds = world.rng.random_range(0..150);
            world.run(seconds);
            if world.rng.random_bool(0.2) {
                world.change_planner();
            }
        }
        disks.into_iter().for_each(|disk| world.start(disk));
    }
    world.calm_down();
    world.settle();
    assert_eq!(rooms(&world.plan).next(), None);
    assert!(world.shards.iter().all(|shard| shard.members.len() == 3));
}

/// An accepted removal of a disk or a machine must end.
fn remove(world: &mut World) {
    let disk = loaded_disk(world);
    let is_whole = world.rng.random_bool(0.5);
    let disks = if is_whole { world.disks(world.nodes[disk].machine) } else { vec![disk] };
    let names: Vec<_> = disks.into_iter().map(name).collect();
    if world.planner.check_removal_of(world.now, &world.map, &names).is_ok() {
        names.iter().for_each(|name| world.map.nodes.get_mut(name).unwrap().is_leaving = true);
        world.settle();
        let stays = names.iter().find(|name| world.map.nodes.contains_key(*name)).map(index);
        assert_eq!(stays, None, "the removal does not end: {:?}", world.plan.obstacles);
        println!("removed");
    }
}

fn simulate(seed: u64) {
    println!("CINDERBLOCK_SEED={seed}");
    let mut world = cluster(seed);
    lose_disk(&mut world);
    lose_machine(&mut world);
    chaos(&mut world);
    remove(&mut world);
}

#[test]
fn machines_with_unequal_numbers_of_disks_heal() {
    seeds(0..16).for_each(simulate);
}

#[test]
fn the_simulation_finds_the_planted_faults() {
    let rules = [(Fault::BrakeCountsDisks, "brake:"), (Fault::RoomRefilled, "room:")];
    assert_eq!(rules.len(), Fault::OF_PLANNER.len(), "each needs a rule");
    for (fault, rule) in rules {
        plant(Some(fault));
        let mut runs = (0..16).map(|seed| std::panic::catch_unwind(|| simulate(seed)));
        let failure = runs.find_map(Result::err).expect(rule).downcast::<String>().unwrap();
        assert!(failure.contains(rule), "{fault:?}: {failure}");
    }
}
