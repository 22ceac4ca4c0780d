//! Machines lose their system disks, and return with their data disks.

use nbd_testkit::wait_until;

use super::bad_input::refuses;
use super::support::{Client, Machine, Member as _, Sample};

#[test]
fn a_single_machine_takes_its_data_disk_back_with_a_new_ca() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::new(root.path(), "a");
    refuses(&mut a.command(&["init", "prod", "--new-ca"]), 3, "has no data of a machine");
    a.start_with(&["init", "prod"]);
    let me = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
    a.run(&["token", "create", "admin", "kept"]);
    let sample = Sample::store(&a);
    a.run(&["snapshot", "create", "sample@before"]);
    let state = |a: &Machine| [["token", "list"], ["snapshot", "list"]].map(|it| a.json(&it));
    let before = state(&a).map(|list| list[0]["name"].clone());
    refuses(&mut a.command(&["init", "prod", "--new-ca"]), 3, "leave --force");
    a.lose_system_disk();

    refuses(&mut a.command(&["init", "other"]), 3, "another cluster");
    refuses(&mut a.command(&["init", "other", "--new-ca"]), 3, "of cluster other");
    refuses(&mut a.command(&["init", "prod"]), 3, "--new-ca");
    assert_eq!(a.dir.read_dir().unwrap().count(), 1);
    a.start_with(&["init", "prod", "--new-ca"]);
    assert!(a.output().contains("invite the clients again"), "{}", a.output());
    sample.check(&a);
    assert_eq!(state(&a).map(|list| list[0]["name"].clone()), before);
    assert!(!me.can(&["volume", "list"]));
    wait_until("the new CA in the record", || a.can(&["invite", "admin", "me"]));
    sample.check(&Client::join(root.path(), "me", &a.invite(&["admin", "me"])));
}

mod long {
    use std::fs;

    use super::*;
    use crate::setup::support::three_machines;
    use crate::up::support::exits;

    fn wait_for_health(machines: [&Machine; 3], sample: &Sample) {
        for machine in machines {
            wait_until("a healthy cluster", || machine.can(&["health", "--strict"]));
            sample.check(machine);
        }
    }

    #[test]
    fn two_machines_of_three_return_without_a_leader_and_only_with_their_data() {
        let root = tempfile::tempdir().unwrap();
        let [a, mut b, mut c] = three_machines(root.path());
        let me = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
        let (sample, from_before) = (Sample::store(&a), a.invite(&["machine", "c", "--replace"]));
        b.kill();
        a.run(&["ca", "revoke", "b"]);
        let stolen = root.path().join("stolen");
        fs::rename(c.dir.join("tls/root"), &stolen).unwrap();
        [&mut b, &mut c].into_iter().for_each(Machine::lose_system_disk);

        refuses(&mut b.command(&["init", "prod", "--new-ca"]), 3, "machine a runs");
        refuses(&mut a.nbdctl(&["invite", "machine"]), 4, "NAME --replace");
        refuses(&mut me.nbdctl(&["invite", "machine", "b", "--replace"]), 4, "as root");
        refuses(&mut a.nbdctl(&["invite", "machine", "d", "--replace"]), 3, "unknown");
        let token = a.invite(&["machine", "b", "--replace"]);
        let elsewhere = tempfile::tempdir().unwrap();
        let stranger = Machine::new(elsewhere.path(), "b");
        refuses(&mut stranger.command(&["join", &token]), 3, "only with its data");

        c.start_with(&["join", &from_before]);
        b.start_with(&["join", &token]);
        wait_for_health([&a, &b, &c], &sample);
        sample.check(&me);
        let tls = crate::tls::https::flag("tls", &stolen);
        wait_until("the revocation of the lost keys", || {
            let mut command = nbd_testkit::nbdctl();
            command.args(["volume", "list", &tls]).output().unwrap().status.code() == Some(5)
        });
        b.lose_system_disk();
        refuses(&mut b.command(&["join", &token]), 5, "used up");
    }

    #[test]
    fn a_removed_machine_that_makes_the_new_ca_is_revoked_again() {
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut b, mut c] = three_machines(root.path());
        let d = Machine::join(root.path(), "d", &b.invite(&["machine"]));
        a.lose_system_disk();
        wait_until("a leader", || b.can(&["invite", "machine"]));
        b.run(&["node", "remove", "a", "--wait"]);
        drop(d);
        [&mut b, &mut c].into_iter().for_each(Machine::lose_system_disk);

        a.start_with(&["init", "prod", "--new-ca"]);
        for machine in [&mut b, &mut c] {
            machine.start_with(&["join", &a.invite(&["machine", &machine.name, "--replace"])]);
        }
        wait_until("the new CA in the record", || b.can(&["invite", "machine", "a"]));
    }

    #[test]
    fn a_change_of_the_ca_starts_again_after_the_next_key_is_lost() {
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut b, mut c] = three_machines(root.path());
        c.stop();
        exits(&mut a.nbdctl(&["ca", "rotate", "--timeout=1s"]), 4);
        [&mut a, &mut b].into_iter().for_each(Machine::lose_system_disk);
        c.boot();
        for machine in [&mut a, &mut b] {
            wait_until("the survivor", || {
                c.can(&["invite", "machine", &machine.name, "--replace"])
            });
            machine.start_with(&["join", &c.invite(&["machine", &machine.name, "--replace"])]);
        }
        a.wait_for_three_copies();
        c.run(&["ca", "rotate"]);
    }

    #[test]
    fn three_machines_return_with_a_new_ca_from_the_oldest_disk() {
        let root = tempfile::tempdir().unwrap();
        let [mut a, mut b, mut c] = three_machines(root.path());
        a.lose_system_disk();
        wait_until("a leader", || b.can(&["token", "create", "admin", "late"]));
        Client::join(root.path(), "web", &b.invite(&["client", "web"]));
        let sample = Sample::store(&b);
        [&mut b, &mut c].into_iter().for_each(Machine::lose_system_disk);

        a.start_with(&["init", "prod", "--new-ca"]);
        assert!(a.output().contains("waits for the other machines"), "{}", a.output());
        for machine in [&mut b, &mut c] {
            machine.start_with(&["join", &a.invite(&["machine", &machine.name, "--replace"])]);
        }
        wait_for_health([&a, &b, &c], &sample);
        assert!(a.run(&["token", "list"]).contains("late"));
        sample.check(&Client::join(root.path(), "web", &c.invite(&["client", "web"])));
        c.run(&["ca", "revoke", "web"]);
        c.run(&["ca", "rotate"]);
    }
}
