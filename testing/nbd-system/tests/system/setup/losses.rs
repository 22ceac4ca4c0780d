//! Machines that do not come back: after a failure, or after `nbdctl cluster restart`.

mod long {
    use std::fs;
    use std::os::unix::fs::symlink;

    use nbd_testkit::{Target, binary, nbdctl, wait_until, without_settings};
    use nbd_tls::Tls;
    use nbd_tls::files::CA_CERT;

    use crate::setup::support::{Client, Machine, Member as _, SMALL_NODE, three_machines};
    use crate::tls::https::flag;
    use crate::up::support::exits;

    #[test]
    fn revocations_stay_and_invitations_work_after_a_recovery() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let [a, b, mut c] = three_machines(root);
        a.run(&["volume", "create", "vol1", "--size=1MiB"]);
        let web = Client::join(root, "web", &a.invite(&["client", "web"]));
        let [removed, kept] = ["me", "you"].map(|name| a.run(&["token", "create", "admin", name]));
        a.run(&["ca", "revoke", "web"]);
        b.run(&["token", "rm", "me"]);

        c.kill();
        drop((a, b));
        c.run(&["recover", "--yes", &flag("data-dir", &c.dir.join("c"))]);
        c.start();
        wait_until("a leader", || {
            c.nbdctl(&["invite", "machine"]).output().unwrap().status.success()
        });
        let db = Client::join(root, "db", &c.invite(&["client", "db"]));
        let d = Machine::join(root, "d", &c.invite(&["machine"]));

        fs::copy(c.dir.join("tls/root").join(CA_CERT), root.join(CA_CERT)).unwrap();
        for machine in [&c, &d] {
            let admits = |client: &Client| {
                let tls = Tls::open_client(&client.dir.join("tls")).unwrap();
                let target = Target::external(&machine.name, machine.nbd).with_tls(tls);
                target.connect("vol1@ro").is_ok()
            };
            wait_until("the new client", || admits(&db));
            assert!(!admits(&web));
            let server = format!("--server=127.0.0.1:{}", machine.api);
            let list = ["volume", "list", &server, &flag("tls", root)];
            exits(nbdctl().args(list).env("NBDCTL_TOKEN", kept.trim()), 0);
            exits(nbdctl().args(list).env("NBDCTL_TOKEN", removed.trim()), 5);
        }
    }

    #[test]
    fn a_machine_that_missed_its_revocation_cannot_renew_its_way_in() {
        let root = tempfile::tempdir().unwrap();
        let [a, _b, mut c] = three_machines(root.path());
        c.stop();
        a.run(&["ca", "revoke", "c"]);
        c.run(&["ca", "renew"]);
        assert!(exits(&mut c.nbdctl(&["token", "create", "admin", "x"]), 5).1.contains("revoked"));

        let stale = Client { dir: root.path().join("stale") };
        fs::create_dir(&stale.dir).unwrap();
        for file in fs::read_dir(c.dir.join("tls/root")).unwrap().flatten() {
            fs::copy(file.path(), stale.dir.join(file.file_name())).unwrap();
        }
        c.start_with(&["join", &a.invite(&["machine", "c", "--replace"])]);
        a.wait_for_three_copies();
        c.run(&["volume", "list"]);
        exits(nbdctl().args(["volume", "list", &flag("tls", &stale.dir)]), 5);
    }

    #[test]
    fn a_client_whose_join_a_recovery_has_lost_can_be_revoked() {
        let root = tempfile::tempdir().unwrap();
        let [a, b, mut c] = three_machines(root.path());
        c.kill();
        let me = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
        drop((a, b));
        let steps = c.run(&["recover", "--yes", &flag("data-dir", &c.dir.join("c"))]);
        assert!(steps.contains("may have lost revocations"), "{steps}");
        c.start();
        wait_until("a leader", || c.can(&["invite", "machine"]));
        me.run(&["volume", "list"]);
        assert!(exits(&mut c.nbdctl(&["ca", "revoke", "me"]), 2).1.contains("--unknown"));
        c.run(&["ca", "revoke", "me", "--unknown"]);
        exits(&mut me.nbdctl(&["volume", "list"]), 5);
    }

    #[test]
    fn both_sides_name_the_way_back_for_a_machine_that_has_missed_a_change_of_the_ca() {
        let root = tempfile::tempdir().unwrap();
        let [a, _b, mut c] = three_machines(root.path());
        c.stop();
        a.run(&["ca", "rotate", "--force", "--timeout=10s"]);
        c.boot();
        let own = format!("--server=127.0.0.1:{}", c.api);
        for mut health in [a.nbdctl(&["health"]), c.nbdctl(&["health", &own])] {
            wait_until("the advice", || {
                let text = String::from_utf8(health.output().unwrap().stdout).unwrap();
                let text = Vec::from_iter(text.split_whitespace()).join(" ");
                text.contains("invite machine NAME --replace") && !text.contains("give-up")
            });
        }
        c.kill();
        c.start_with(&["join", &a.invite(&["machine", "c", "--replace"])]);
        a.wait_for_three_copies();
    }

    #[test]
    fn a_restart_stops_at_a_machine_that_does_not_return() {
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        let (mut b, program) = (Machine::new(root.path(), "b"), root.path().join("nbdctl"));
        symlink(binary("nbdctl"), &program).unwrap();
        let mut command = without_settings(&program);
        command.args(b.command(&["join", &a.token()]).get_args()).envs(SMALL_NODE);
        b.spawn(command);
        b.wait_until_serving();
        let c = Machine::join(root.path(), "c", &a.token());
        a.wait_for_three_copies();

        fs::remove_file(program).unwrap();
        let before = c.pids();
        let (output, errors) = exits(&mut c.nbdctl(&["cluster", "restart", "--timeout=40s"]), 4);
        assert!(output.starts_with(b"a restarted: "), "{errors}");
        assert!(errors.contains("gave up on machine b"), "{errors}");
        assert_eq!(c.pids(), before);
        c.run(&["volume", "create", "vol1", "--size=1MiB"]);
    }
}
