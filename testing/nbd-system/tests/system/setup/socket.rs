//! The local socket of a machine, and the private one of `qemu-disk`, with qemu's own NBD client.

use std::os::unix::net::{UnixListener, UnixStream};

use nbd_testkit::{nbdctl, require_tools, wait_until, without_settings};

use super::bad_input::refuses;
use super::support::{Client, Machine, Member as _};
use crate::up::support::exits;

#[test]
fn qemu_disk_names_the_socket_unless_a_flag_names_a_server() {
    require_tools!("nbdinfo");
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::init(root.path(), "a");
    a.line("volume create vm --size=1MiB");
    wait_until("the forwarder", || a.dir.join("nbd.sock").exists());
    let socket = a.dir.join("nbd.sock").display().to_string();
    let xml = a.line("qemu-disk vm --libvirt");
    let host = format!("<host transport='unix' socket='{socket}'/>");
    assert!(xml.contains(&host) && !xml.contains("tls="), "{xml}");
    let tls = format!("--tls={}", a.dir.join("tls/root").display());
    for flag in [format!("--nbd=127.0.0.1:{}", a.nbd), tls] {
        assert!(a.run(&["qemu-disk", "vm", "--libvirt", &flag]).contains(" tls='yes'>"));
    }
    let uri = format!("nbd+unix:///vm@ro?socket={socket}");
    assert_eq!(exits(without_settings("nbdinfo").args(["--size", &uri]), 0).0, b"1048576\n");

    let client = Client::join(root.path(), "me", &a.invite(&["admin", "me"]));
    let (options, hint) = exits(&mut client.nbdctl(&["qemu-disk", "vm"]), 0);
    assert!(String::from_utf8(options).unwrap().contains("server.type=inet"));
    assert!(hint.contains("let this command start qemu"), "{hint}");
    // A wrapper keeps its options. Nor does an unusable directory stop qemu, or a lock outlast it.
    assert!(client.line("qemu-disk vm -- echo").contains("server.type=inet"));
    let (qemu, lock) = (root.path().join("qemu-echo"), root.path().join("lock"));
    std::os::unix::fs::symlink("/bin/echo", &qemu).unwrap();
    let (start, mut locked) =
        (client.nbdctl(&["qemu-disk", "vm", "--"]), without_settings("flock"));
    locked.arg(&lock).arg(start.get_program()).args(start.get_args()).arg(qemu);
    locked.env("XDG_RUNTIME_DIR", "/nonexistent").env("TMPDIR", root.path());
    let options = String::from_utf8(exits(&mut locked, 0).0).unwrap();
    let private = options.split_once("server.path=").unwrap().1.split(',').next().unwrap();
    exits(without_settings("flock").arg(lock).args(["test", "-S", private]), 0);
    wait_until("the end of the forwarder", || !std::path::Path::new(private).exists());

    let listener = UnixListener::bind(client.dir.join("nbd.sock")).unwrap();
    let _connection = (UnixStream::connect(client.dir.join("nbd.sock")), listener.accept());
    refuses(nbdctl().args(["leave", "--dir"]).arg(&client.dir), 3, "stop the virtual machines");
    a.stop();
    exits(nbdctl().args(["leave", "--force", "--delete-data", "--dir"]).arg(&a.dir), 0);
    assert_eq!(a.dir.read_dir().unwrap().count(), 0);
}

mod long {
    use std::fs::{self, File};
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::path::Path;
    use std::process::{Child, ChildStdout, Command, Stdio};
    use std::time::{Duration, SystemTime};

    use nbd_testkit::{Target, free_port, wait_for};
    use nbd_tls::Tls;

    use super::*;
    use crate::setup::clock::Clock;
    use crate::setup::support::three_machines;
    use crate::up::support::wait;

    /// Turns the options of `qemu-disk` into those of `qemu-io`. Without `reconnect-delay`, qemu
    /// fails at the first lost connection.
    const QEMU_IO: &str = r#"[ "$1" = -object ] && object=--object=$2 && shift 2
        exec qemu-io $object --image-opts "$(echo "$2" | sed 's/,reconnect-delay=[0-9]*//')" 2>&1"#;

    /// A running `qemu-io`, which stands for a virtual machine.
    struct Qemu {
        process: Child,
        output: BufReader<ChildStdout>,
        writes: u8,
    }

    impl Qemu {
        fn start(mut qemu_disk: Command) -> Self {
            // Only a program with a name of qemu gets a private socket.
            let directory = tempfile::tempdir().unwrap();
            let shell = directory.path().join("qemu-shell");
            std::os::unix::fs::symlink("/bin/sh", &shell).unwrap();
            qemu_disk.arg("--").arg(shell).args(["-c", QEMU_IO, "sh"]);
            let mut process =
                qemu_disk.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let output = BufReader::new(process.stdout.take().unwrap());
            let mut qemu = Self { process, output, writes: 0 };
            qemu.check();
            qemu
        }

        /// Verifies the last write, and writes anew.
        #[track_caller]
        fn check(&mut self) {
            let (old, new) = (self.writes, self.writes + 1);
            for (command, pattern, success) in [("read", old, "read"), ("write", new, "wrote")] {
                let line = format!("{command} -P {pattern} 0 1M\n");
                self.process.stdin.as_ref().unwrap().write_all(line.as_bytes()).unwrap();
                let mut lines = (&mut self.output).lines().map(Result::unwrap);
                let line = lines.next().unwrap();
                assert!(line.contains(&format!("{success} 1048576/1048576")), "{line}");
                lines.next().unwrap();
            }
            self.writes = new;
        }

        fn stop(mut self) {
            drop(self.process.stdin.take());
            assert!(wait(&mut self.process).success());
        }
    }

    impl Drop for Qemu {
        fn drop(&mut self) {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    #[test]
    fn qemu_keeps_its_disk_through_restarts_a_new_ca_and_the_loss_of_each_machine() {
        require_tools!("qemu-io");
        let (root, runtime) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut machines = three_machines(root.path());
        let client = Client::join(root.path(), "me", &machines[0].invite(&["admin", "me"]));
        for volume in ["on-machine", "on-client"] {
            client.run(&["volume", "create", volume, "--size=4MiB"]);
        }
        let mut on_machine = Qemu::start(machines[0].nbdctl(&["qemu-disk", "on-machine"]));
        let mut private = client.nbdctl(&["qemu-disk", "on-client"]);
        private.env("XDG_RUNTIME_DIR", runtime.path());
        let mut on_client = Qemu::start(private);
        // Only the private forwarder renews the certificate of the client.
        for line in ["ca rotate", "cluster restart --timeout=90s"] {
            machines[1].line(line);
            on_machine.check();
            on_client.check();
        }
        on_machine.stop();
        for machine in &mut machines {
            machine.kill();
            on_client.check();
            machine.start();
            machine.wait_for_three_copies();
        }
        assert_eq!(runtime.path().read_dir().unwrap().count(), 1);
        on_client.stop();
        wait_until("the end of the forwarder", || runtime.path().read_dir().unwrap().count() == 0);
    }

    #[test]
    fn three_years_cost_no_disk_at_the_socket_and_health_names_one_with_a_certificate() {
        require_tools!("qemu-io", "faketime");
        let root = tempfile::tempdir().unwrap();
        let clock = Clock::new(root.path());
        let [a, b, c] = three_machines(root.path());
        for volume in ["new", "old"] {
            a.run(&["volume", "create", volume, "--size=4MiB"]);
        }
        let mut new = Qemu::start(a.nbdctl(&["qemu-disk", "new"]));
        let server = format!("--nbd=127.0.0.1:{}", b.nbd);
        let old = Qemu::start(a.nbdctl(&["qemu-disk", "old", &server]));
        let pass = |days: &[u32], qemu: &mut Qemu| {
            for &day in days {
                clock.set_day(day);
                wait_for_certificates(&[&a, &b, &c], day);
                qemu.check();
            }
        };
        pass(&[100, 200, 300], &mut new);
        assert!(!warnings(&c).contains("volume old"));
        pass(&[390], &mut new);
        wait_until("the early warning", || warnings(&c).contains("old keeps a certificate"));
        pass(&[490], &mut new);
        wait_until("the warning", || warnings(&c).contains("of volume old cannot reconnect"));
        refuses(&mut c.nbdctl(&["cluster", "restart"]), 3, "the client of volume old could not");
        old.stop();
        pass(&[590, 690, 790, 890, 990, 1090, 1100], &mut new);
        c.line("cluster restart --timeout=90s");
        new.check();
    }

    #[test]
    fn a_restart_of_one_machine_names_the_client_that_it_stops() {
        require_tools!("qemu-io");
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        a.line("volume create old --size=4MiB");
        let server = format!("--nbd=127.0.0.1:{}", a.nbd);
        let _old = Qemu::start(a.nbdctl(&["qemu-disk", "old", &server]));
        a.line("ca rotate");
        wait_until("the warning", || warnings(&a).contains("of volume old cannot reconnect"));
        for (flags, code) in [(&[][..], 3), (&["--force"], 0)] {
            let (_, errors) = exits(a.nbdctl(&["cluster", "restart"]).args(flags), code);
            assert!(errors.contains("the client of volume old could not reconnect"), "{errors}");
        }
    }

    /// Waits until the processes and roots of `machines` have certificates for 100 more days.
    fn wait_for_certificates(machines: &[&Machine], day: u32) {
        let needed = SystemTime::now() + Duration::from_hours(24 * u64::from(day + 101));
        wait_until("the renewals", || {
            let mut dirs = machines.iter().flat_map(|machine| {
                ["root", "balancer", "control", &machine.name]
                    .map(|it| machine.dir.join("tls").join(it))
            });
            let end = |dir: &Path| Some(Tls::open_client(dir).ok()?.certificate()?.not_after);
            dirs.all(|dir| end(&dir) > Some(needed)) && machines[0].can(&["health"])
        });
    }

    fn warnings(machine: &Machine) -> String {
        let output = machine.nbdctl(&["health"]).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    #[test]
    fn a_new_ca_and_a_removal_name_the_clients_that_they_would_stop() {
        require_tools!("qemu-io");
        let root = tempfile::tempdir().unwrap();
        let [a, b, _c] = three_machines(root.path());
        for volume in ["new", "old"] {
            a.run(&["volume", "create", volume, "--size=4MiB"]);
        }
        let mut new = Qemu::start(a.nbdctl(&["qemu-disk", "new"]));
        let server = format!("--nbd=127.0.0.1:{}", b.nbd);
        let mut old = Qemu::start(b.nbdctl(&["qemu-disk", "old", &server]));
        b.line("ca rotate");
        wait_until("the warning", || warnings(&a).contains("of volume old cannot reconnect"));
        refuses(&mut a.nbdctl(&["cluster", "restart"]), 3, "--force");
        old.check();
        new.check();
        old.stop();
        wait_until("the end of the warning", || !warnings(&a).contains("reconnect"));

        let _d = Machine::join(root.path(), "d", &b.invite(&["machine"]));
        let (_, errors) = exits(&mut b.nbdctl(&["node", "remove", "a"]), 0);
        assert!(errors.contains("a itself uses volume new,"), "{errors}");
    }

    #[test]
    fn a_forwarder_uses_the_unix_socket_of_its_load_balancer_or_else_tcp() {
        require_tools!("qemu-io");
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        a.line("volume create vm --size=4MiB");
        wait_until("the forwarder", || a.dir.join("nbd.sock").exists());
        let mut qemu = Qemu::start(a.nbdctl(&["qemu-disk", "vm"]));
        let mut is_local_after_a_new_session = || {
            let id = a.json(&["session", "list"])[0]["id"].to_string();
            a.run(&["session", "end", id.trim_matches('"')]);
            qemu.check();
            let attachment = &a.json(&["session", "list"])[0]["attachment"];
            assert_eq!(attachment["certificate"], "root.a");
            attachment["client"] == "127.0.0.1:0"
        };
        assert!(is_local_after_a_new_session());
        // The load balancer now counts as the process of another user.
        let tls = a.dir.join("tls/root");
        if std::os::unix::fs::chown(&tls, Some(4711), None).is_ok() {
            assert!(!is_local_after_a_new_session());
            std::os::unix::fs::chown(&tls, Some(0), None).unwrap();
        }
        fs::remove_file(a.dir.join(format!("tls/balancer/nbd-127.0.0.1-{}.sock", a.nbd))).unwrap();
        assert!(!is_local_after_a_new_session());
    }

    #[test]
    fn a_disk_at_the_socket_migrates_and_stays_there() {
        require_tools!("qemu-io");
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        a.line("volume create vm --size=4MiB");
        wait_until("the forwarder", || a.dir.join("nbd.sock").exists());
        let mut source = Qemu::start(a.nbdctl(&["qemu-disk", "vm", "--migratable"]));
        let sessions = a.json(&["session", "list"]);
        let id = sessions[0]["writer_id"].as_str().unwrap();
        let migrate = |socket: &Path| {
            let (xml, socket) = (root.path().join("vm.xml"), socket.display());
            let disk = format!(
                "<source protocol='nbd' name='vm@single:{id},resume'>\
                 <host transport='unix' socket='{socket}'/></source>"
            );
            let domain = format!("<domain><devices><disk>{disk}</disk></devices></domain>");
            fs::write(&xml, &domain).unwrap();
            let mut command = a.nbdctl(&["qemu-migrate"]);
            command.stdin(File::open(xml).unwrap());
            (command, domain)
        };
        refuses(&mut migrate(Path::new("/run/other.sock")).0, 64, "--config");
        let (mut command, before) = migrate(&a.dir.join("nbd.sock"));
        let after = String::from_utf8(exits(&mut command, 0).0).unwrap();
        let new_id = &after.split_once("@single:").unwrap().1[..id.len()];
        assert!(new_id != id && after == before.replace(id, new_id), "{after}");
        source.check();
    }

    #[test]
    fn a_client_can_balance_on_loopback() {
        let root = tempfile::tempdir().unwrap();
        let mut a = Machine::new(root.path(), "a");
        a.host = "127.0.0.2";
        a.start_with(&["init", "prod"]);
        a.line("volume create v --size=1MiB");
        let (port, mut balance) = (free_port(), Machine::new(root.path(), "balance"));
        let mut command = nbdctl();
        command.args(["balance", &format!("--backends=127.0.0.2:{}", a.nbd)]);
        command.arg(format!("--nbd=127.0.0.1:{port}"));
        command.arg(format!("--http=127.0.0.1:{}", balance.api));
        balance.spawn(command);
        let tls = Tls::open_client(&a.dir.join("tls/root")).unwrap();
        let target = Target::external("balance", port).with_tls(tls);
        wait_for("a client", || target.connect("v").map_err(|it| it.to_string()));
    }
}
