//! The references without replication: two NBD servers on a raw file, and the disk itself.

use std::fs::File;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nbd_testkit::nbd_ca::Policy;
use nbd_testkit::{TestCa, free_port};
use tempfile::TempDir;

use super::daemon::{Daemon, version};
use super::{Client, Servers, System};
use crate::fio::Target;
use crate::server::{CLUSTER, EXPORT, directory};
use crate::workload::LARGE_VOLUME_BYTES;

/// The raw disk has as many writers as a cluster has replicas.
const RAW_WRITERS: u32 = 3;

/// The server is declared first, so that it is killed before its data is removed.
struct Files {
    server: Option<Daemon>,
    _directory: TempDir,
    _ca: Option<TestCa>,
}

impl System {
    pub(crate) fn qemu_nbd(dir: &Path) -> Result<Self> {
        let tuning = ["--cache=writethrough", "--aio=io_uring"];
        let version = version("qemu-nbd", "qemu-utils")?;
        let port = free_port();
        let mut command = Command::new("qemu-nbd");
        command.args(tuning).args(["--format=raw", "--discard=unmap", "--persistent"]);
        command.args(["--shared=8", "--bind=127.0.0.1", &format!("--port={port}")]);
        command.arg(format!("--export-name={EXPORT}"));
        let description = format!("version {version}, 1 copy, {}", tuning.join(" "));
        Self::serve_file("qemu-nbd", description, command, port, None, dir)
    }

    pub(crate) fn nbdkit(dir: &Path) -> Result<Self> {
        Self::start_nbdkit("nbdkit", None, dir)
    }

    pub(crate) fn nbdkit_with_tls(dir: &Path) -> Result<Self> {
        Self::start_nbdkit("nbdkit, TLS", Some(TestCa::new(CLUSTER, &[], Policy::default())), dir)
    }

    fn start_nbdkit(name: &str, ca: Option<TestCa>, dir: &Path) -> Result<Self> {
        let tuning = ["--filter=fua", "file", "fuamode=force"];
        let version = version("nbdkit", "nbdkit")?;
        let port = free_port();
        let mut command = Command::new("nbdkit");
        command.args(["--foreground", "--ipaddr=127.0.0.1", &format!("--port={port}")]);
        if let Some(ca) = &ca {
            command.args(["--tls=require", "--tls-certificates"]).arg(ca.balancer());
        }
        command.args(tuning);
        let description = format!("version {version}, 1 copy, {}", tuning.join(" "));
        Self::serve_file(name, description, command, port, ca, dir)
    }

    /// Its rate is the sum of all writers. Three copies of large writes reach at most a third.
    pub(crate) fn raw_disk(dir: &Path) -> Result<Self> {
        let directory = directory("raw", dir)?;
        let target = Target::Files { directory: directory.path().to_owned(), writers: RAW_WRITERS };
        let description = format!("sum of {RAW_WRITERS} writers with O_DIRECT and O_DSYNC");
        let files = Box::new(Files { server: None, _directory: directory, _ca: None });
        Ok(Self::new("raw disk", description, Client::Fio(target), files))
    }

    /// Starts `command` with a new sparse file as its last argument.
    fn serve_file(
        name: &str,
        description: String,
        mut command: Command,
        port: u16,
        ca: Option<TestCa>,
        dir: &Path,
    ) -> Result<Self> {
        let directory = directory(name, dir)?;
        let path = directory.path().join("volume");
        let created = File::create(&path).and_then(|file| file.set_len(LARGE_VOLUME_BYTES));
        created.with_context(|| format!("create {}", path.display()))?;
        let mut server = Daemon::spawn(name, command.arg(path), directory.path())?;
        server.wait_until(&|| TcpStream::connect(("127.0.0.1", port)).is_ok())?;
        let target = match &ca {
            Some(ca) => Target::with_tls(port, &ca.client("fio"), dir)?,
            None => Target::Nbd(format!("nbd://127.0.0.1:{port}/{EXPORT}")),
        };
        let files = Box::new(Files { server: Some(server), _directory: directory, _ca: ca });
        Ok(Self::new(name, description, Client::Fio(target), files))
    }
}

impl Servers for Files {
    fn pids(&self) -> Vec<u32> {
        self.server.iter().map(Daemon::pid).collect()
    }

    fn quiet_time(&self) -> Duration {
        Duration::ZERO
    }

    fn bytes_per_allocation(&self) -> u64 {
        4096
    }
}
