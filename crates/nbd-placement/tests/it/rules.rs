//! Each rule of the planner, in a small cluster.

use std::time::{Duration, Instant};

use nbd_model::{MoveReason, Placement, ShardId};
use nbd_placement::{Action, zone_allows};

use crate::world::{GIB, HOT, World, name};

/// One node of 1,000 GiB for each entry of `zones`, and shards of 10 GiB.
pub(crate) fn cluster(zones: &[usize], shards: &[[usize; 3]]) -> World {
    let mut world = World::new(0);
    for &zone in zones {
        world.join(zone, 1000 * GIB);
    }
    for nodes in shards {
        world.add_shard(nodes, 10 * GIB);
    }
    world
}

/// Runs the cluster, and describes all actions except transfers.
pub(crate) fn run(world: &mut World, seconds: u64) -> Vec<String> {
    let first = world.history.len();
    world.run(seconds);
    let actions = world.history[first..].iter().filter_map(|(_, action)| match action {
        Action::Move { shard, from, to, reason, .. } => {
            Some(format!("{} {shard} {from}>{to}", reason.as_str()))
        }
        Action::Cancel { shard, reason, .. } => Some(format!("{} {shard}", reason.as_str())),
        Action::Split { shard, reason, .. } => Some(format!("{} {shard}", reason.as_str())),
        Action::Add { shard, to, .. } => Some(format!("add {shard} {to}")),
        Action::Forget { node } => Some(format!("forget {node}")),
        Action::Transfer { .. } => None,
    });
    actions.collect()
}

pub(crate) fn obstacles(world: &World) -> Vec<&'static str> {
    world.plan.obstacles.iter().map(|obstacle| obstacle.kind()).collect()
}

pub(crate) const NOTHING: [&str; 0] = [];

/// Shard 0 moves slowly from node 2 to node 3. Shard 1 has more writes.
fn balancing() -> World {
    let mut world = cluster(&[0, 1, 2, 2], &[[0, 1, 2], [1, 0, 2]]);
    (world.copied_per_step, world.shards[1].writes) = (1, 500);
    assert_eq!(run(&mut world, 10), ["balance 0 n2>n3"]);
    world
}

#[test]
fn tiny_shards_spread_by_count_whatever_else_fills_the_disks() {
    let mut world = cluster(&[0, 1, 2, 0, 1, 2, 0, 1, 2], &[[0, 1, 2]; 9]);
    world.shards.iter_mut().for_each(|shard| shard.bytes = 5 << 20);
    for (number, node) in (0..).zip(&mut world.nodes) {
        (node.capacity, node.other_bytes) = (GIB, number * GIB / 12);
    }
    let moves = run(&mut world, 200);
    assert_eq!(moves.len(), 18, "{moves:?}");
    assert!((0..9).all(|n| world.nodes[n].replicas.len() == 3 && world.leaderships(n) == 1));
}

#[test]
fn each_new_leader_restarts_the_wait_and_a_return_cancels_the_repair() {
    let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
    world.copied_per_step = 1;
    world.stop(2);
    world.run(500);
    world.change_planner();
    world.run(500);
    world.shards[0].elect(Some(1), world.now);
    world.run(595);
    assert_eq!((world.history.len(), obstacles(&world)), (0, vec!["may_return"]));
    assert_eq!(run(&mut world, 60), ["repair 0 n2>n3"]);
    world.start(2);
    assert_eq!(run(&mut world, 60), ["returned 0"]);
}

#[test]
fn a_cordoned_node_gets_nothing_and_may_be_silent_for_a_day() {
    let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]; 4]);
    (world.nodes[2].is_cordoned, world.nodes[3].is_cordoned) = (true, true);
    assert_eq!(run(&mut world, 60), NOTHING);
    assert_eq!([0, 1, 2].map(|node| world.leaderships(node)), [2, 2, 0]);
    world.stop(2);
    for (hours, obstacle) in [(23, "may_return"), (1, "target_unavailable")] {
        world.now += Duration::from_secs(hours * 3600);
        world.step();
        assert_eq!(obstacles(&world), [obstacle; 4]);
    }
}

#[test]
fn a_blocked_repair_names_the_zone_that_needs_a_node() {
    let mut world = cluster(&[0, 1, 2, 0], &[[0, 1, 2]]);
    world.stop(2);
    assert_eq!(run(&mut world, 700), NOTHING);
    let obstacle = &world.plan.obstacles[0];
    assert!(obstacle.needs_operator() && obstacle.shard() == Some(ShardId(0)));
    assert_eq!(
        obstacle.to_string(),
        "shard 0 cannot leave node n2 (repair), because no other node is in a free zone: add a \
         node in zone z2, or in a new zone"
    );
    world.join(2, 11 * GIB);
    world.step();
    assert_eq!(obstacles(&world), ["no_space"]);
    world.join(2, 12 * GIB);
    assert_eq!(run(&mut world, 60), ["repair 0 n2>n5"]);
    let allows = |to| zone_allows(&world.map, [name(0), name(1)].iter(), &name(to));
    assert_eq!([0, 3, 4, 99].map(allows), [false, false, true, false]);
}

#[test]
fn shared_zones_and_full_nodes_are_evacuated_unless_the_shard_is_degraded() {
    let mut world = cluster(&[0, 0, 1, 2, 3], &[[0, 1, 2]]);
    world.shards[0].preferred = vec![name(0)];
    world.stop(2);
    assert_eq!(run(&mut world, 60), NOTHING);
    assert_eq!(obstacles(&world), ["may_return", "degraded"]);
    world.start(2);
    assert_eq!(run(&mut world, 60), ["zone 0 n1>n3"]);
    world.nodes[2].other_bytes = 850 * GIB;
    assert_eq!(run(&mut world, 60), ["full 0 n2>n4"]);
}

#[test]
fn a_lagging_replica_leaves_its_full_node_but_holds_back_the_others() {
    for (lagging, moves) in [(2, 1), (1, 0)] {
        let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
        world.step();
        world.nodes[2].other_bytes = 990 * GIB;
        let mut reports = [0, 2].map(|node| world.report(node, &[]));
        reports[0].led[0].members[lagging].has_caught_up = false;
        reports.into_iter().for_each(|report| world.planner.report(world.now, report));
        let plan = world.planner.plan(world.now, &world.map);
        assert_eq!(plan.actions.len(), moves, "{:?}", plan.obstacles);
    }
}

#[test]
fn a_full_node_gives_no_more_away_while_it_frees_a_deleted_replica() {
    let mut world = cluster(&[0, 1, 2, 2], &[[0, 1, 2]; 2]);
    world.shards.iter_mut().for_each(|shard| shard.preferred = vec![name(2)]);
    world.nodes[2].other_bytes = 835 * GIB;
    assert_eq!(run(&mut world, 10), ["full 0 n2>n3"]);
    for unfreed in [10, 9, 8, 7, 6] {
        world.nodes[2].other_bytes = (835 + unfreed) * GIB;
        assert_eq!(run(&mut world, 5), NOTHING);
    }
    assert_eq!(run(&mut world, 20), ["full 1 n2>n3"], "the rest is never freed");
}

#[test]
fn a_new_planner_keeps_space_for_the_copy_of_a_shard_whose_voters_are_all_down() {
    let mut world = cluster(&[0, 1, 2, 2, 0, 1, 2, 0, 0], &[[0, 1, 2], [4, 5, 6]]);
    world.add_member(0, 3, false);
    (0..3).for_each(|node| world.stop(node));
    (world.nodes[3].other_bytes, world.nodes[6].other_bytes) = (835 * GIB, 850 * GIB);
    assert_eq!(run(&mut world, 60), NOTHING);
    world.nodes[3].other_bytes = 825 * GIB;
    assert_eq!(run(&mut world, 10), ["full 1 n6>n3"]);
}

#[test]
fn a_node_that_declines_leadership_gets_none_and_keeps_its_replicas() {
    let mut world = cluster(&[0, 1, 2], &[[0, 1, 2]; 6]);
    world.shards.iter_mut().for_each(|shard| shard.leader = Some(0));
    world.nodes[2].declines_leadership = true;
    assert_eq!(run(&mut world, 1500), NOTHING);
    assert_eq!(obstacles(&world), NOTHING);
    assert_eq!([0, 1, 2].map(|node| world.leaderships(node)), [3, 3, 0]);
    world.nodes[2].declines_leadership = false;
    assert_eq!(run(&mut world, 60), NOTHING);
    assert_eq!([0, 1, 2].map(|node| world.leaderships(node)), [2, 2, 2]);
}

#[test]
fn a_node_that_has_handed_over_gets_no_leadership_before_its_next_report() {
    let mut world = cluster(&[0, 1, 2], &[[0, 1, 2]; 3]);
    (0..3).for_each(|shard| world.shards[shard].leader = Some(shard));
    world.run(60);
    (world.nodes[2].declines_leadership, world.nodes[2].is_muted) = (true, true);
    world.shards[2].elect(Some(0), world.now);
    world.run(60);
    assert_eq!(world.history, []);
}

#[test]
fn balancing_spares_preferred_leaders() {
    let mut world = cluster(&[0, 1, 2, 0], &[[0, 1, 2]; 4]);
    world.shards.iter_mut().for_each(|shard| shard.preferred = vec![name(0)]);
    world.settle();
    assert_eq!(world.history, []);
}

#[test]
fn a_removal_needs_room_beside_other_removals_and_no_wait_if_the_node_is_dead() {
    let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
    let refusal = |world: &mut World, node| world.remove(node).unwrap_err().kind();
    assert_eq!(refusal(&mut world, 2), "starting");
    world.nodes[3].other_bytes = 845 * GIB;
    world.step();
    assert_eq!(refusal(&mut world, 2), "no_space");
    world.nodes[3].other_bytes = 0;
    world.step();
    world.stop(2);
    world.remove(2).unwrap();
    assert_eq!([1, 3].map(|node| refusal(&mut world, node)), ["no_zone"; 2]);
    assert_eq!(run(&mut world, 30), ["removal 0 n2>n3", "forget n2"]);

    let mut world = cluster(&[0, 1, 2, 2], &[[[0, 1, 2]; 33], [[0, 1, 3]; 33]].concat());
    world.step();
    assert_eq!(refusal(&mut world, 2), "replica_limit");
}

#[test]
fn a_removal_waits_for_the_first_report_of_a_new_node_but_not_for_ever() {
    for reports in [true, false] {
        let mut world = cluster(&[0, 1, 2], &[[0, 1, 2]]);
        world.run(60);
        let new = world.join(3, 1000 * GIB);
        world.nodes[new].is_muted = !reports;
        assert_eq!(world.remove(2).unwrap_err().kind(), "starting");
        // The planner learns of the node after 5 s, and then waits for 12 s.
        world.run(20);
        let refusal = world.remove(2).err().map(|obstacle| obstacle.kind());
        assert_eq!(refusal, (!reports).then_some("target_unavailable"));
    }
}

#[test]
fn a_silent_shard_holds_back_only_the_removal_of_its_own_nodes() {
    let mut world = cluster(&[0, 1, 2, 3, 4], &[[0, 1, 2]]);
    world.step();
    world.nodes[0].is_muted = true;
    world.run(15);
    [3, 2].into_iter().for_each(|node| world.remove(node).unwrap());
    assert_eq!(run(&mut world, 60), ["forget n3"]);
    world.nodes[0].is_muted = false;
    assert_eq!(run(&mut world, 60), ["removal 0 n2>n4", "forget n2"]);
}

#[test]
fn hopeless_moves_are_cancelled_unless_an_operator_has_started_them() {
    let mut world = balancing();
    assert_eq!(run(&mut world, 1000), NOTHING);
    world.nodes[3].is_stuck = true;
    assert_eq!(run(&mut world, 595), NOTHING);
    assert_eq!(run(&mut world, 3600), ["stalled 0"]);
    assert_eq!(run(&mut world, 10), ["balance 0 n2>n3"]);
    world.map.replace_after = Duration::from_secs(30);
    world.stop(3);
    assert_eq!(run(&mut world, 30), ["target_dead 0"]);

    let mut world = balancing();
    world.shards.iter_mut().for_each(|shard| shard.writes = HOT);
    assert_eq!(run(&mut world, 3600), ["outpaced 0", "balance 1 n2>n3", "outpaced 1"]);

    let mut world = balancing();
    world.remove(3).unwrap();
    assert_eq!(run(&mut world, 30), ["target_unfit 0", "forget n3"]);

    let mut world = balancing();
    world.shards[0].running.as_mut().unwrap().reason = None;
    world.stop(3);
    assert_eq!(run(&mut world, 1000), NOTHING);
    assert_eq!((world.plan.running[0].reason, obstacles(&world)), (None, vec!["stalled"]));
}

#[test]
fn a_repair_cancels_the_balancing_move_of_its_target_or_shard() {
    let mut world = balancing();
    let dead = world.join(2, 1000 * GIB);
    world.add_shard(&[0, 1, dead], 10 * GIB);
    world.nodes[2].is_cordoned = true;
    world.stop(dead);
    world.map.placement = Placement::Paused;
    assert_eq!(run(&mut world, 700), NOTHING);
    world.map.placement = Placement::Auto;
    assert_eq!(run(&mut world, 10), ["preempted 0", "repair 2 n4>n3"]);

    let mut world = balancing();
    world.stop(1);
    world.join(1, 1000 * GIB);
    world.shards[1].bytes = 995 * GIB;
    assert_eq!(run(&mut world, 700), ["preempted 0", "repair 0 n1>n4"]);
}

#[test]
fn a_learner_without_a_move_blocks_its_shard_until_it_dies() {
    for (learner, old) in [(3, 3), (2, 2)] {
        let mut world = cluster(&[0, 0, 2, 3, 4], &[[0, 1, 2]]);
        world.add_member(0, learner, false);
        assert_eq!(run(&mut world, 60), NOTHING);
        let expected = world.shards[0].members[old].id;
        world.stop(learner);
        world.run(600);
        let [(_, Action::Move { old, reason, members, .. })] = &world.history[..] else {
            panic!("{:?}", world.history);
        };
        assert_eq!((*old, *reason, members.len()), (expected, MoveReason::Repair, 4));
    }
}

#[test]
fn a_refused_order_goes_to_another_target() {
    let mut world = cluster(&[0, 1, 2, 3, 4], &[[0, 1, 2]]);
    world.nodes[3].refuses = true;
    world.stop(2);
    assert_eq!(run(&mut world, 630), ["repair 0 n2>n3", "repair 0 n2>n4"]);
    world.stop(4);
    world.start(2);
    world.nodes[2].is_cordoned = true;
    assert!(run(&mut world, 700).len() <= 6);
    assert_eq!(obstacles(&world)[0], "orders_fail");
}

#[test]
fn a_late_report_repeats_no_move_and_an_undeleted_replica_bars_its_node() {
    let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
    world.step();
    let late = [0, 2].map(|node| world.report(node, &[]));
    world.stop(2);
    assert_eq!(run(&mut world, 700), ["repair 0 n2>n3"]);
    late.into_iter().for_each(|report| world.planner.report(world.now, report));
    world.remove(3).unwrap();
    world.plan = world.planner.plan(world.now, &world.map);
    assert_eq!((world.plan.actions.len(), obstacles(&world)), (0, vec!["old_replica"]));
}

mod timed {
    use super::*;

    #[test]
    fn the_largest_cluster_is_planned_quickly() {
        let zones: Vec<_> = (0..256).map(|node| node % 3).collect();
        let shards: Vec<_> =
            (0..4096).map(|s| [0, 1, 2].map(|offset| (s + offset) % 255)).collect();
        let mut world = cluster(&zones, &shards);
        // First the zones differ, but nothing can move between them. Then all replicas must move.
        for other_bytes in [[0, 150 * GIB, 300 * GIB], [400 * GIB; 3]] {
            world.nodes.iter_mut().for_each(|node| node.other_bytes = other_bytes[node.zone]);
            world.step();
            let start = Instant::now();
            let plan = world.planner.plan(world.now, &world.map);
            println!("{:?} for {} obstacles", start.elapsed(), plan.obstacles.len());
            assert!(
                start.elapsed() < Duration::from_secs(20),
                "too slow even without optimization"
            );
        }
    }
}
