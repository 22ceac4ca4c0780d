//! A rolling upgrade of a cluster that an earlier release has set up with `init` and `join`.
//!
//! Certificates expire, so the release makes the cluster when the test runs.

mod long {
    use std::fs;
    use std::path::{Path, PathBuf};

    use nbd_system::receivers::Webhook;
    use nbd_system::upgrade::Release;
    use nbd_testkit::{binary, nbdctl_at, noise, require_tools, tools, wait_for};
    use serde_json::Value;
    use tempfile::TempDir;

    use crate::setup::support::{Client, Machine, Member as _};
    use crate::setup::traffic::{Traffic, target};
    use crate::up::support::exits;

    const IMAGE_BYTES: usize = 1 << 20;

    /// Three machines with the volume `db`, two jobs that back it up, a receiver and two clients.
    struct Site {
        machines: [Machine; 3],
        web: Client,
        revoked: Client,
        webhook: Webhook,
        /// The ID and content of each backup of `db`, the oldest first.
        backups: Vec<(String, Vec<u8>)>,
        old_program: PathBuf,
        root: PathBuf,
    }

    #[test]
    fn a_cluster_of_init_keeps_its_data_clients_jobs_and_receivers() {
        require_tools!["zstd"];
        let mut tested = 0;
        for release in Release::all().iter().filter(|_| cfg!(target_arch = "x86_64")) {
            let root = TempDir::new().unwrap();
            let program = root.path().join("nbdctl");
            release.unpack_program(&program);
            if nbdctl_at(&program).args(["init", "--help"]).output().unwrap().status.success() {
                println!("release {}", release.name());
                upgrade(Site::set_up(root.path(), program));
                tested += 1;
            }
        }
        if tested == 0 {
            tools::skip(file!(), "needs an earlier release with `init`, which runs on x86-64");
        }
    }

    fn upgrade(mut site: Site) {
        let traffic = site.machines.each_ref().map(|machine| Traffic::start(&site.web, machine));
        site.back_up(0, "archive");
        site.back_up(1, "archive");
        for index in 0..site.machines.len() {
            // Only the clients of this machine may lose their connections.
            traffic[index].target.expect_stop();
            site.replace_program(index);
            traffic.iter().for_each(Traffic::make_progress);
            // This machine runs the new version. The next one runs the old, until the last round.
            let next = (index + 1) % site.machines.len();
            site.check_health(Some(if next == 0 { "upgrade_pending" } else { "versions_differ" }));
            site.check_clients();
            site.check_receiver();
            site.back_up(next, "archive");
            site.check_restore(index, 0);
            site.check_restore(next, site.backups.len() - 1);
        }
        site.machines[0].run(&["cluster", "upgrade"]);

        // The rules of `archive` keep all backups, so the other job may delete none.
        site.back_up(0, "latest");
        (0..site.backups.len()).for_each(|backup| site.check_restore(1, backup));
        site.machines[2].run(&["ca", "renew"]);
        site.check_clients();
        site.check_health(None);
        for mut load in traffic.map(Traffic::stop) {
            load.verify(&target(&site.web.dir.join("tls"), &site.machines[0])).unwrap();
            load.check_history().unwrap();
        }

        site.webhook.inbox.take();
        site.machines[2].kill();
        site.webhook.inbox.wait_for("Problem: node c is down");
        site.machines[0].run(&["ca", "revoke", "web"]);
        assert!(!admits(&site.machines[1], &site.web));
    }

    impl Site {
        fn set_up(root: &Path, old_program: PathBuf) -> Self {
            let mut machines = ["a", "b", "c"].map(|name| Machine::new(root, name));
            for machine in &mut machines {
                machine.program = Some(old_program.clone());
            }
            let [a, b, c] = &mut machines;
            a.start_with(&["init", "prod"]);
            b.start_with(&["join", &a.token()]);
            c.start_with(&["join", &a.token()]);
            a.wait_for_three_copies();
            let [web, revoked] = ["web", "revoked"].map(|name| {
                let (token, dir) = (a.invite(&["client", name]), root.join(name));
                exits(nbdctl_at(&old_program).args(["join", &token, "--dir"]).arg(&dir), 0);
                Client { dir }
            });
            a.run(&["ca", "revoke", "revoked"]);

            let [repository, key] = ["repository", "key"].map(|it| text(&root.join(it)));
            a.run(&["repo", "init", &repository, "--key-file", &key]);
            a.run(&["repo", "add", "offsite", &repository, "--key-file", &key]);
            a.run(&["volume", "create", "db", "--size=1MiB", "--label=tier=gold"]);
            for (job, keep) in [("archive", "--keep=last:9"), ("latest", "--keep=last:1")] {
                let settings = ["--repo=offsite", "--every=7d", "--label=tier=gold", keep];
                a.run(&[&["job", "add", job], &settings[..]].concat());
            }
            let webhook = Webhook::start().unwrap();
            a.run(&["notify", "add", "hook", &webhook.url("/ops")]);
            let root = root.to_owned();
            Self { machines, web, revoked, webhook, backups: Vec::new(), old_program, root }
        }

        fn replace_program(&mut self, index: usize) {
            let machine = &mut self.machines[index];
            println!("upgrade {}", machine.name);
            machine.stop();
            machine.program = None;
            machine.variables.push(("NBD_TRIAL_NOTIFY_SECONDS", "2"));
            machine.start();
            let new = binary("nbdctl").canonicalize().unwrap();
            let is_new = |pid: &u32| fs::read_link(format!("/proc/{pid}/exe")).unwrap() == new;
            assert_eq!(machine.pids().into_iter().filter(is_new).count(), 3);
        }

        /// Writes new content into `db`, and runs a job. All earlier backups must remain.
        fn back_up(&mut self, machine: usize, job: &str) {
            let (machine, file) = (&self.machines[machine], self.root.join("image"));
            let image = noise(self.backups.len() as u64, IMAGE_BYTES);
            fs::write(&file, &image).unwrap();
            machine.run(&["import", &text(&file), "db", "--overwrite"]);
            machine.run(&["job", "run", job, "--wait"]);
            let listed = machine.json(&["repo", "backups", "offsite", "db"]);
            let mut ids = Vec::from_iter(items(&listed).rev().map(|it| it["id"].as_str().unwrap()));
            let newest = ids.pop().unwrap().to_owned();
            assert_eq!(ids, Vec::from_iter(self.backups.iter().map(|it| it.0.as_str())));
            self.backups.push((newest, image));
        }

        fn check_restore(&self, machine: usize, backup: usize) {
            let (machine, (id, image)) = (&self.machines[machine], &self.backups[backup]);
            let copy = format!("copy-{:08x}", rand::random::<u32>());
            let restore = ["volume", "restore", "db", "--repo=offsite", "--wait"];
            machine.run(&[&restore[..], &["--at", id, "--as", &copy]].concat());
            let restored = exits(&mut self.web.nbdctl(&["export", &copy, "-"]), 0).0;
            assert!(restored == *image, "the restore of backup {backup} differs");
        }

        /// The client has kept its certificate and its old program.
        fn check_clients(&self) {
            for machine in &self.machines {
                assert!(admits(machine, &self.web), "{} refuses the client", machine.name);
                assert!(!admits(machine, &self.revoked), "{} forgot a revocation", machine.name);
            }
            let mut export = nbdctl_at(&self.old_program);
            export.args(self.web.nbdctl(&["export", "db", "-"]).get_args());
            assert!(exits(&mut export, 0).0 == self.backups.last().unwrap().1, "db differs");
        }

        /// Each control API must be able to unseal the receiver's URL.
        fn check_receiver(&self) {
            for machine in &self.machines {
                self.webhook.inbox.take();
                machine.run(&["notify", "test", "hook"]);
                let received = self.webhook.inbox.wait_for("test");
                assert_eq!(received.target, "POST /ops");
            }
        }

        /// Accepts only warnings of the kind `expected`.
        fn check_health(&self, expected: Option<&str>) {
            let is_expected = |warning: &Value| expected.is_some_and(|it| warning["kind"] == it);
            for machine in &self.machines {
                wait_for("health without warnings", || {
                    let output = machine.nbdctl(&["health", "--json"]).output().unwrap();
                    let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                    let is_well =
                        output.status.success() && items(&health["warnings"]).all(is_expected);
                    is_well.then_some(()).ok_or_else(|| format!("{}: {health}", machine.name))
                });
            }
        }
    }

    fn admits(machine: &Machine, client: &Client) -> bool {
        target(&client.dir.join("tls"), machine).connect("db@ro").is_ok()
    }

    fn items(list: &Value) -> impl DoubleEndedIterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }

    fn text(path: &Path) -> String {
        path.display().to_string()
    }
}
