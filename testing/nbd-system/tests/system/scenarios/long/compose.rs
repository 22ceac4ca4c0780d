//! The containers of `compose.yaml`. `cargo xtask compose-test` uses the program that ships.

use nbd_system::compose::{self, TestArgs};
use nbd_testkit::binary;

#[test]
fn the_containers_survive_faults() {
    compose::run(&TestArgs { program: binary("nbdctl"), shipped: false, only_tls: false }).unwrap();
}
