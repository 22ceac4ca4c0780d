//! `nbdctl qemu-disk`, and a virtual machine that boots with its options.

use nbd_testkit::{Cluster, nbdctl};

use crate::up::support::exits;

#[test]
fn qemu_disk_creates_no_volume_and_ends_no_writer() {
    let mut cluster = Cluster::builder().auto_create(true).start();
    cluster.wait_for_map();
    let node = cluster.node();
    let disk = |code| {
        let words = ["qemu-disk", "vm", "--libvirt", "--retry-for=0s", "--nbd", &node.uri("")];
        assert_eq!(exits(nbdctl().args(words), code).0, b"");
    };
    exits(nbdctl().args(["qemu-disk", "vm@ro", "--nbd", &node.uri("")]), 64);
    disk(2);
    assert!(node.connect("vm@ro").is_err());
    let mut writer = node.connect("vm@single").unwrap();
    disk(3);
    writer.write(0, &[1; 512]).unwrap();
}

#[test]
fn each_start_through_qemu_disk_has_its_own_writer_id() {
    let mut cluster = Cluster::builder().auto_create(true).start();
    cluster.wait_for_map();
    let node = cluster.node();
    node.connect("vm").unwrap().disconnect().unwrap();
    let start = |code| {
        let words = ["qemu-disk", "vm", "--nbd", &node.uri(""), "--", "echo", "--format", "json"];
        String::from_utf8(exits(nbdctl().args(words), code).0).unwrap()
    };
    let attach = |line: &str| {
        let export = line.split_once("export=").unwrap().1.split_once(',').unwrap().0;
        node.connect(&format!("{export},resume"))
    };
    let (first, second) = (start(0), start(0));
    assert!(first.starts_with("--format json -blockdev driver=nbd,"), "{first}");
    assert!(attach(&first).is_err());
    let mut running = attach(&second).unwrap();
    assert_eq!(start(3), "");
    running.write(0, &[1; 512]).unwrap();
}

mod long {
    use std::fs::{self, File};
    use std::io::Write as _;
    use std::os::unix::fs::symlink;
    use std::path::{Path, PathBuf};
    use std::process::{Child, Stdio};

    use nbd_system::libvirt::guest;
    use nbd_testkit::nbd_ca::{Mode, Policy};
    use nbd_testkit::tools::skip;
    use nbd_testkit::{TestCa, checkout, require_tools, wait_until, without_settings};

    use super::*;

    /// A name that needs escapes for qemu and for the shell.
    const VOLUME: &str = "it's a,$vm";

    #[test]
    fn a_guest_outlasts_its_load_balancer_and_stops_at_a_fence() {
        require_tools!["python3"];
        let Some(program) = find_qemu() else { return skip(file!(), "needs Debian on x86-64") };
        let mut cluster = Cluster::start();
        cluster.wait_for_map();
        let policy = Policy { nodes: Mode::Off, ..Policy::all(Mode::Allow) };
        let ca = TestCa::new("test", &[], policy);
        let mut balancer = cluster.balancer_with(&[&format!("--tls={}", ca.balancer().display())]);
        let control = cluster.control();
        let tls = cluster.directory().join("tls, of a vm");
        symlink(ca.client("vm"), &tls).unwrap();
        let (nbd, server) = (balancer.uri(""), format!("127.0.0.1:{}", control.http_address().1));
        let run = |words: &[&str]| {
            let settings = [("NBDCTL_NBD", &nbd), ("NBDCTL_SERVER", &server)];
            String::from_utf8(exits(nbdctl().envs(settings).args(words), 0).0).unwrap()
        };
        let boot = |flag: &str| {
            let disk = run(&["qemu-disk", VOLUME, "--retry-for=30s", flag]);
            Qemu::start(&program, &disk, cluster.directory())
        };
        run(&["volume", "create", VOLUME, "--size=16MiB"]);
        guest::install(cluster.node().connect(VOLUME).unwrap()).unwrap();
        let mut reader = cluster.node().connect(&format!("{VOLUME}@ro")).unwrap();
        let mut counter = || guest::counter(&mut reader).unwrap();
        let mut wait_for_writes = || {
            // The first change may be from a write that was in flight.
            for _ in 0..2 {
                let before = counter();
                wait_until("the guest writes", || counter() != before);
            }
        };

        let qemu = boot(&format!("--tls={}", tls.display()));
        wait_for_writes();
        balancer.kill_9();
        balancer.start();
        wait_for_writes();
        drop(qemu);
        run(&["volume", "fence", VOLUME]);

        let mut qemu = boot("--reconnect-delay=2s");
        wait_for_writes();
        run(&["volume", "fence", VOLUME]);
        let at_fence = counter();
        wait_until("qemu pauses the guest", || qemu.has_reported("paused (io-error)"));
        assert_eq!(counter(), at_fence);
    }

    /// The shell words for qemu. It is not installed, because that can remove a newer qemu-img.
    fn find_qemu() -> Option<String> {
        const UNSUPPORTED: i32 = 77;
        let mut harness = without_settings(checkout().join("testing/kernel-nbd/kernel-nbd"));
        let output = harness.arg("qemu").output().unwrap();
        (output.status.code() != Some(UNSUPPORTED)).then(|| {
            assert!(output.status.success(), "{output:?}");
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        })
    }

    /// A qemu process with its monitor on the standard streams.
    struct Qemu {
        process: Child,
        output: PathBuf,
    }

    impl Qemu {
        fn start(program: &str, disk: &str, directory: &Path) -> Self {
            let output = directory.join("monitor");
            let machine = "-nodefaults -display none -m 16 -monitor stdio";
            let mut shell = without_settings("bash");
            shell.args(["-c", &format!("exec {program} {machine} {disk}")]).stdin(Stdio::piped());
            Self { process: shell.stdout(File::create(&output).unwrap()).spawn().unwrap(), output }
        }

        /// Asks for the status. A later call sees the answer.
        fn has_reported(&mut self, status: &str) -> bool {
            writeln!(self.process.stdin.as_mut().unwrap(), "info status").unwrap();
            fs::read_to_string(&self.output).unwrap().contains(status)
        }
    }

    impl Drop for Qemu {
        fn drop(&mut self) {
            // The process may have exited already.
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}
