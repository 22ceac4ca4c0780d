//! The rule for splits, in small clusters.

use std::time::Duration;

use nbd_model::ShardId;
use nbd_placement::{Action, Plan};

use crate::rules::{NOTHING, cluster, obstacles, run};
use crate::world::{GIB, World, name};

/// Like [`cluster`], but each shard has its own size, and 64 equal families.
fn divisible(zones: &[usize], shards: &[([usize; 3], u64)]) -> World {
    let mut world = cluster(zones, &[]);
    for (nodes, bytes) in shards {
        world.add_shard(nodes, *bytes).families = vec![1; 64];
    }
    world
}

/// Only shard 0 can split, and only it is too large. The replicas suffice, and are even.
fn one_large_shard() -> World {
    let mut world = divisible(&[0, 1, 2, 0, 1, 2], &[([0, 1, 2], 240 * GIB)]);
    for nodes in [[[0, 1, 2]; 7].as_slice(), &[[3, 4, 5]; 9]].concat() {
        world.add_shard(&nodes, if nodes[0] == 0 { 50 * GIB } else { 65 * GIB });
    }
    world
}

fn times_of_splits(world: &World) -> Vec<u64> {
    let splits = world.history.iter().filter(|(_, action)| matches!(action, Action::Split { .. }));
    splits.map(|(at, _)| at.as_secs()).collect()
}

fn without_transfers(mut plan: Plan) -> Vec<Action> {
    plan.actions.retain(|action| !matches!(action, Action::Transfer { .. }));
    plan.actions
}

#[test]
fn the_largest_shard_splits_until_each_node_has_eight_replicas() {
    let mut world = divisible(&[0, 1, 2], &[([0, 1, 2], 10 * GIB), ([1, 2, 0], 64 * GIB)]);
    assert_eq!(run(&mut world, 4000), [1, 1, 2, 1, 2, 3].map(|it| format!("few_shards {it}")));
    assert_eq!((world.shards.len(), world.shards[0].bytes), (8, 10 * GIB));
}

#[test]
fn a_shard_splits_above_an_eighth_of_its_smallest_node() {
    let mut world = cluster(&[0, 1, 2], &[[0, 1, 2]; 8]);
    (world.shards[3].bytes, world.shards[3].families) = (125 * GIB, vec![1; 64]);
    assert_eq!(run(&mut world, 60), NOTHING);
    world.nodes[2].capacity -= 1;
    assert_eq!(run(&mut world, 60), ["large_shard 3"]);
}

#[test]
fn tiny_indivisible_and_degraded_shards_stay_whole() {
    let mut world = divisible(&[0, 1, 2], &[([0, 1, 2], (64 << 20) - 1)]);
    world.add_shard(&[0, 1, 2], 500 * GIB);
    assert_eq!(run(&mut world, 60), NOTHING);
    world.nodes[2].is_muted = true;
    world.run(15);
    world.shards[0].bytes += 1;
    assert_eq!(run(&mut world, 60), NOTHING);
    world.nodes[2].is_muted = false;
    assert_eq!(run(&mut world, 60), ["few_shards 0"]);
}

#[test]
fn splits_keep_the_limits_of_a_node_and_of_the_map() {
    let mut world = cluster(&[0, 1, 2], &[[0, 1, 2]; 47]);
    world.shards.iter_mut().for_each(|shard| shard.bytes = GIB);
    (world.shards[0].bytes, world.shards[0].families) = (600 * GIB, vec![1; 64]);
    assert_eq!(run(&mut world, 60), ["large_shard 0"]);

    let large = [([0, 1, 2], 400 * GIB), ([3, 4, 5], 300 * GIB)];
    let mut world = divisible(&[0, 1, 2, 0, 1, 2], &large);
    world.map.shards.extend((10_000..14_093).map(|shard| (ShardId(shard), Vec::new())));
    world.shards.iter_mut().for_each(|shard| shard.preferred = (0..6).map(name).collect());
    assert_eq!(run(&mut world, 60), ["large_shard 0"]);
}

#[test]
fn splits_run_together_only_on_different_nodes() {
    let shards = [([0, 1, 2], 200 * GIB), ([0, 1, 2], 190 * GIB), ([3, 4, 5], 180 * GIB)];
    let mut world = divisible(&[0, 1, 2, 0, 1, 2], &shards);
    assert_eq!(run(&mut world, 5), ["large_shard 0", "large_shard 2"]);
    world.orders.iter_mut().for_each(|order| order.arrival += Duration::from_secs(40));
    assert!(run(&mut world, 30).iter().all(|action| !action.contains("shard")));
    assert_eq!(world.plan.splitting.len(), 2);
}

#[test]
fn a_join_moves_its_fair_part_of_a_single_shard() {
    for (zones, fair) in [(&[0, 1, 2, 0, 1, 2][..], 1280), (&[0; 7], 560)] {
        let mut world = divisible(&[&[0, 1, 2], zones].concat(), &[([0, 1, 2], 640 * GIB)]);
        world.settle();
        assert!(world.moved_bytes <= fair * GIB * 5 / 4, "{} GiB", world.moved_bytes / GIB);
        assert!(world.nodes[3..].iter().all(|node| !node.replicas.is_empty()));
    }
}

#[test]
fn refused_splits_get_rare_and_hold_back_no_move() {
    let mut world = divisible(&[0, 1, 2, 2], &[([0, 1, 2], 200 * GIB)]);
    world.add_shard(&[0, 1, 2], 200 * GIB).preferred = vec![name(2)];
    world.nodes[0].refuses = true;
    assert_eq!(run(&mut world, 45), ["large_shard 0", "large_shard 0", "balance 0 n2>n3"]);
    world.run(15_000);
    let pauses: Vec<_> = times_of_splits(&world).windows(2).map(|it| it[1] - it[0]).collect();
    assert!(pauses.is_sorted() && pauses.len() < 12 && pauses.ends_with(&[3605]), "{pauses:?}");
    world.nodes[0].refuses = false;
    world.settle();
    assert!(world.shards.len() > 2);
}

#[test]
fn a_slow_split_delays_no_repair_of_its_shard() {
    let mut world = divisible(&[0, 1, 2, 3], &[([0, 1, 2], 10 * GIB)]);
    world.map.replace_after = Duration::from_secs(10);
    assert_eq!(run(&mut world, 5), ["few_shards 0"]);
    world.orders[0].arrival += Duration::from_secs(40);
    world.stop(2);
    assert_eq!(run(&mut world, 20), ["repair 0 n2>n3"]);
}

#[test]
fn a_stuck_split_blocks_only_its_own_shard() {
    let mut world = divisible(&[0, 1, 2], &[([0, 1, 2], 400 * GIB), ([0, 1, 2], 200 * GIB)]);
    world.nodes.iter_mut().for_each(|node| node.is_slow = true);
    assert_eq!(run(&mut world, 15), ["large_shard 0"]);
    assert_eq!(obstacles(&world), ["new_shard"]);
    assert!(!world.remove(0).unwrap_err().needs_operator());
    assert_eq!(run(&mut world, 45), NOTHING);
    assert_eq!(obstacles(&world), ["no_majority"]);
    assert_eq!(run(&mut world, 600), ["large_shard 1"]);
}

#[test]
fn no_mix_of_reports_from_both_sides_of_a_split_causes_an_action() {
    for case in 0..8 * 3 * 2 * 2 {
        let (late, slow, is_listed, is_ordered) =
            (case % 8, case / 8 % 3, case / 24 % 2 == 1, case < 48);
        let mut world = one_large_shard();
        assert_eq!(run(&mut world, 5), ["large_shard 0"]);
        let (old_map, old) = (world.map.clone(), [0, 1, 2].map(|node| world.report(node, &[])));
        world.nodes[slow].is_slow = true;
        assert_eq!(run(&mut world, 5), NOTHING);

        // An operator or an earlier planner may have ordered the split.
        world.change_planner();
        let mut reports: Vec<_> = (0..6).map(|node| world.report(node, &[])).collect();
        if is_ordered {
            old.iter().for_each(|report| world.planner.report(world.now, report.clone()));
            world.planner.started(world.now, &world.history[0].1);
        }
        (0..3).filter(|n| late >> n & 1 == 1).for_each(|n| reports[n] = old[n].clone());
        reports.into_iter().for_each(|report| world.planner.report(world.now, report));
        let map = if is_listed { &world.map } else { &old_map };
        let mut actions = without_transfers(world.planner.plan(world.now, map));
        // Without any sign of the split, the shard rejects the order by the number of its splits.
        if !is_ordered && !is_listed && late & 1 == 1 {
            actions.retain(|action| *action != world.history[0].1);
        }
        assert_eq!(actions, [], "case {case}");
    }
}

#[test]
fn the_parts_of_a_split_wait_for_a_late_checkpoint_unless_they_must_leave() {
    let mut world = divisible(&[0, 1, 2], &[([0, 1, 2], 200 * GIB)]);
    world.nodes[0].is_slow = true;
    assert_eq!(run(&mut world, 10), ["large_shard 0"]);
    world.join(0, 1000 * GIB);
    assert_eq!(run(&mut world, 600), NOTHING);
    world.remove(0).unwrap();
    assert_eq!(run(&mut world, 5), ["removal 0 n0>n3"]);
}
