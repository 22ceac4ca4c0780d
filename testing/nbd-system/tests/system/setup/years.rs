//! Clusters of `nbdctl init` whose clocks are wrong, or have run for years.

mod long {
    use std::process::Command;

    use nbd_testkit::{require_tools, wait_until};

    use crate::setup::clock::Clock;
    use crate::setup::support::{Client, Machine, Member as _, three_machines};
    use crate::up::support::exits;

    /// Waits until the cluster has recorded a certificate of each process and root of `machines`
    /// that is at most a day away from `day`, and is healthy.
    fn wait_for_renewals(machines: &[&Machine], day: u32) {
        let expected = jiff::Timestamp::now().as_second() + i64::from(day) * 86_400;
        wait_until("the renewals", || {
            let output = machines[0].nbdctl(&["ca", "list", "--json"]).output().unwrap();
            let all: Vec<serde_json::Value> =
                serde_json::from_slice(&output.stdout).unwrap_or_default();
            let is_new = |it: &&serde_json::Value| {
                let issued_at: jiff::Timestamp = it["issued_at"].as_str().unwrap().parse().unwrap();
                let name = it["name"].as_str().unwrap().rsplit('.').next();
                machines.iter().any(|machine| Some(machine.name.as_str()) == name)
                    && (issued_at.as_second() - expected).abs() < 86_400
            };
            all.iter().filter(is_new).count() == 4 * machines.len()
                && machines.iter().all(|machine| machine.can(&["health"]))
        });
    }

    #[test]
    fn running_machines_follow_a_clock_that_jumps_by_years_and_back() {
        require_tools!["faketime"];
        let root = tempfile::tempdir().unwrap();
        let clock = Clock::new(root.path());
        let [a, b, c] = three_machines(root.path());
        let ann = Client::join(root.path(), "ann", &a.invite(&["admin", "ann"]));
        a.run(&["ca", "revoke", "ann"]);
        let me = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
        for day in [1000, 0] {
            clock.set_day(day);
            wait_for_renewals(&[&a, &b, &c], day);
            wait_until("the client's certificate", || me.can(&["volume", "list"]));
            me.run(&["volume", "create", &format!("day{day}"), "--size=1MiB"]);
        }
        assert!(exits(&mut ann.nbdctl(&["volume", "list"]), 5).1.contains("revoked"));
    }

    #[test]
    fn a_clock_that_was_hours_ahead_stops_nobody() {
        require_tools!["faketime", "nbdinfo", "qemu-img"];
        let root = tempfile::tempdir().unwrap();
        let clock = Clock::new(root.path());
        clock.set_hours(14);
        let mut a = Machine::init(root.path(), "a");
        a.run(&["volume", "create", "vol1", "--size=1MiB"]);
        let web = Client::join(root.path(), "web", &a.invite(&["client", "web"]));
        let certificates = a.json(&["ca", "list", "--all"]);
        a.stop();

        clock.set_hours(0);
        a.start();
        assert_eq!(a.json(&["ca", "list", "--all"]), certificates);
        let (dir, port) = (web.dir.join("tls").display().to_string(), a.nbd);
        let uri = format!("nbds://127.0.0.1:{port}/vol1@ro?tls-certificates={dir}");
        exits(Command::new("nbdinfo").args(["--size", &uri]), 0);
        let object = format!("--object=tls-creds-x509,id=tls,endpoint=client,dir={dir}");
        let image = format!("driver=nbd,host=127.0.0.1,port={port},export=vol1@ro,tls-creds=tls");
        exits(Command::new("qemu-img").args(["info", &object, "--image-opts", &image]), 0);
    }
}
