//! The rule that makes room, in small clusters.

use std::time::{Duration, Instant};

use nbd_model::ShardId;

use crate::checks::rooms;
use crate::machines::disks;
use crate::rules::{NOTHING, cluster, obstacles, run};
use crate::world::{GIB, World, name};

/// Six nodes of 10 GiB are half full. Shard 0 has 5 GiB, and the others have 2 and 3 GiB.
fn half_full() -> World {
    let mut world = cluster(&[0, 1, 2, 3, 4, 5], &[]);
    world.nodes.iter_mut().for_each(|node| node.capacity = 10 * GIB);
    for (nodes, size) in [([0, 1, 2], 5), ([3, 4, 5], 2), ([4, 5, 3], 3)] {
        world.add_shard(&nodes, size * GIB);
    }
    assert_eq!(run(&mut world, 60), NOTHING);
    world
}

/// Node 2 is dead, and node 3 slowly makes room for shard 0.
fn clearing() -> World {
    let mut world = half_full();
    world.copied_per_step = 1;
    world.stop(2);
    assert_eq!(run(&mut world, 700), ["full 1 n3>n0"]);
    world
}

#[test]
fn a_repair_without_a_target_moves_the_least_data_out_of_its_way() {
    let mut world = clearing();
    let [obstacle] = &world.plan.obstacles[..] else { panic!("{:?}", world.plan) };
    assert_eq!((obstacle.kind(), obstacle.needs_operator()), ("busy", false));
    assert_eq!(
        obstacle.to_string(),
        "shard 0 cannot leave node n2 (repair), because node n3 first makes room for it, by giving \
         other replicas away: wait for that"
    );
    world.copied_per_step = GIB;
    assert_eq!(run(&mut world, 700), ["repair 0 n2>n3"]);
    assert_eq!(obstacles(&world), NOTHING);
}

#[test]
fn the_emptiest_node_is_not_reserved_if_it_must_move_more() {
    let mut world = disks(&[0, 1, 2, 2, 2, 2], &[]);
    world.nodes[0..2].iter_mut().for_each(|node| node.capacity = 4000 * GIB);
    world.nodes[5].other_bytes = 450 * GIB;
    for (node, size) in [(2, 600), (3, 395), (4, 240), (4, 240)] {
        world.add_shard(&[0, 1, node], size * GIB).preferred = vec![name(node)];
    }
    world.stop(2);
    assert_eq!(run(&mut world, 700)[0], "full 2 n4>n3");
}

#[test]
fn a_new_planner_goes_on_with_the_same_node() {
    let mut world = clearing();
    world.change_planner();
    assert_eq!(run(&mut world, 700), NOTHING);
    assert_eq!(Vec::from_iter(rooms(&world.plan)), [(ShardId(0), 3)]);
}

#[test]
fn the_room_is_kept_while_a_new_leader_waits_again_and_ends_when_the_replica_returns() {
    let mut world = clearing();
    world.shards[0].elect(Some(1), world.now);
    world.copied_per_step = GIB;
    world.add_shard(&[0, 4, 5], GIB);
    world.add_shard(&[0, 4, 5], GIB / 4);
    let fills = |moves: Vec<String>| moves.iter().any(|it| it.ends_with(">n3"));
    assert!(!fills(run(&mut world, 500)));
    assert_eq!(obstacles(&world), ["may_return"]);
    world.start(2);
    assert!(fills(run(&mut world, 100)));
    assert_eq!((world.shards[0].nodes(), obstacles(&world)), (vec![0, 1, 2], vec![]));
}

#[test]
fn nothing_moves_if_the_room_would_not_suffice() {
    let mut world = half_full();
    world.stop(2);
    (3..6).for_each(|node| world.nodes[node].other_bytes = 2 * GIB);
    (0..2).for_each(|node| world.nodes[node].other_bytes = GIB);
    assert_eq!(run(&mut world, 700), NOTHING);
    assert_eq!(obstacles(&world), ["no_space"]);
}

#[test]
fn a_removal_is_accepted_if_room_can_be_made() {
    let mut world = half_full();
    world.remove(2).unwrap();
    assert_eq!(run(&mut world, 100), ["full 1 n3>n0", "removal 0 n2>n3", "forget n2"]);
}

#[test]
fn a_removal_is_refused_if_a_repair_needs_the_node() {
    let mut world = disks(&[0, 1, 2, 2], &[]);
    world.add_shard(&[0, 1, 2], GIB);
    world.stop(2);
    assert_eq!(run(&mut world, 60), NOTHING);
    let refusal = world.remove(3).unwrap_err().to_string();
    assert!(refusal.starts_with("shard 0 cannot leave node n2 (repair)"), "{refusal}");
    world.remove(2).unwrap();
}

#[test]
fn the_leader_of_shard_0_makes_room_only_if_no_other_replica_can() {
    let mut world = disks(&[0, 1, 2, 2, 2], &[]);
    world.nodes[0..2].iter_mut().for_each(|node| node.capacity = 4000 * GIB);
    for (node, size) in [(3, 350), (4, 400), (2, 700)] {
        world.add_shard(&[node, 0, 1], size * GIB).preferred = vec![name(node)];
    }
    world.stop(2);
    assert_eq!(run(&mut world, 700), ["full 1 n4>n3", "repair 2 n2>n4"]);
}

#[test]
fn a_repair_takes_the_node_that_a_removal_has_reserved() {
    let mut world = half_full();
    world.add_shard(&[4, 5, 1], GIB / 4);
    world.copied_per_step = 1;
    world.remove(2).unwrap();
    assert_eq!(run(&mut world, 10), ["full 1 n3>n0"]);
    let dead = world.join(6, GIB);
    world.add_shard(&[0, 1, dead], GIB / 4);
    (4..6).for_each(|node| world.nodes[node].is_cordoned = true);
    world.stop(dead);
    assert_eq!(run(&mut world, 700), ["repair 4 n6>n3"]);
}

#[test]
fn a_single_copy_gets_room_for_both_further_ones() {
    let mut world = disks(&[0, 1, 1, 2, 2], &[]);
    world.nodes[0].capacity = 4000 * GIB;
    world.add_shard(&[0], 700 * GIB);
    for nodes in [[0, 1, 3], [0, 2, 4]] {
        world.add_shard(&nodes, 300 * GIB);
    }
    world.map.replicas = 3;
    world.nodes[4].is_cordoned = true;
    assert_eq!(run(&mut world, 100), NOTHING);
    world.nodes[4].is_cordoned = false;
    assert_eq!(run(&mut world, 100), ["full 1 n1>n2", "full 1 n3>n4", "add 0 n1", "add 0 n3"]);
}

#[test]
fn a_growing_family_moves_to_the_large_node_of_each_machine() {
    let mut world = disks(&[0, 1, 2].repeat(5), &[]);
    (0..3).for_each(|node| world.nodes[node].capacity = 3000 * GIB);
    world.add_shard(&[3, 4, 5], 100 * GIB);
    (0..36).for_each(|_| _ = world.add_shard(&[0, 1, 2], 100 * GIB));
    world.settle();
    while world.shards[0].bytes < 1500 * GIB {
        world.shards[0].bytes += 20 * GIB;
        world.settle();
        assert!(world.nodes.iter().all(|node| node.fill() <= 85.0), "{:?}", world.plan);
    }
    assert!(world.shards[0].nodes().iter().all(|node| *node < 3));
}

mod timed {
    use super::*;

    #[test]
    fn room_is_sought_quickly_in_the_largest_cluster() {
        // The small shards first have wide gaps to go to, and then hardly any.
        for other_bytes in [0, 68 * GIB] {
            let mut world = disks(&Vec::from_iter((0..256).map(|node| node % 32)), &[]);
            for shard in 0..16 * 256 {
                let bytes = if shard < 256 { 200 * GIB } else { 2 * GIB };
                world.add_shard(&[0, 1, 2].map(|offset| (shard + offset) % 256), bytes);
            }
            for node in &mut world.nodes {
                (node.capacity, node.other_bytes) = (895 * GIB, other_bytes);
            }
            world.step();
            world.disks(0).into_iter().for_each(|node| world.stop(node));
            world.step();
            world.now += Duration::from_secs(600);
            let start = Instant::now();
            world.step();
            println!("{:?} for {} rooms", start.elapsed(), rooms(&world.plan).count());
            assert!(start.elapsed() < Duration::from_secs(20), "too slow");
        }
    }
}
