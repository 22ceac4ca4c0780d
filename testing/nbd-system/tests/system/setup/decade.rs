//! Ten years of one cluster, with real processes and a moved clock. Each step is a command of the
//! manual.

mod long {
    use std::path::Path;
    use std::{env, fs, thread};

    use nbd_testkit::{require_tools, wait_until};

    use crate::setup::clock::Clock;
    use crate::setup::support::{Client, Machine, Member as _, Sample, three_machines};
    use crate::tls::https::flag;
    use crate::up::support::exits;

    /// The clock moves in steps of this many days, so that some renewals come in time.
    const HALF_YEAR: u32 = 183;

    /// The half years in which the cluster runs. It is off for four more.
    const STEPS: usize = 16;

    /// The text of a new record, and the most that each client of one half year may add to it. Its
    /// entry stays for up to three half years.
    const RECORD_BYTES: usize = 32 << 10;
    const CLIENT_BYTES: usize = 3 * 320;

    struct Life<'a> {
        root: &'a Path,
        clock: Clock,
        day: u32,
        machines: [Machine; 3],
        /// Has joined on the first day, and never again.
        owner: Client,
        sample: Sample,
        clients_per_step: usize,
    }

    impl Life<'_> {
        /// Half a year passes, in which clients come and go.
        fn run_half_year(&mut self) {
            self.day += HALF_YEAR;
            self.clock.set_day(self.day);
            self.check();
            let (day, machines) = (self.day, &self.machines);
            let name = format!("joined-{day}");
            let joined = Client::join(self.root, &name, &machines[0].invite(&["admin", &name]));
            self.sample.check(&joined);
            machines[1].run(&["ca", "revoke", &name]);
            thread::scope(|scope| {
                for (first, machine) in machines.iter().enumerate() {
                    let numbers = (first..self.clients_per_step - 1).step_by(machines.len());
                    let names = Vec::from_iter(numbers.map(|it| format!("issued-{day}-{it}")));
                    scope.spawn(move || {
                        for name in &names {
                            machine.run(&["ca", "issue", "client", name]);
                        }
                        for name in &names {
                            machine.run(&["ca", "revoke", name]);
                        }
                    });
                }
            });
            exits(&mut joined.nbdctl(&["volume", "list"]), 5);
            let bytes = fs::read(machines[0].dir.join("tls/ca/state.toml")).unwrap().len();
            println!("day {day}: the record has {bytes} bytes");
            assert!(bytes < RECORD_BYTES + self.clients_per_step * CLIENT_BYTES);
        }

        /// Waits until the cluster is healthy by the present clock, and reads the data.
        fn check(&self) {
            let name = format!("day-{}-{}", self.day, rand::random::<u32>());
            let today = jiff::Timestamp::now().as_second() + i64::from(self.day - 1) * 86_400;
            for machine in &self.machines {
                wait_until("the clock", || {
                    let output = machine.nbdctl(&["invite", "client", &name, "--json"]).output();
                    let new: serde_json::Value =
                        serde_json::from_slice(&output.unwrap().stdout).unwrap_or_default();
                    let end = new["expires"].as_str().and_then(|it| it.parse().ok());
                    end.is_some_and(|end: jiff::Timestamp| end.as_second() > today)
                });
            }
            wait_until("the owner's access", || self.owner.can(&["health", "--strict"]));
            self.sample.check(&self.owner);
        }

        /// A new machine takes the place of one that dies. Returns that one.
        fn replace_machine(&mut self, index: usize, name: &str) -> Machine {
            let new = Machine::join(self.root, name, &self.owner.invite(&["machine"]));
            let mut old = std::mem::replace(&mut self.machines[index], new);
            old.kill();
            self.owner.run(&["node", "remove", &old.name, "--wait"]);
            self.check();
            old
        }

        fn change_all_addresses(&mut self) {
            self.machines.iter_mut().for_each(Machine::kill);
            let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];
            self.machines.iter_mut().zip(hosts).for_each(|(machine, host)| machine.host = host);
            let peer = self.machines[0].as_peer();
            self.machines.iter_mut().for_each(|machine| machine.start_with(&["join", &peer]));
            let first = &self.machines[0];
            wait_until("the new addresses", || first.can(&["health", "--strict"]));
            self.owner.run(&["health", &format!("--server={}:{}", first.host, first.api)]);
        }

        fn lose_two_system_disks(&mut self) {
            let [survivor, lost @ ..] = &mut self.machines;
            lost.iter_mut().for_each(Machine::lose_system_disk);
            for machine in lost {
                let token = survivor.invite(&["machine", &machine.name, "--replace"]);
                machine.start_with(&["join", &token]);
            }
        }

        fn change_ca(&self) {
            let mut rotation = self.machines[0].nbdctl(&["ca", "rotate"]).spawn().unwrap();
            wait_until("the end of the rotation", || {
                self.owner.can(&["health"]);
                rotation.try_wait().unwrap().is_some()
            });
            assert!(rotation.wait().unwrap().success());
        }

        fn stay_off_for_two_years(&mut self) {
            self.machines.iter_mut().for_each(Machine::kill);
            self.day += 4 * HALF_YEAR;
            self.clock.set_day(self.day);
            self.machines.iter_mut().for_each(Machine::boot);
            self.machines.iter_mut().for_each(Machine::wait_until_serving);
        }

        /// A removed machine has the CA's key, and signs for itself.
        fn assert_shut_out(&self, removed: &Machine) {
            removed.run(&["ca", "renew"]);
            let first = &self.machines[0];
            let server = format!("--server={}:{}", first.host, first.api);
            let tls = flag("tls", &removed.dir.join("tls/root"));
            exits(&mut removed.nbdctl(&["volume", "list", &server, &tls]), 5);
        }
    }

    #[test]
    fn a_cluster_lives_for_ten_years() {
        require_tools!["faketime"];
        let clients = env::var("CINDERBLOCK_CLIENTS").map_or(320, |it| it.parse().unwrap());
        let directory = tempfile::tempdir().unwrap();
        let (root, clock) = (directory.path(), Clock::new(directory.path()));
        let machines = three_machines(root);
        let owner = Client::join(root, "owner", &machines[0].invite(&["admin", "owner"]));
        let (sample, clients_per_step) = (Sample::store(&owner), usize::div_ceil(clients, STEPS));
        let mut life = Life { root, clock, day: 0, machines, owner, sample, clients_per_step };
        let mut removed = Vec::new();
        for step in 1..=STEPS {
            life.run_half_year();
            match step {
                2 => removed.push(life.replace_machine(0, "d")),
                4 => life.change_all_addresses(),
                5 => removed.push(life.replace_machine(1, "e")),
                7 => life.lose_two_system_disks(),
                9 => life.stay_off_for_two_years(),
                11 => removed.push(life.replace_machine(2, "f")),
                13 => life.change_ca(),
                _ => continue,
            }
            life.check();
            removed.iter().for_each(|machine| life.assert_shut_out(machine));
        }
        assert!(life.day >= 3652);
        life.check();
        let names = life.owner.run(&["ca", "list"]);
        assert!(!names.contains("joined-183 ") && !names.contains("root.a "), "{names}");
    }
}
