//! The rules that count machines, in small clusters with several disks in a machine.

use crate::rules::{NOTHING, obstacles, run};
use crate::world::{GIB, World, name};

/// One node of 1,000 GiB for each entry of `machines`, and shards of 10 GiB. A machine is a zone.
pub(crate) fn disks(machines: &[usize], shards: &[[usize; 3]]) -> World {
    let mut world = World::new(0);
    for &machine in machines {
        world.add_disk(machine, machine, 1000 * GIB);
    }
    for nodes in shards {
        world.add_shard(nodes, 10 * GIB);
    }
    world
}

#[test]
fn the_loss_of_one_of_four_machines_is_repaired_although_it_had_half_of_the_disks() {
    let mut world = disks(&[0, 0, 0, 1, 2, 3], &[[3, 4, 0], [4, 5, 1], [5, 3, 2]]);
    (0..3).for_each(|node| world.stop(node));
    assert_eq!(run(&mut world, 700), ["repair 0 n0>n5", "repair 1 n1>n3", "repair 2 n2>n4"]);
}

#[test]
fn two_silent_machines_of_four_stop_the_planner_however_few_disks_they_have() {
    let mut world = disks(&[0, 1, 2, 2, 2, 2, 3, 3, 3, 3], &[[2, 6, 0], [3, 7, 1]]);
    (0..2).for_each(|node| world.stop(node));
    assert_eq!(run(&mut world, 700), NOTHING);
    let text = world.plan.obstacles[0].to_string();
    assert!(text.contains("2 of 10 nodes are silent, which amounts to more than a third of the m"));
}

#[test]
fn three_machines_repair_a_third_of_their_disks_but_no_more() {
    let machines = [0, 1, 2, 0, 1, 2, 0, 1, 2];
    for (dead, repairs) in [(&[0, 4, 8][..], 3), (&[0, 4, 8, 3], 0)] {
        let mut world = disks(&machines, &[[1, 2, 0], [5, 3, 4], [6, 7, 8]]);
        dead.iter().for_each(|node| world.stop(*node));
        assert_eq!(run(&mut world, 700).len(), repairs);
        assert_eq!(obstacles(&world).contains(&"many_silent"), repairs == 0);
    }
}

#[test]
fn a_machine_receives_one_copy_and_sends_two() {
    let mut world = disks(&[0, 1, 2, 2, 2], &[[0, 1, 2], [1, 0, 2]]);
    world.copied_per_step = 1;
    assert_eq!(run(&mut world, 60), ["balance 0 n2>n3"]);

    let mut world = disks(&[0, 0, 0, 1, 2, 3, 4, 5], &[[0, 3, 4], [1, 3, 4], [2, 3, 4]]);
    (world.copied_per_step, world.nodes[3].other_bytes) = (1, 900 * GIB);
    assert_eq!(run(&mut world, 60), ["full 0 n3>n5", "full 1 n3>n6"]);
}

#[test]
fn a_repair_cancels_the_balancing_move_to_another_disk_of_its_machine() {
    let mut world = disks(&[0, 1, 2, 2, 2], &[[0, 1, 2], [0, 1, 2], [1, 0, 4]]);
    (world.copied_per_step, world.nodes[3].capacity) = (1, 2000 * GIB);
    world.shards[2].bytes = GIB;
    assert_eq!(run(&mut world, 10), ["balance 0 n2>n3"]);
    world.nodes[3].is_cordoned = true;
    world.stop(4);
    assert_eq!(run(&mut world, 700), ["preempted 0", "repair 2 n4>n2"]);
}

#[test]
fn a_copy_to_a_dead_disk_does_not_occupy_its_machine() {
    let mut world = disks(&[0, 1, 2, 2, 2], &[[0, 1, 2], [1, 0, 2], [1, 0, 3], [1, 0, 4]]);
    world.add_shard(&[0, 1, 2], 10 * GIB);
    world.copied_per_step = 1;
    assert_eq!(run(&mut world, 10), ["balance 0 n2>n3"]);
    world.shards[0].running.as_mut().unwrap().reason = None;
    world.stop(3);
    assert!(run(&mut world, 700).iter().any(|it| it.starts_with("repair 2 n3>")));
}

#[test]
fn two_zones_on_one_machine_count_as_one() {
    let mut world = disks(&[0, 1, 2], &[[0, 1, 2]]);
    let second = world.add_disk(0, 3, 1000 * GIB);
    world.stop(2);
    assert_eq!(run(&mut world, 700), NOTHING);
    assert_eq!(obstacles(&world), ["no_zone"]);
    world.start(2);
    world.add_shard(&[1, 0, second], 10 * GIB);
    assert_eq!(run(&mut world, 60), ["zone 1 n0>n2"]);
}

#[test]
fn the_disks_of_a_leaving_machine_are_no_targets_for_each_other() {
    let mut world = disks(&[0, 1, 2, 2], &[[0, 1, 2]]);
    let check = |world: &mut World, nodes: &[usize]| {
        world.run(20);
        let nodes: Vec<_> = nodes.iter().copied().map(name).collect();
        world.planner.check_removal_of(world.now, &world.map, &nodes).map_err(|it| it.kind())
    };
    assert_eq!([2, 3].map(|node| check(&mut world, &[node])), [Ok(()); 2]);
    assert_eq!(check(&mut world, &[3, 2]), Err("no_zone"));
    world.add_disk(3, 3, 1000 * GIB);
    assert_eq!(check(&mut world, &[3, 2, 99]), Ok(()));
}
