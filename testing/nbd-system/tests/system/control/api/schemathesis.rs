//! Runs requests generated from the OpenAPI document against real replicas. They change volumes,
//! nodes and replicas in random order.

use std::net::ToSocketAddrs as _;

use crate::control::api::{cluster, control};

mod long {
    use super::*;

    #[test]
    fn schemathesis_finds_nothing_with_real_replicas() {
        nbd_testkit::schemathesis::isolated(check);
    }

    fn check() {
        let cluster = cluster();
        let control = control(&cluster);
        let address = control.http_address().to_socket_addrs().unwrap().next().unwrap();
        // Use fewer examples than with fake replicas, because real requests are slower.
        nbd_testkit::schemathesis::run(address, &["--max-examples=6", "--request-timeout=20"]);
    }
}
