//! `nbdctl init` and `nbdctl join` refuse bad input with the right exit code, and change nothing.

use std::fs;
use std::net::TcpListener;
use std::process::{Command, Stdio};

use nbd_testkit::{binary, free_port, nbdctl, without_settings};

use super::support::{Machine, Member as _};
use crate::up::support::fails;

#[track_caller]
pub(super) fn refuses(command: &mut Command, code: i32, words: &str) {
    let (found, errors) = fails(command);
    assert!(found == code && errors.contains(words), "exit code {found}: {errors}");
}

#[test]
fn init_checks_its_input_before_it_writes() {
    let root = tempfile::tempdir().unwrap();
    for name in ["tls", "backup"] {
        refuses(&mut Machine::new(root.path(), name).command(&["init", "prod"]), 64, "--node");
    }
    let a = Machine::new(root.path(), "a");
    let wildcard = ["init", "prod", "--node=a", "--advertise=0.0.0.0", "--dir"];
    refuses(nbdctl().args(wildcard).arg(&a.dir), 64, "not an address of this machine");
    refuses(a.command(&["init", "prod"]).arg("--data-dir").arg(&a.dir), 64, "of its own");
    let taken = TcpListener::bind(("127.0.0.1", a.api)).unwrap();
    refuses(&mut a.command(&["init", "prod"]), 3, "--api");
    drop(taken);
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);

    fs::create_dir(&a.dir).unwrap();
    fs::write(a.dir.join("cluster.toml"), "").unwrap();
    refuses(&mut a.command(&["init", "prod"]), 3, "cluster.toml");
    assert_eq!(fs::read_dir(&a.dir).unwrap().count(), 1);
}

#[test]
fn a_refused_join_leaves_no_file_and_costs_no_use() {
    let (root, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let a = Machine::init(root.path(), "a");
    refuses(&mut a.command(&["init", "other"]), 3, "another cluster");
    refuses(&mut a.command(&["init", "prod"]), 3, "runs in");

    let token = a.invite(&["machine", "--uses=1"]);
    let [twin, c] = ["a", "c"].map(|name| Machine::new(elsewhere.path(), name));
    refuses(&mut c.command(&["join", &token[..token.len() - 3]]), 64, "whole token");
    refuses(&mut c.command(&["join", &a.invite(&["client", "web"])]), 64, "for a client");
    refuses(c.command(&["join", &token]).arg("--data-dir").arg(a.dir.join("a")), 3, "node a");
    refuses(&mut twin.command(&["join", &token]), 3, "--replace");
    refuses(&mut twin.command(&["join", &token]), 3, "with --node NAME");
    let mut b = Machine::join(root.path(), "b", &token);
    refuses(&mut c.command(&["join", &token]), 5, "invit");
    assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);

    // A playbook makes a new invitation in each run.
    let token = a.invite(&["machine"]);
    b.stop();
    b.start_with(&["join", &token]);
    assert!(b.errors().contains("b has joined before") && !b.errors().contains("is taken"));
}

mod long {
    use super::*;

    #[test]
    fn a_token_of_another_or_a_silent_cluster_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut other] = ["a", "other"].map(|name| Machine::init(root.path(), name));
        let token = a.token();
        other.stop();
        refuses(&mut other.command(&["join", &token]), 3, "another cluster");

        a.stop();
        let mut b = Machine::new(root.path(), "b");
        assert_eq!(fails(&mut b.command(&["join", &token])).0, 4);
        a.start();
        b.start_with(&["join", &token]);
    }
}

#[test]
fn a_node_that_requires_encryption_leaves_no_file_on_another_disk() {
    // The usual temporary directory may be on dm-crypt.
    let plain = tempfile::tempdir_in("/dev/shm").unwrap();
    let (root, flag) = (tempfile::tempdir().unwrap(), "--require-encrypted-disk");
    let a = Machine::init(root.path(), "a");
    let (b, token) = (Machine::new(plain.path(), "b"), a.invite(&["machine"]));
    refuses(b.command(&["init", "prod"]).arg(flag), 3, "unlock and mount");
    refuses(b.command(&["join", &token]).arg(flag), 3, "unlock and mount");

    let contact = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let mut node = without_settings(binary("nbd-replica"));
    node.stdout(Stdio::piped()).stderr(Stdio::piped());
    node.arg(format!("--join={}", contact.local_addr().unwrap()));
    refuses(node.args([flag, "--data-dir"]).arg(&b.dir), 75, "unlock and mount");
    contact.set_nonblocking(true).unwrap();
    assert!(contact.accept().is_err());
    assert_eq!(fs::read_dir(plain.path()).unwrap().count(), 0);
}
