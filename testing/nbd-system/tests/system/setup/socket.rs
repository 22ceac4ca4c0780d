//! The local socket of a machine, and the private one of `qemu-disk`, with qemu's own NBD client.

use nbd_testkit::{nbdctl, require_tools, wait_until, without_settings};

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
    a.stop();
    exits(nbdctl().args(["leave", "--force", "--delete-data", "--dir"]).arg(&a.dir), 0);
    assert_eq!(a.dir.read_dir().unwrap().count(), 0);
}

mod long {
    use std::fs::{self, File};
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::path::Path;
    use std::process::{Child, ChildStdout, Command, Stdio};

    use nbd_testkit::{Target, free_port, wait_for};
    use nbd_tls::Tls;

    use super::*;
    use crate::setup::bad_input::refuses;
    use crate::setup::support::three_machines;
    use crate::up::support::wait;

    /// Turns the options of `qemu-disk` into those of `qemu-io`. Without `reconnect-delay`, qemu
    /// fails at the first lost connection.
    const QEMU_IO: &str = r#"exec qemu-io --image-opts "${2%,reconnect-delay=*}" 2>&1"#;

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
