//! The life of a cluster from `init` and `join`, under a verified load. No step edits a setting.

mod long {
    use std::fs;
    use std::path::Path;
    use std::time::{Duration, Instant};

    use nbd_ca::Addresses;
    use nbd_testkit::{noise, wait_until, without_settings};
    use serde_json::Value;
    use tempfile::TempDir;

    use crate::setup::support::{Client, Machine, Member, SMALL_NODE, install};
    use crate::setup::traffic::{Traffic, target};
    use crate::up::support::exits;

    /// The time that `init`, two joins and the copies may take together.
    const THREE_COPIES_MAX: Duration = Duration::from_secs(60);

    #[test]
    fn a_cluster_grows_outlives_its_first_machine_and_restarts() {
        let directory = TempDir::new().unwrap();
        let root = directory.path();
        let started = Instant::now();
        let mut a = Machine::init(root, "a");
        let token = a.token();
        let web = Client::join(root, "web", &a.invite(&["client", "web"]));
        let first = Traffic::start(&web, &a);
        let [b, c] = ["b", "c"].map(|name| Machine::join(root, name, &token));
        a.wait_for_three_copies();
        let elapsed = started.elapsed();
        println!("from three machines to three copies: {elapsed:.1?}");
        assert!(elapsed < THREE_COPIES_MAX, "three copies took {elapsed:?}");

        let later_token = b.invite(&["machine"]);
        let d = Machine::join(root, "d", &later_token);
        let mut machines = [b, c, d];
        let traffic = machines.each_ref().map(|machine| Traffic::start(&web, machine));
        let make_progress = || traffic.iter().for_each(Traffic::make_progress);
        let expect_stops = || traffic.iter().for_each(|it| it.target.expect_stop());
        let image = import(root, &a);
        wait_until("the client to learn all machines", || {
            assert!(export(&web) == image);
            Addresses::load(&web.dir.join("tls")).unwrap().nbd.len() == 4
        });

        first.make_progress();
        first.target.expect_stop();
        a.kill();
        let mut finished = vec![first.load.abandon().unwrap()];
        make_progress();
        assert!(export(&web) == image);
        remove(&a, &machines);
        let guest = invite_and_revoke(root, &machines);
        machines.iter().for_each(renew);
        make_progress();

        let program = root.join("nbdctl");
        install(&program);
        expect_stops();
        reboot(&mut machines, &program, [&token, &token, &later_token]);
        make_progress();
        expect_stops();
        upgrade(&machines, &program);

        finished.extend(traffic.map(Traffic::stop));
        for load in &mut finished {
            load.verify(&target(&web.dir.join("tls"), &machines[2])).unwrap();
            load.check_history().unwrap();
        }
        assert!(export(&web) == image);
        assert_eq!(admissions(&guest.dir.join("tls"), &machines), 0);
        assert_eq!(admissions(&a.dir.join("tls/root"), &machines), 0);
    }

    /// How many machines let this TLS directory attach a volume.
    fn admissions(tls: &Path, machines: &[Machine]) -> usize {
        machines.iter().filter(|machine| target(tls, machine).connect("vol1@ro").is_ok()).count()
    }

    /// Creates `vol1`, and returns its content.
    fn import(root: &Path, machine: &Machine) -> Vec<u8> {
        let (path, image) = (root.join("disk.img"), noise(1, 1 << 20));
        fs::write(&path, &image).unwrap();
        machine.run(&["import", path.to_str().unwrap(), "vol1", "--create"]);
        image
    }

    fn export(client: &Client) -> Vec<u8> {
        exits(&mut client.nbdctl(&["export", "vol1", "-"]), 0).0
    }

    /// The newest certificates of the machine `name`, as `witness` lists them.
    fn certificates(witness: &Machine, name: &str) -> [Value; 4] {
        let list = witness.json(&["ca", "list"]);
        ["", "lb.", "control.", "root."].map(|prefix| {
            let holder = format!("{prefix}{name}");
            list.as_array().unwrap().iter().find(|it| it["name"] == holder).unwrap().clone()
        })
    }

    fn remove(lost: &Machine, machines: &[Machine]) {
        let (admin, tls) = (&machines[0], lost.dir.join("tls/root"));
        assert_eq!(admissions(&tls, machines), machines.len());
        admin.run(&["node", "remove", &lost.name, "--wait"]);
        admin.wait_for_three_copies();
        wait_until("the revocation of the lost machine", || {
            certificates(admin, &lost.name).iter().all(|it| it["revoked_at"].is_string())
                && admissions(&tls, machines) == 0
        });
        wait_until("the cluster to forget its load balancer", || {
            let balancers = admin.json(&["balancer", "list"]);
            balancers.as_array().unwrap().iter().all(|it| it["name"] != lost.name)
        });
    }

    fn invite_and_revoke(root: &Path, machines: &[Machine]) -> Client {
        let guest = Client::join(root, "guest", &machines[1].invite(&["client", "guest"]));
        let tls = guest.dir.join("tls");
        assert_eq!(admissions(&tls, machines), machines.len());
        machines[2].run(&["ca", "revoke", "guest"]);
        assert_eq!(admissions(&tls, machines), 0);
        guest
    }

    fn renew(machine: &Machine) {
        let before = certificates(machine, &machine.name);
        machine.run(&["ca", "renew"]);
        wait_until("the new certificates in the record", || {
            let now = certificates(machine, &machine.name);
            now.iter().zip(&before).all(|(now, before)| now["serial"] != before["serial"])
        });
    }

    /// Cuts the power of all machines, and starts them with `program`. Each repeats its `join`.
    fn reboot(machines: &mut [Machine], program: &Path, tokens: [&str; 3]) {
        machines.iter_mut().for_each(Machine::kill);
        for (machine, token) in machines.iter_mut().zip(tokens) {
            let mut command = without_settings(program);
            command.args(machine.command(&["join", token]).get_args()).envs(SMALL_NODE);
            machine.spawn(command);
        }
        machines.iter_mut().for_each(Machine::wait_until_serving);
        machines[0].run(&["health", "--wait", "--timeout=1m"]);
        wait_until("reports of all load balancers", || {
            let balancers = machines[0].json(&["balancer", "list"]);
            let up = balancers.as_array().unwrap().iter().filter(|it| it["state"] == "up");
            up.count() == machines.len()
        });
    }

    fn upgrade(machines: &[Machine], program: &Path) {
        install(program);
        // The link of a replaced program ends in "(deleted)".
        let installed = program.canonicalize().unwrap();
        let is_new = |pid: &u32| fs::read_link(format!("/proc/{pid}/exe")).unwrap() == installed;
        let new_processes = || machines.iter().flat_map(Machine::pids).filter(is_new).count();
        assert_eq!(new_processes(), 0);
        machines[0].run(&["cluster", "restart", "--yes", "--timeout=1m"]);
        assert_eq!(new_processes(), 3 * machines.len());
    }
}
