//! Changes of the token file under a running control API.

use std::fs;

use nbd_testkit::http::Response;
use nbd_testkit::{Cluster, ServerProcess, wait_until};

use crate::tls::https::flag;

fn health(control: &ServerProcess, token: &str) -> Response {
    let header = format!("Bearer {token}");
    control.send("GET", "/api/v1/cluster/health", &[("Authorization", &header)], "")
}

#[test]
fn a_removed_token_ends_also_if_the_file_is_broken_or_gone() {
    let cluster = Cluster::start();
    let file = cluster.directory().join("tokens");
    fs::write(&file, "admin:a:kept\nadmin:b:removed\n").unwrap();
    let control = cluster.control_with(&[&flag("token-file", &file)]);
    let metric = || control.metric("token_file_last_reload_successful");

    fs::write(&file, "admn:c:secret\nadmin:a:kept\n").unwrap();
    wait_until("the end of the token", || health(&control, "removed").status == 401);
    wait_until("the metric", || metric() == Some(0.0));
    let warned = health(&control, "kept").body;
    assert!(warned.contains("token_file_invalid") && warned.contains("tokens:1: "), "{warned}");

    fs::remove_file(&file).unwrap();
    wait_until("the end of all tokens", || health(&control, "kept").status == 401);
    fs::write(&file, "admin:a:kept\n").unwrap();
    wait_until("the repair", || metric() == Some(1.0) && health(&control, "kept").status == 200);
    assert!(!health(&control, "kept").body.contains("token_file_invalid"));
    let log = control.stderr();
    assert!(log.contains("a token is short") && !(warned + &log).contains("secret"), "{log}");
}
