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
fn a_survivor_lacks_only_what_recover_has_announced() {
    run("stale-survivor");
}

#[test]
fn a_dead_machine_is_replaced() {
    run("replace-machine");
}
