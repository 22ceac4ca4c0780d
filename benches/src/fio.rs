//! Runs fio as the client.

mod running;

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result};
use serde_json::Value;
use tempfile::TempDir;

pub(crate) use self::running::Running;
use crate::server::{EXPORT, VOLUME_BYTES, directory};

/// One fio job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    pub(crate) name: &'static str,
    pub(crate) rw: &'static str,
    pub(crate) block_kib: u32,
    pub(crate) depth: u32,
    pub(crate) seconds: u32,
}

/// What a client measured in one run.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Transferred {
    pub(crate) bytes: f64,
    pub(crate) bytes_per_second: f64,
    /// The median latency.
    pub(crate) p50_ms: f64,
    /// The 99th percentile of the latency.
    pub(crate) p99_ms: f64,
    /// The 99.9th percentile of the latency.
    pub(crate) p999_ms: f64,
}

/// Where fio sends its requests.
#[derive(Debug, Clone)]
pub(crate) enum Target {
    /// An NBD URI.
    Nbd(String),
    /// NBD URIs, each with its own client. The result is their total.
    Volumes(Vec<String>),
    /// An `nbds://` URI. fio finds its certificate only in a home directory.
    NbdTls { uri: String, home: Arc<TempDir> },
    /// The image and pool [`EXPORT`] of the Ceph cluster with this configuration file.
    Rbd(PathBuf),
    /// Files in a directory, each with its own writer. Writes are direct and durable.
    Files { directory: PathBuf, writers: u32 },
}

impl Job {
    pub(crate) fn reads(&self) -> bool {
        self.rw.ends_with("read")
    }

    pub(crate) fn request_bytes(&self) -> f64 {
        f64::from(self.block_kib) * 1024.0
    }

    /// Jobs with small blocks report IOPS, and jobs with large blocks report MiB/s.
    pub(crate) const fn unit(&self) -> &'static str {
        if self.block_kib >= 128 { "MiB/s" } else { "IOPS" }
    }

    /// The rate of a run in [`Self::unit`].
    pub(crate) fn rate(&self, transferred: &Transferred) -> f64 {
        let unit = if self.unit() == "IOPS" { self.request_bytes() } else { f64::from(1 << 20) };
        transferred.bytes_per_second / unit
    }

    /// Writes the whole export. For read jobs, also reads it to warm the cache.
    pub(crate) fn prepare(&self, uri: &str) -> Result<()> {
        let target = Target::Nbd(uri.to_owned());
        target.fill(VOLUME_BYTES)?;
        if self.reads() { target.warm(VOLUME_BYTES) } else { Ok(()) }
    }

    /// Runs the job after a warm-up, and returns its rate in [`Self::unit`].
    pub(crate) fn run(&self, uri: &str) -> Result<f64> {
        let warm_up = format!("--ramp_time={}", self.seconds.div_ceil(5));
        let flags = [&REPEAT[..], &[&warm_up]].concat();
        Ok(self.rate(&Target::Nbd(uri.to_owned()).run(self, VOLUME_BYTES, &flags)?))
    }

    /// Runs the job without a warm-up, so that all transferred bytes are counted.
    pub(crate) fn run_counted(&self, uri: &str) -> Result<Transferred> {
        Target::Nbd(uri.to_owned()).run(self, VOLUME_BYTES, &REPEAT)
    }
}

/// Flags for a job that runs until its time is over, and may use each block many times.
pub(crate) const REPEAT: [&str; 2] = ["--time_based", "--norandommap"];

/// The [`Job::rw`] of random requests, of which 70 % are reads.
pub(crate) const MIXED: &str = "randrw";

/// Flags for a second client, which writes in order and flushes each write. They must come last.
pub(crate) const LOG: [&str; 4] = ["--name=log", "--rw=write", "--iodepth=1", "--fsync=1"];

impl Target {
    /// The export at `port`, for a client with the TLS directory `client`.
    pub(crate) fn with_tls(port: u16, client: &Path, dir: &Path) -> Result<Self> {
        Self::with_tls_at(format!("nbds://localhost:{port}/{EXPORT}"), client, dir)
    }

    /// Like [`Self::with_tls`], for any `nbds://` URI.
    pub(crate) fn with_tls_at(uri: String, client: &Path, dir: &Path) -> Result<Self> {
        let home = directory("home", dir)?;
        let pki = home.path().join(".pki");
        let linked = std::fs::create_dir(&pki).and_then(|()| symlink(client, pki.join("libnbd")));
        linked.with_context(|| format!("link the certificate into {}", pki.display()))?;
        Ok(Self::NbdTls { uri, home: home.into() })
    }

    fn command(&self) -> Command {
        let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
        if !(is_root && matches!(self, Self::NbdTls { .. })) {
            return Command::new("fio");
        }
        // libnbd ignores the home directory of root, so fio runs as a user of its own namespace.
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-user=1000", "fio"]);
        unshare
    }

    /// Writes the first `bytes`.
    pub(crate) fn fill(&self, bytes: u64) -> Result<()> {
        self.fio(bytes, &["--name=fill", "--rw=write", "--bs=1M", "--iodepth=8"])?
            .report()
            .map(drop)
    }

    /// Reads the first `bytes` twice, so that the server caches them.
    pub(crate) fn warm(&self, bytes: u64) -> Result<()> {
        let read = ["--name=warm", "--rw=read", "--bs=1M", "--iodepth=8", "--loops=2"];
        self.fio(bytes, &read)?.report().map(drop)
    }

    /// Discards the first `bytes`.
    pub(crate) fn trim(&self, bytes: u64) -> Result<()> {
        self.fio(bytes, &["--name=trim", "--rw=trim", "--bs=32M", "--iodepth=4"])?
            .report()
            .map(drop)
    }

    /// Runs a job on the first `bytes`.
    pub(crate) fn run(&self, job: &Job, bytes: u64, flags: &[&str]) -> Result<Transferred> {
        self.start(job, bytes, flags)?.finish(job)
    }

    pub(crate) fn start(&self, job: &Job, bytes: u64, flags: &[&str]) -> Result<Running> {
        let own = [
            &*format!("--rw={}", job.rw),
            "--rwmixread=70",
            &*format!("--bs={}k", job.block_kib),
            &*format!("--iodepth={}", job.depth),
            &*format!("--runtime={}", job.seconds),
        ];
        // The flags before the first name apply to all clients.
        let (shared, others) = flags.split_at(flags.iter().take_while(|it| !is_name(it)).count());
        let name = format!("--name={}", job.name);
        self.fio(bytes, &[&own[..], shared, &[&name], others].concat())
    }

    fn fio(&self, bytes: u64, args: &[&str]) -> Result<Running> {
        let mut fio = self.command();
        // A signal must reach all clients, so they share one process.
        fio.arg("--thread");
        match self {
            Self::Nbd(uri) => fio.args(["--ioengine=nbd", &format!("--uri={uri}")]),
            Self::Volumes(_) => fio.args(["--ioengine=nbd", "--group_reporting"]),
            Self::NbdTls { uri, home } => {
                fio.env("HOME", home.path()).args(["--ioengine=nbd", &format!("--uri={uri}")])
            }
            Self::Rbd(configuration) => fio
                .env("CEPH_CONF", configuration)
                .args(["--ioengine=rbd", "--clientname=admin"])
                .args([format!("--pool={EXPORT}"), format!("--rbdname={EXPORT}")]),
            Self::Files { directory, writers } => fio
                .current_dir(directory)
                // Buffers in huge pages, as Cinderblock has them, can double a virtual disk's rate.
                .env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
                .arg("--iomem_align=2m")
                .args(["--ioengine=libaio", "--direct=1", "--sync=dsync", "--group_reporting"])
                .args(["--filename_format=file-$jobnum", &format!("--numjobs={writers}")]),
        };
        fio.args(["--output-format=json", "--randrepeat=0", &format!("--size={bytes}")]);
        // Without this flag, fio drops the cache of an RBD image or a file before each job.
        fio.args(["--invalidate=0", "--lat_percentiles=1", "--percentile_list=50:99:99.9"]);
        if let Self::Volumes(uris) = self {
            fio.args(args.iter().filter(|flag| !is_name(flag)));
            fio.args(uris.iter().flat_map(|uri| [format!("--name={uri}"), format!("--uri={uri}")]));
        } else {
            fio.args(args);
        }
        Running::start(&mut fio, format!("{self:?}"))
    }
}

fn is_name(flag: &str) -> bool {
    flag.starts_with("--name=")
}

/// Adds the reads and writes of all clients in fio's report. The latencies are those of the last
/// client, in its section `side`.
fn transferred(report: &Value, side: &str) -> Option<Transferred> {
    let clients = report["jobs"].as_array()?;
    let sum = |key: &str| -> Option<f64> {
        let sections = clients.iter().flat_map(|client| [&client["read"], &client["write"]]);
        sections.map(|section| section[key].as_f64()).sum()
    };
    let percentiles = &clients.last()?[side]["lat_ns"]["percentile"];
    let percentile_ms = |key| Some(percentiles[key].as_f64()? / 1e6);
    Some(Transferred {
        bytes: sum("io_bytes").filter(|bytes| *bytes > 0.0)?,
        bytes_per_second: sum("bw_bytes")?,
        p50_ms: percentile_ms("50.000000")?,
        p99_ms: percentile_ms("99.000000")?,
        p999_ms: percentile_ms("99.900000")?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mix_counts_all_requests_and_has_the_latency_of_its_log() {
        let section = |bytes: u32, ns: u32| {
            let percentile = json!({ "50.000000": ns, "99.000000": ns, "99.900000": ns });
            let latency = json!({ "percentile": percentile });
            json!({ "io_bytes": bytes, "bw_bytes": bytes / 2, "lat_ns": latency })
        };
        let data = json!({ "read": section(700, 1), "write": section(300, 2) });
        let log = json!({ "read": section(0, 0), "write": section(100, 3_000_000) });
        let mix = transferred(&json!({ "jobs": [data, log] }), "write").unwrap();
        assert_eq!((mix.bytes, mix.bytes_per_second, mix.p50_ms), (1100.0, 550.0, 3.0));
    }
}
