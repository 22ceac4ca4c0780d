//! Hosts with a real `libvirtd`, between which a virtual machine migrates. They need no KVM.
//!
//! Each host has its own name, files and processes. It shares the caller's network, to reach a
//! cluster on loopback. Migrations use Unix sockets.

mod gate;
pub mod guest;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use nbd_testkit::{DEADLINE, checkout, poll, without_settings};
use tempfile::TempDir;

pub use self::gate::Phase;
use crate::subprocess;

/// What a machine needs for [`Host::pair`].
pub const NEEDS: &str = "needs root, namespaces and Debian on x86-64";

const NAMESPACES: [&str; 5] = ["--mount", "--uts", "--pid", "--fork", "--mount-proc"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SOCKET: &str = "run/libvirt-sock";

/// Guest memory that is not zero. Its copy takes 8 s at the lowest bandwidth.
const FILLED_BYTES: usize = 8 << 20;

/// A host for one virtual machine, whose name is `vm`.
#[derive(Debug)]
pub struct Host {
    process: Child,
    usr: PathBuf,
    directory: TempDir,
}

/// A running `virsh migrate`.
#[derive(Debug)]
pub struct Migration(JoinHandle<Result<String>>);

/// How the guest's memory reaches the target.
#[derive(Clone, Copy, Debug)]
enum Transport {
    /// From qemu to qemu.
    Direct,
    /// Through both `libvirtd`, slowly enough for a cancel.
    ///
    /// A direct migration has a return path, which qemu 7.2 shuts down before it records a cancel.
    /// A write in between makes the migration fail instead. A tunnel has no return path.
    SlowTunnel,
}

impl Host {
    /// Starts two hosts. Returns `None` if this machine lacks what [`NEEDS`] names.
    pub fn pair() -> Result<Option<[Self; 2]>> {
        const UNSUPPORTED: i32 = 77;
        if subprocess::output(Command::new("unshare").args(NAMESPACES).arg("true"), DEADLINE)
            .is_err()
        {
            return Ok(None);
        }
        let mut unpack = without_settings(checkout().join("testing/kernel-nbd/kernel-nbd"));
        let output = unpack.arg("libvirt").output()?;
        if output.status.code() == Some(UNSUPPORTED) {
            return Ok(None);
        }
        ensure!(output.status.success(), "unpack libvirt: {output:?}");
        let usr = Path::new(str::from_utf8(&output.stdout)?.trim());
        let hosts = [Self::spawn(usr, "1")?, Self::spawn(usr, "2")?];
        for host in &hosts {
            poll(DEADLINE, POLL_INTERVAL, || host.virsh("list"))?;
        }
        Ok(Some(hosts))
    }

    fn spawn(usr: &Path, number: &str) -> Result<Self> {
        let directory = TempDir::with_prefix("libvirt-")?;
        let mut command = Command::new("unshare");
        command.args(NAMESPACES).args(["sh", "-c", include_str!("libvirt/host.sh"), "host.sh"]);
        command.args([usr, directory.path()]).arg(number).stdin(Stdio::piped());
        fs::create_dir(directory.path().join("run"))?;
        fs::write(directory.path().join("run/memory"), vec![1; FILLED_BYTES])?;
        let process = command.stderr(File::create(directory.path().join("log"))?).spawn()?;
        Ok(Self { process, usr: usr.to_owned(), directory })
    }

    /// Defines the virtual machine with this `<disk>` element, and starts it.
    pub fn boot(&self, disk: &str) -> Result<()> {
        let xml = format!(
            "\
<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>vm</name>
  <uuid>c1d00000-0000-4000-8000-0000000000ff</uuid>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64'>hvm</type></os>
  <devices>{disk}<controller type='usb' model='none'/><memballoon model='none'/></devices>
  <qemu:commandline>
    <qemu:arg value='-qmp'/><qemu:arg value='unix:/run/monitor,server=on,wait=off'/>
    <qemu:arg value='-device'/><qemu:arg value='loader,file=/run/memory,addr=0x200000'/>
  </qemu:commandline>
</domain>"
        );
        fs::write(self.path("vm.xml"), xml)?;
        self.virsh("define vm.xml")?;
        self.virsh("start vm").map(drop)
    }

    /// Runs one command of `virsh`, and returns its trimmed output.
    pub fn virsh(&self, line: &str) -> Result<String> {
        Ok(subprocess::output(self.command(SOCKET).arg(line), DEADLINE)?.trim().to_owned())
    }

    /// Sends a command to qemu's second monitor, which works while libvirt is busy.
    pub fn monitor(&self, command: &str) -> Result<String> {
        let mut stream = UnixStream::connect(self.path("run/monitor"))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        write!(stream, r#"{{"execute":"qmp_capabilities"}}{{"execute":"{command}","id":"last"}}"#)?;
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        lines.find(|line| line.contains(r#""last""#)).context("qemu does not answer")
    }

    /// Kills qemu with SIGKILL, and waits until it has exited.
    pub fn kill_qemu(&self) -> Result<()> {
        let qemu = fs::read_to_string(self.path("run/libvirt/qemu/vm.pid"))?;
        let mut kill = Command::new("nsenter");
        kill.arg(format!("--pid=/proc/{}/ns/pid_for_children", self.process.id()));
        let script = "kill -9 $0 && while kill -0 $0; do sleep 0.02; done";
        subprocess::output(kill.args(["sh", "-c", script, qemu.trim()]), DEADLINE).map(drop)
    }

    /// Passes the machine's XML through `nbdctl qemu-migrate`, for the next migration.
    pub fn prepare(&self, nbdctl: &mut Command) -> Result<()> {
        fs::write(self.path("vm.xml"), self.virsh("dumpxml vm --migratable")?)?;
        let input = File::open(self.path("vm.xml"))?.into();
        let output = subprocess::run_with_stdin(nbdctl.arg("qemu-migrate"), input, DEADLINE)?;
        ensure!(output.status.success(), "qemu-migrate: {}", output.stderr);
        Ok(fs::write(self.path("target.xml"), output.stdout)?)
    }

    /// Moves the virtual machine to `target`.
    pub fn migrate(&self, target: &Self) -> Result<()> {
        self.start_migration(target, SOCKET, Transport::Direct).finish()
    }

    /// Starts a migration, and cancels it while it copies memory.
    pub fn migrate_and_cancel(&self, target: &Self) -> Result<()> {
        let migration = self.start_migration(target, SOCKET, Transport::SlowTunnel);
        poll(DEADLINE, POLL_INTERVAL, || {
            let status = self.monitor("query-migrate")?;
            ensure!(status.contains(r#""active""#), "the copy does not start: {status}");
            self.virsh("domjobabort vm")
        })?;
        let error = migration.finish().err().context("the cancelled migration has succeeded")?;
        ensure!(error.to_string().contains("canceled"), error);
        Ok(())
    }

    /// Starts a migration, which waits at `phase` while `event` runs.
    pub fn migrate_with(
        &self,
        target: &Self,
        phase: Phase,
        event: impl FnOnce(),
    ) -> Result<Migration> {
        let (reached, guards) = channel();
        for host in [self, target] {
            // The socket exists only after an earlier migration.
            let _ = fs::remove_file(host.path("gate"));
            let listener = UnixListener::bind(host.path("gate"))?;
            gate::spawn(listener, host.path(SOCKET), phase, reached.clone());
        }
        drop(reached);
        let migration = self.start_migration(target, "gate", Transport::Direct);
        let Ok(_guard) = guards.recv_timeout(DEADLINE) else {
            return Err(anyhow!("the migration ends before {phase:?}: {:?}", migration.finish()));
        };
        event();
        Ok(migration)
    }

    fn start_migration(&self, target: &Self, socket: &str, transport: Transport) -> Migration {
        let mut virsh = self.command(socket);
        virsh.args(["migrate", "--live", "vm", &target.uri(socket), "--xml=target.xml"]);
        virsh.args(["--persistent", "--persistent-xml=target.xml", "--undefinesource"]);
        let direct = format!("--migrateuri=unix://{}", target.path("migration").display());
        match transport {
            Transport::Direct => virsh.args([&direct, "--bandwidth=1000"]),
            Transport::SlowTunnel => virsh.args(["--p2p", "--tunnelled", "--bandwidth=1"]),
        };
        Migration(thread::spawn(move || subprocess::output(&mut virsh, DEADLINE)))
    }

    fn command(&self, socket: &str) -> Command {
        let mut virsh = Command::new(self.usr.join("bin/virsh"));
        virsh.env("LD_LIBRARY_PATH", self.usr.join("lib/x86_64-linux-gnu")).env("LC_ALL", "C");
        virsh.current_dir(&self.directory).args(["-k0", "--connect", &self.uri(socket)]);
        virsh
    }

    fn uri(&self, socket: &str) -> String {
        format!("qemu+unix:///system?socket={}", self.path(socket).display())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Waiting closes the standard input, which ends the host.
        let _ = self.process.wait();
        if thread::panicking() {
            for log in ["log", "var/log/libvirt/qemu/vm.log"].map(|name| self.path(name)) {
                let text = fs::read_to_string(&log).unwrap_or_default();
                let lines: Vec<_> = text.lines().collect();
                let tail = lines[lines.len().saturating_sub(15)..].join("\n");
                eprintln!("{}:\n{tail}", log.display());
            }
        }
    }
}

impl Migration {
    /// Waits for the result of `virsh migrate`.
    pub fn finish(self) -> Result<()> {
        self.0.join().expect("running virsh does not panic").map(drop)
    }
}
