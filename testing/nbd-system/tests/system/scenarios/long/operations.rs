//! The procedures of the manual. `cargo xtask operations-test` runs all of them.

use nbd_system::operations::Scenario;
use nbd_testkit::tools;

fn run(name: &str) {
    let scenario = Scenario::named(name).unwrap();
    if let Some(missing) = scenario.missing() {
        return tools::skip(file!(), &format!("needs {missing}"));
    }
    let report = scenario.run(&nbd_testkit::binary("nbdctl"));
    println!("{}", report.expect("the scenario has failed"));
}

#[test]
fn a_cluster_from_init_and_join_outlives_its_first_machine() {
    run("init-and-join");
}

#[test]
fn a_joined_machine_waits_for_its_disk_or_for_an_invitation() {
    run("joined-disk");
}

#[test]
fn joined_machines_change_their_addresses() {
    run("joined-addresses");
}

#[test]
fn joined_machines_return_with_their_data_disks() {
    run("joined-system-disks");
}

#[test]
fn machines_with_several_disks_lose_add_and_remove_them() {
    run("several-disks");
}

#[test]
fn one_copied_program_sets_machines_up_and_cleans_them() {
    run("leave");
}

#[test]
fn a_survivor_lacks_only_what_recover_has_announced() {
    run("stale-survivor");
}

#[test]
fn a_dead_machine_is_replaced() {
    run("replace-machine");
}

#[test]
fn a_standby_renews_its_certificate_and_fails_over_and_back() {
    run("standby");
}
