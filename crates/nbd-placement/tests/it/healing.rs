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
fn a_repair_takes_a_well_filled_node_if_there_is_no_other() {
    let mut world = cluster(&[0, 1, 2, 3], &[[0, 1, 2]]);
    world.nodes[3].other_bytes = 985 * GIB;
    world.stop(2);
    assert_eq!(run(&mut world, 700), NOTHING);
    world.nodes[3].other_bytes = 900 * GIB;
    assert_eq!(run(&mut world, 60), ["repair 0 n2>n3"]);
}
