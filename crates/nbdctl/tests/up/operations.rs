//! The procedures of `docs/OPERATIONS.md`. `cargo xtask operations-test` runs all of them.

use std::path::Path;

use nbd_testkit::operations::{self, Scenario};
use nbd_testkit::tools;

fn run(name: &str) {
    let scenario = Scenario::named(name).unwrap();
    if let Some(missing) = scenario.missing() {
        return tools::skip(file!(), &format!("needs {missing}"));
    }
    let report = scenario.run(Path::new(env!("CARGO_BIN_EXE_nbdctl")));
    println!("{}", report.expect("the scenario has failed"));
}

#[test]
fn each_block_of_the_page_has_a_scenario() {
    operations::check_page().unwrap();
}

#[test]
fn a_survivor_lacks_only_what_recover_has_announced() {
    run("stale-survivor");
}

#[test]
fn a_dead_machine_is_replaced() {
    run("replace-machine");
}
