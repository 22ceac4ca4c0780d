//! Clusters of `nbdctl init` whose clocks are wrong, or have run for years.

mod long {
    use std::process::Command;

    use nbd_testkit::require_tools;

    use crate::setup::clock::Clock;
    use crate::setup::support::{Client, Machine, Member as _};
    use crate::up::support::exits;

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
