//! The planner restores the wanted copies, whichever way they were lost.

use crate::rules::{NOTHING, cluster, obstacles, run};
use crate::world::GIB;

#[test]
fn replaced_nodes_hold_back_no_later_repair() {
    let mut world = cluster(&[0, 1, 2, 3, 4], &[[0, 1, 2]]);
    for (dead, repair) in [(2, "repair 0 n2>n3"), (1, "repair 0 n1>n4")] {
        world.stop(dead);
        assert_eq!(run(&mut world, 700), [repair]);
    }
}

#[test]
fn a_wide_outage_holds_back_repairs_but_no_removal() {
    let mut world = cluster(&[0, 1, 2, 2, 2, 3], &[[0, 1, 2], [0, 1, 3], [0, 1, 4]]);
    (2..5).for_each(|node| world.stop(node));
    assert_eq!(run(&mut world, 700), NOTHING);
    world.remove(2).unwrap();
    assert_eq!(run(&mut world, 700), ["removal 0 n2>n5", "forget n2"]);
    assert_eq!(obstacles(&world), ["many_silent"]);
}

#[test]
fn a_node_that_reports_its_failure_is_replaced_and_is_no_target() {
    for is_disk_hung in [true, false] {
        let mut world = cluster(&[0, 1, 2, 3, 4], &[[0, 1, 2]]);
        world.stop(2);
        (world.nodes[2].is_disk_hung, world.nodes[2].has_stopped) = (is_disk_hung, !is_disk_hung);
        world.nodes[3].is_disk_hung = true;
        assert_eq!(run(&mut world, 595), NOTHING);
        assert_eq!(run(&mut world, 60), ["repair 0 n2>n4"]);
    }
}

#[test]
fn a_learner_without_room_or_progress_moves_on() {
    for (capacity, patience) in [(5 * GIB, 0), (1000 * GIB, 595)] {
        let mut world = cluster(&[0, 1, 2, 3], &[]);
        world.add_shard(&[0, 1], 10 * GIB);
        world.add_member(0, 2, false);
        world.nodes[2].capacity = capacity;
        assert_eq!(run(&mut world, patience), NOTHING);
        assert_eq!(run(&mut world, 60), ["full 0 n2>n3"]);
    }
}

#[test]
fn a_voter_that_answers_but_takes_no_entries_moves_on() {
    for (rate, is_cordoned, moves) in [(0, false, true), (1, false, false), (0, true, false)] {
        let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
        world.shards[0].leader = Some(0);
        (world.nodes[2].lags_at, world.nodes[2].is_cordoned) = (Some(rate), is_cordoned);
        assert_eq!(run(&mut world, 595), NOTHING);
        assert_eq!(run(&mut world, 60), Vec::from_iter(moves.then_some("full 0 n2>n3")));
    }
}

#[test]
fn two_stuck_voters_of_five_do_not_wait_for_each_other() {
    let mut world = cluster(&[0, 1, 2, 3, 4, 5, 6], &[]);
    world.add_shard(&[0, 1, 2, 3, 4], 10 * GIB).leader = Some(0);
    (world.nodes[3].lags_at, world.nodes[4].lags_at) = (Some(0), Some(0));
    assert_eq!(run(&mut world, 700), ["full 0 n3>n5", "full 0 n4>n6"]);
}

#[test]
fn a_repair_takes_a_well_filled_node_if_there_is_no_other() {
    let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
    world.nodes[3].other_bytes = 985 * GIB;
    world.stop(2);
    assert_eq!(run(&mut world, 700), NOTHING);
    world.nodes[3].other_bytes = 900 * GIB;
    assert_eq!(run(&mut world, 60), ["repair 0 n2>n3"]);
}

#[test]
fn a_recovered_shard_stays_whole_until_three_zones_can_take_it() {
    let mut world = cluster(&[0, 1, 1], &[]);
    let shard = world.add_shard(&[0], 200 * GIB);
    (shard.term, shard.families) = (1 << 32, vec![1; 64]);
    assert_eq!(run(&mut world, 60), NOTHING);
    assert_eq!(obstacles(&world), ["no_zone"]);
    world.join(2, 1000 * GIB);
    assert_eq!(run(&mut world, 15), ["add 0 n1", "add 0 n3", "large_shard 0"]);
}

#[test]
fn single_copies_spread_only_on_request() {
    let mut world = cluster(&[0, 1], &[]);
    (0..2).for_each(|_| _ = world.add_shard(&[0], 10 * GIB));
    assert_eq!(run(&mut world, 60), NOTHING);
    world.map.replicas = 1;
    assert_eq!(run(&mut world, 60), ["balance 0 n0>n1"]);
}

#[test]
fn no_shard_gets_a_second_voter_without_room_for_its_third() {
    let mut world = cluster(&[0, 1], &[]);
    world.join(2, 25 * GIB);
    (0..4).for_each(|_| _ = world.add_shard(&[0], 10 * GIB));
    world.map.replicas = 3;
    world.run(100);
    assert_eq!(Vec::from_iter(world.shards.iter().map(|it| it.members.len())), [3, 3, 1, 1]);
}

#[test]
fn a_stalling_target_hides_no_well_filled_one() {
    let mut world = cluster(&[0, 1, 2, 3, 4], &[[0, 1, 2]]);
    (world.nodes[3].is_stuck, world.nodes[4].other_bytes) = (true, 860 * GIB);
    world.stop(2);
    assert_eq!(run(&mut world, 1400), ["repair 0 n2>n3", "stalled 0", "repair 0 n2>n4"]);
}
