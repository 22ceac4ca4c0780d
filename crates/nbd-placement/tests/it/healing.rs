//! The planner restores the wanted copies, whichever way they were lost.

use crate::rules::{NOTHING, cluster, obstacles, run};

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
