//! Whole deployments under load: chaos, containers, upgrades and the procedures of the manual.

mod long {
    mod chaos;
    mod compose;
    mod deploy;
    mod operations;
    mod upgrade;
}

#[test]
fn each_block_of_the_page_has_a_scenario() {
    nbd_system::operations::check_page().unwrap();
}
