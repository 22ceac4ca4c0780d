//! Ceph RBD with one monitor, three OSDs and three copies. fio attaches with librbd.
//!
//! The cluster has its own configuration file, and does not use `/etc/ceph` or `/var/lib/ceph`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nbd_testkit::free_port;
use tempfile::TempDir;

use super::daemon::{Daemon, output, version};
use super::{Client, Servers, System};
use crate::fio::Target;
use crate::hosts::{ADDRESSES, Hosts};
use crate::server::{EXPORT, directory};
use crate::workload::LARGE_VOLUME_BYTES;

const PACKAGES: &str = "ceph-mon, ceph-osd and ceph-common";

const OSDS: usize = 3;

/// The size of the file that an OSD uses as its disk. It holds the data of all jobs, and RocksDB.
const OSD_BYTES: u64 = 5 << 30;

/// The jobs on a network use little data.
const NETWORK_OSD_BYTES: u64 = 2 << 30;

const CLUSTER_ID: &str = "c1bde7b1-0c00-4000-8000-000000000000";

const PLAIN: &str = "\
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
";

/// Allows only encrypted connections. Their keys come from cephx, which is on by default.
const SECURE: &str = "\
ms_cluster_mode = secure
ms_service_mode = secure
ms_client_mode = secure
ms_mon_cluster_mode = secure
ms_mon_service_mode = secure
ms_mon_client_mode = secure
";

/// Settings that make Ceph faster. Without the client's cache, each answered write is durable.
/// The cache of an OSD has a fixed share for data, so that it serves most of the cached reads.
const TUNING: &str = "\
rbd_cache = false
rbd_default_features = layering
bluestore_debug_enforce_settings = ssd
bluestore_cache_autotune = false
bluestore_cache_size = 1610612736
bluestore_cache_meta_ratio = 0.15
bluestore_cache_kv_ratio = 0.15
bluestore_cache_kv_onode_ratio = 0
osd_pool_default_pg_autoscale_mode = off
";

/// Subsystems that log into memory by default, which costs CPU time for each request.
const LOGGERS: &str = "ms osd optracker bluestore bluefs bdev rocksdb auth rbd objecter throttle";

/// The daemons are declared first, so that they are killed before their data is removed.
struct Cluster {
    daemons: Vec<Daemon>,
    directory: TempDir,
}

/// Where and how the daemons run.
#[derive(Clone, Copy)]
struct Setup<'a> {
    /// Without hosts, all daemons use loopback.
    hosts: Option<&'a Hosts>,
    is_secure: bool,
    osd_bytes: u64,
}

impl System {
    pub(crate) fn ceph(dir: &Path) -> Result<Self> {
        Self::start_ceph(Setup { hosts: None, is_secure: false, osd_bytes: OSD_BYTES }, dir)
    }

    /// Each OSD has its own host. The monitor runs beside the first.
    pub(crate) fn ceph_on(hosts: &Hosts, is_secure: bool, dir: &Path) -> Result<Self> {
        Self::start_ceph(Setup { hosts: Some(hosts), is_secure, osd_bytes: NETWORK_OSD_BYTES }, dir)
    }

    fn start_ceph(setup: Setup<'_>, dir: &Path) -> Result<Self> {
        version("ceph-mon", PACKAGES)?;
        version("rbd", PACKAGES)?;
        let version = version("ceph-osd", PACKAGES)?;
        let mut cluster = Cluster { daemons: Vec::new(), directory: directory("ceph", dir)? };
        cluster.start_monitor(setup)?;
        for id in 0..OSDS {
            cluster.start_osd(id, setup)?;
        }
        cluster.run("ceph", &format!("osd pool create {EXPORT} 32"))?;
        cluster.run("rbd", &format!("create {EXPORT}/{EXPORT} --size {LARGE_VOLUME_BYTES}B"))?;
        let description = format!("version {version}, RBD, 3 copies on {OSDS} OSDs with BlueStore");
        let client = Client::Fio(Target::Rbd(cluster.configuration()));
        Ok(Self::new("Ceph", description, client, Box::new(cluster)))
    }
}

impl Setup<'_> {
    fn address(self, host: usize) -> &'static str {
        if self.hosts.is_some() { ADDRESSES[host] } else { "127.0.0.1" }
    }

    fn spawn(self, host: usize, name: &str, command: &mut Command, dir: &Path) -> Result<Daemon> {
        match self.hosts {
            Some(hosts) => hosts.on(host, || Daemon::spawn(name, command, dir)),
            None => Daemon::spawn(name, command, dir),
        }
    }
}

impl Cluster {
    fn start_monitor(&mut self, setup: Setup<'_>) -> Result<()> {
        let (ip, port) = (setup.address(0), free_port());
        let address = format!("[v2:{ip}:{port}]");
        let text = configuration(self.directory.path(), &address, setup);
        fs::write(self.configuration(), text).context("write ceph.conf")?;
        if setup.is_secure {
            self.write_keyring()?;
        }
        self.run("monmaptool", &format!("--create --fsid {CLUSTER_ID} --addv a {address} monmap"))?;
        self.run("ceph-mon", "--mkfs --id a --monmap monmap")?;
        let mut command = self.command("ceph-mon", "-d --id a");
        let mut monitor = setup.spawn(0, "ceph-mon", &mut command, self.directory.path())?;
        monitor.wait_until(&|| std::net::TcpStream::connect((ip, port)).is_ok())?;
        self.daemons.push(monitor);
        Ok(())
    }

    /// The monitor imports this file when it creates its store.
    fn write_keyring(&self) -> Result<()> {
        let rights = "caps mon = \"allow *\"\ncaps osd = \"allow *\"\ncaps mgr = \"allow *\"";
        let mut text = String::new();
        for name in ["mon.", "client.admin", "osd.0", "osd.1", "osd.2"] {
            let key = self.run("ceph-authtool", "--gen-print-key")?;
            text += &format!("[{name}]\nkey = {key}\n{rights}\n");
        }
        fs::write(self.directory.path().join("keyring"), text).context("write Ceph's keyring")
    }

    fn start_osd(&mut self, id: usize, setup: Setup<'_>) -> Result<()> {
        let (name, uuid) = (format!("osd.{id}"), format!("{}{}", &CLUSTER_ID[..35], id + 1));
        fs::create_dir(self.directory.path().join(&name)).context("create an OSD's directory")?;
        // A file that is written once behaves like a disk: later writes change no metadata.
        let zeroes = format!("if=/dev/zero of={name}/block bs=4M count={}", setup.osd_bytes >> 22);
        self.run("dd", &format!("{zeroes} oflag=direct conv=fsync"))?;
        self.run("ceph", &format!("osd new {uuid} {id}"))?;
        self.run("ceph-osd", &format!("--mkfs --id {id} --osd-uuid {uuid}"))?;
        let mut command = self.command("ceph-osd", &format!("-d --id {id}"));
        command.args(["--public-addr", setup.address(id), "--cluster-addr", setup.address(id)]);
        let mut osd = setup.spawn(id, &name, &mut command, self.directory.path())?;
        let is_up = |map: String| map.contains(&format!("\n{name} up "));
        osd.wait_until(&|| self.run("ceph", "osd dump").is_ok_and(is_up))?;
        self.daemons.push(osd);
        Ok(())
    }

    fn configuration(&self) -> PathBuf {
        self.directory.path().join("ceph.conf")
    }

    fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.env("CEPH_CONF", self.configuration()).env_remove("CEPH_ARGS");
        command.current_dir(&self.directory).args(arguments.split(' '));
        command
    }

    fn run(&self, program: &str, arguments: &str) -> Result<String> {
        output(&mut self.command(program, arguments))
    }
}

impl Servers for Cluster {
    fn pids(&self) -> Vec<u32> {
        self.daemons.iter().map(Daemon::pid).collect()
    }

    fn quiet_time(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// The files of the OSDs never grow.
    fn bytes_per_allocation(&self) -> u64 {
        0
    }
}

fn configuration(directory: &Path, monitor: &str, setup: Setup<'_>) -> String {
    let (osd_bytes, security) = (setup.osd_bytes, if setup.is_secure { SECURE } else { PLAIN });
    let directory = directory.display();
    let silence = |logger| format!("debug_{logger} = 0/0\n");
    let loggers: String = LOGGERS.split(' ').map(silence).collect();
    // The timeouts turn a cluster that does not answer into an error.
    format!(
        "[global]
fsid = {CLUSTER_ID}
mon_host = {monitor}
ms_bind_msgr1 = false
run_dir = {directory}
crash_dir = {directory}
mon_data = {directory}/$name
osd_data = {directory}/$name
keyring = {directory}/keyring
admin_socket = \"\"
log_to_file = false
mon_cluster_log_to_file = false
mon_data_avail_crit = 1
client_mount_timeout = 60
rados_mon_op_timeout = 120
rados_osd_op_timeout = 120
osd_objectstore = bluestore
bluestore_block_size = {osd_bytes}
osd_crush_chooseleaf_type = 0
osd_pool_default_size = {OSDS}
{security}{TUNING}{loggers}"
    )
}
