//! Changes of the token file under a running control API.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use nbd_testkit::http::Response;
use nbd_testkit::{Cluster, ServerProcess, nbdctl, wait_until};

use crate::tls::https::flag;
use crate::up::support::exits;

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

#[test]
fn created_tokens_work_without_a_restart() {
    let cluster = Cluster::start();
    let file = cluster.directory().join("tokens");
    let create = |role: &str, name: &str, code| {
        let words = ["token", "create", role, name, &flag("file", &file)];
        String::from_utf8(exits(nbdctl().args(words), code).0).unwrap().trim_end().to_owned()
    };
    let text = || fs::read_to_string(&file).unwrap();
    let admin = create("admin", "ops", 0);
    assert_eq!((admin.len(), file.metadata().unwrap().mode() & 0o777), (64, 0o600));
    fs::write(&file, text().trim_end()).unwrap();
    let control = cluster.control_with(&[&flag("token-file", &file)]);
    let reader = create("reader", "eye", 0);
    wait_until("the new token", || health(&control, &reader).status == 200);
    for name in ["", "a:b", "a\nb"] {
        create("reader", name, 64);
    }
    assert_eq!(text(), format!("admin:ops:{admin}\nreader:eye:{reader}\n"));

    fs::write(&file, "another file\n").unwrap();
    create("admin", "ops", 64);
    assert_eq!(text(), "another file\n");
}
