//! Machines get new addresses and data directories, also while their cluster is down.

use std::fs::{self, File};
use std::process::Command;

use nbd_testkit::{nbdctl, wait_until};

use super::bad_input::refuses;
use super::support::{Client, Machine, Member as _, Sample};
use crate::tls::https::flag;
use crate::up::support::exits;

#[test]
fn a_single_machine_takes_a_new_address_and_a_client_learns_it() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::init(root.path(), "a");
    let me = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
    let sample = Sample::store(&a);
    a.stop();

    let before = fs::read(a.dir.join("setup.toml")).unwrap();
    for (flag, code, words) in [
        ("--advertise=192.0.2.1".to_owned(), 64, "--behind-nat"),
        (format!("--api={}", a.nbd), 3, "two services"),
        (format!("--nbd=192.0.2.1:{}", a.nbd), 3, "not an address of this machine"),
    ] {
        refuses(nbdctl().args(["join", &flag, "--dir"]).arg(&a.dir), code, words);
    }
    assert!(fs::read(a.dir.join("setup.toml")).unwrap() == before);

    a.start_with(&["init", "prod", "--zone=rack2"]);
    assert!(a.errors().contains("keeps its ports"));
    a.stop();
    assert!(fs::read(a.dir.join("setup.toml")).unwrap() == before);

    a.host = "127.0.0.2";
    a.start_with(&["join"]);
    sample.check(&a);
    wait_until("the new address in the record and the map", || {
        a.run(&["ca", "list", "--json"]).contains(a.host)
            && a.json(&["node", "show", "a"])["grpc"].as_str().unwrap().starts_with(a.host)
    });
    refuses(&mut me.nbdctl(&["volume", "list"]), 4, "--server ADDRESS");
    me.run(&["volume", "list", &format!("--server={}:{}", a.host, a.api)]);
    sample.check(&me);
    Client::join(root.path(), "web", &a.invite(&["client", "web"]));
    refuses(nbdctl().args(["join", "--dir"]).arg(&me.dir), 64, "needs a token");
}

#[test]
fn a_machine_takes_only_the_newest_copy_of_its_data() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::init(root.path(), "a");
    let sample = Sample::store(&a);
    a.stop();
    let [old, new, empty] = [a.dir.join("a"), root.path().join("new"), root.path().join("empty")];
    let [to_new, to_empty] = [&new, &empty].map(|dir| flag("data-dir", dir));
    let settings = || ["setup.toml", "a.env"].map(|it| fs::read(old.with_file_name(it)).unwrap());
    let before = settings();
    refuses(&mut a.command(&["init", "prod", &to_empty]), 3, "has no data of node a");
    let copy = || {
        let _ = fs::remove_dir_all(&new);
        exits(Command::new("cp").arg("-r").arg(&old).arg(&new), 0);
    };
    copy();
    File::options().write(true).open(new.join("data")).unwrap().set_len(1).unwrap();
    refuses(&mut a.command(&["init", "prod", &to_new]), 3, "data differs");
    copy();
    a.start_with(&["join"]);
    a.run(&["volume", "create", "later", "--size=1MiB"]);
    a.stop();
    refuses(&mut a.command(&["init", "prod", &to_new]), 3, "no exact copy");
    assert!(settings() == before && !empty.exists());

    copy();
    a.start_with(&["init", "prod", &to_new]);
    a.stop();
    // The first command of a script finds the old copy, while the new disk is not mounted.
    let to_old = flag("data-dir", &old);
    fs::rename(&new, &empty).unwrap();
    refuses(&mut a.command(&["init", "prod", &to_old]), 3, "is an old copy");
    let reinstalled = Machine::new(&root.path().join("reinstalled"), "a");
    refuses(&mut reinstalled.command(&["init", "prod", "--new-ca", &to_old]), 3, "is an old copy");
    // The new disk was meant to be mounted over the old copy.
    fs::rename(&old, &new).unwrap();
    refuses(&mut a.command(&["join"]), 3, "is an old copy");
    let node = ["service", "nbd-replica", "--node=a", &to_new];
    let node = Command::new(a.command(&[]).get_program()).args(node).output().unwrap();
    assert!(String::from_utf8_lossy(&node.stderr).contains("is an old copy"), "{node:?}");
    fs::rename(&new, &old).unwrap();
    fs::remove_file(old.join("moved-away")).unwrap();
    refuses(&mut a.command(&["init", "prod", &to_old]), 3, "may be an old copy");
    fs::rename(&empty, &new).unwrap();
    fs::remove_dir_all(&old).unwrap();
    a.start_with(&["init", "prod", &to_old]);
    assert!(a.errors().contains("the data has moved"));
    a.stop();

    // The disk that the node leaves takes no mark.
    exits(Command::new("cp").arg("-r").arg(&new).arg(&old), 0);
    fs::create_dir(new.join("moved-away")).unwrap();
    a.start();
    assert!(a.errors().contains("empty that old copy"));
    fs::remove_dir_all(&new).unwrap();
    sample.check(&a);
}

mod long {
    use super::*;
    use crate::setup::support::three_machines;

    #[test]
    fn the_voters_find_each_other_through_one_machine_without_replicas() {
        let root = tempfile::tempdir().unwrap();
        let [a, b, c] = three_machines(root.path());
        let sample = Sample::store(&a);
        a.run(&["cluster", "set", "--placement=paused"]);
        let d = Machine::join(root.path(), "d", &a.invite(&["machine"]));
        let mut all = [d, a, b, c];
        // Each stored map must have the fourth machine.
        for machine in &all {
            let server = format!("--server={}:{}", machine.host, machine.api);
            wait_until("the map", || machine.can(&["node", "show", "d", &server]));
        }
        all.iter_mut().for_each(Machine::kill);

        let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5"];
        all.iter_mut().zip(hosts).for_each(|(machine, host)| machine.host = host);
        let peer = all[0].as_peer();
        all[0].start_with(&["join"]);
        assert!(all[0].output().contains(&peer.replace('=', " ")), "{}", all[0].output());
        for machine in &mut all[1..] {
            machine.start_with(&["init", "prod", &peer]);
        }
        wait_until("a leader", || all[1].can(&["cluster", "set", "--placement=auto"]));
        for machine in &all {
            wait_until("a healthy cluster", || machine.can(&["health", "--strict"]));
            sample.check(machine);
        }
    }
}
