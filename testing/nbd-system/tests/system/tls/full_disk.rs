//! A machine whose root disk is full, so that it cannot store the cluster's CAs and revocations.

mod long {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;
    use std::time::Duration;

    use nbd_testkit::process::{Signal, send_signal, stop};
    use nbd_testkit::{Target, nbdctl, tools, wait_for, wait_until};
    use nbd_tls::Tls;
    use serde_json::Value;
    use tempfile::TempDir;

    use super::super::https::flag;
    use crate::setup::support::{Client, Machine, Member as _};
    use crate::support::small_disk::SmallDisk;
    use crate::up::support::exits;

    /// Far shorter than the time that a process needs for its first map.
    const ATTEMPT_PAUSE: Duration = Duration::from_millis(2);

    /// The `--dir` of the machine `c` is on `disk`, and its data is elsewhere.
    struct Site {
        a: Machine,
        b: Machine,
        c: Machine,
        disk: SmallDisk,
        root: TempDir,
    }

    #[test]
    fn a_full_root_disk_stops_no_revocation_even_across_a_restart() {
        let Some(mut site) = Site::start() else { return };
        let [web, kept] = ["web", "kept"].map(|name| site.join("client", name));
        let ann = site.join("admin", "ann");
        let token = site.a.run(&["token", "create", "admin", "script"]).trim().to_owned();
        let trust = site.root.path().join("trust");
        fs::create_dir(&trust).unwrap();
        fs::copy(web.dir.join("tls/ca-cert.pem"), trust.join("ca-cert.pem")).unwrap();
        let api = site.c.api;
        let manages = || {
            let mut with_token = invite(api, &trust);
            with_token.env("NBDCTL_TOKEN", &token);
            [invite(api, &ann.dir.join("tls")), with_token].map(succeeds)
        };
        wait_until("the admins", || manages() == [true; 2]);
        let targets = site.targets(&web);
        let connections = targets.each_ref().map(|it| it.connect("vol1").unwrap());

        site.disk.fill();
        for command in [["ca", "revoke", "web"], ["ca", "revoke", "ann"], ["token", "rm", "script"]]
        {
            site.a.run(&command);
        }
        for mut connection in connections {
            assert!(connection.write(0, &[7; 512]).is_err());
        }
        let writes = |target: &Target| {
            target.connect("vol1").is_ok_and(|mut it| it.write(0, &[7; 512]).is_ok())
        };
        assert!(!targets.iter().any(writes) && manages() == [false; 2]);
        assert!(site.targets(&kept).iter().all(writes));
        site.wait_for_warnings(3);

        // The files admit all three. No moment between the start and the first map may do so.
        site.c.kill();
        let attempts: [&(dyn Fn() -> bool + Sync); 3] =
            [&|| writes(&targets[0]), &|| writes(&targets[1]), &|| manages().contains(&true)];
        assert_eq!(succeed_during(attempts, || site.c.start()), [false; 3]);
        wait_until("the valid client", || site.targets(&kept).iter().all(writes));
        site.wait_for_warnings(3);
        // A machine with a full disk can revoke too.
        site.c.run(&["ca", "revoke", "kept"]);
        assert!(!site.targets(&kept).iter().any(writes));

        site.disk.free();
        site.wait_for_warnings(0);
        let revoked = Tls::open_client(&web.dir.join("tls")).unwrap().certificate().unwrap();
        assert!(site.stored().iter().all(|tls| tls.is_revoked(&revoked)));
    }

    // Bug: the old files admitted a change, which then waited for a leader and succeeded.
    #[test]
    fn revoked_admins_change_nothing_through_a_machine_that_starts_before_all_nodes() {
        let Some(mut site) = Site::start() else { return };
        let [ann, kept] = ["ann", "kept"].map(|name| site.join("admin", name).dir.join("tls"));
        let token = site.a.run(&["token", "create", "admin", "script"]).trim().to_owned();
        let trust = site.root.path().join("trust");
        fs::create_dir(&trust).unwrap();
        fs::copy(ann.join("ca-cert.pem"), trust.join("ca-cert.pem")).unwrap();
        let api = site.c.api;
        let by_token = |mut command: Command| {
            command.env("NBDCTL_TOKEN", &token);
            command
        };
        wait_until("the token", || succeeds(by_token(invite(api, &trust))));
        site.disk.fill();
        site.a.run(&["ca", "revoke", "ann"]);
        site.a.run(&["token", "rm", "script"]);
        for machine in [&mut site.a, &mut site.b, &mut site.c] {
            machine.kill();
        }

        site.c.boot();
        let is_node = |pid: &u32| {
            let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            words.split('\0').any(|word| word.ends_with("nbd-replica"))
        };
        let node = wait_for("the node", || {
            site.c.pids().into_iter().find(is_node).ok_or_else(|| site.c.errors())
        });
        stop(node);
        wait_until("a read without nodes", || succeeds(call(api, &kept, &["token", "list"])));
        let changes = [
            call(api, &ann, &["volume", "create", "by-ann", "--size=1MiB"]),
            by_token(call(api, &trust, &["token", "create", "admin", "by-script"])),
            by_token(invite(api, &trust)),
        ];
        let outcomes = thread::scope(|scope| {
            let threads = changes.map(|change| scope.spawn(|| succeeds(change)));
            // Longer than a client is held, and shorter than a change waits for a leader.
            thread::sleep(Duration::from_secs(3));
            send_signal(node, Signal::CONT);
            site.a.boot();
            site.b.boot();
            threads.map(|thread| thread.join().unwrap())
        });
        assert_eq!(outcomes, [false; 3]);
        wait_until("the valid admin", || succeeds(invite(api, &kept)));
        site.a.wait_until_serving();
        site.a.wait_for_three_copies();
        assert!(!site.a.run(&["volume", "list"]).contains("by-ann"));
        assert!(!site.a.run(&["token", "list"]).contains("by-script"));
    }

    #[test]
    fn a_change_of_the_ca_waits_for_a_full_root_disk_and_revocations_go_on() {
        let Some(site) = Site::start() else { return };
        let targets = site.targets(&site.join("client", "web"));
        let mut connection = targets[0].connect("vol1").unwrap();
        site.disk.fill();
        let errors = exits(&mut site.a.nbdctl(&["ca", "rotate", "--timeout=3s"]), 4).1;
        assert!(errors.contains("node c"), "{errors}");
        site.wait_for_warnings(3);
        wait_until("the next CA in memory", || {
            site.c.errors().matches("authorities=2").count() >= 3
        });

        // The machine confirms no list while it lacks the next CA on disk, but it applies each.
        exits(&mut site.a.nbdctl(&["ca", "revoke", "web"]), 4);
        assert!(connection.write(0, &[7; 512]).is_err());
        assert!(targets.iter().all(|target| target.connect("vol1").is_err()));

        let old = site.stored()[0].ca_certificates();
        site.disk.free();
        site.a.run(&["ca", "rotate"]);
        site.wait_for_warnings(0);
        for cas in site.stored().map(|tls| tls.ca_certificates()) {
            assert!(cas.len() == 1 && cas != old);
        }
    }

    impl Site {
        fn start() -> Option<Self> {
            let disk = SmallDisk::mount(8 << 20).map_err(|why| tools::skip(file!(), &why)).ok()?;
            let root = TempDir::new().unwrap();
            let a = Machine::init(root.path(), "a");
            let b = Machine::join(root.path(), "b", &a.token());
            let mut c = Machine::new(root.path(), "c");
            c.variables.push(("RUST_LOG", "warn,nbd_tls=info"));
            // The logs lie beside the link, so they stay writable.
            symlink(disk.path(), &c.dir).unwrap();
            c.start_with(&["join", &a.token(), &flag("data-dir", &root.path().join("data"))]);
            a.wait_for_three_copies();
            a.run(&["volume", "create", "vol1", "--size=1MiB"]);
            Some(Self { a, b, c, disk, root })
        }

        fn join(&self, kind: &str, name: &str) -> Client {
            Client::join(self.root.path(), name, &self.a.invite(&[kind, name]))
        }

        /// The load balancer and the node of `c`.
        fn targets(&self, client: &Client) -> [Target; 2] {
            let tls = Tls::open_client(&client.dir.join("tls")).unwrap();
            [self.c.nbd, self.c.other_ports[1]]
                .map(|port| Target::external("c", port).with_tls(tls.clone()))
        }

        /// What the processes of `c` would load at a start.
        fn stored(&self) -> [Tls; 3] {
            ["c", nbd_ca::BALANCER, nbd_ca::CONTROL]
                .map(|name| Tls::open(&self.c.dir.join("tls").join(name)).unwrap())
        }

        /// Waits until health names the full disk for this many processes, through two machines.
        #[track_caller]
        fn wait_for_warnings(&self, count: usize) {
            let directory = self.c.dir.join("tls").display().to_string();
            for machine in [&self.a, &self.c] {
                wait_for("the warnings about the disk", || {
                    let output = machine.nbdctl(&["health", "--json"]).output().unwrap();
                    let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                    let all = health["warnings"].as_array().ok_or_else(|| format!("{output:?}"))?;
                    let found = Vec::from_iter(
                        all.iter().filter(|it| it["kind"].to_string().contains("revocations_")),
                    );
                    let names_disk = |warning: &&Value| {
                        let message = warning["message"].as_str().unwrap();
                        message.contains(&directory) && message.contains("No space left")
                    };
                    let is_right = found.len() == count && found.iter().all(names_disk);
                    is_right.then_some(()).ok_or_else(|| health.to_string())
                });
            }
        }
    }

    /// Asks one control API for an invitation, which leads to the CA's key.
    fn invite(api: u16, tls: &Path) -> Command {
        call(api, tls, &["invite", "machine"])
    }

    fn call(api: u16, tls: &Path, arguments: &[&str]) -> Command {
        let mut command = nbdctl();
        command.args(arguments).arg(flag("tls", tls));
        command.arg(format!("--server=https://127.0.0.1:{api}"));
        command
    }

    fn succeeds(mut command: Command) -> bool {
        command.output().unwrap().status.success()
    }

    /// Repeats each attempt while `action` runs, and once after it. Returns which have succeeded.
    fn succeed_during<const N: usize>(
        attempts: [&(dyn Fn() -> bool + Sync); N],
        action: impl FnOnce() + Send,
    ) -> [bool; N] {
        let has_ended = AtomicBool::new(false);
        thread::scope(|scope| {
            let threads = attempts.map(|attempt| {
                let has_ended = &has_ended;
                scope.spawn(move || {
                    while !has_ended.load(Ordering::Relaxed) {
                        if attempt() {
                            return true;
                        }
                        thread::sleep(ATTEMPT_PAUSE);
                    }
                    attempt()
                })
            });
            let outcome = scope.spawn(action).join();
            has_ended.store(true, Ordering::Relaxed);
            outcome.unwrap();
            threads.map(|thread| thread.join().unwrap())
        })
    }
}
