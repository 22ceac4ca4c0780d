//! Measures backups and standby copies with `nbdctl`, and compares each figure with its bound.

mod job;
mod undo;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use jiff::Timestamp;
use nbd_service::ByteSize;
use nbd_system::garage::{Garage, WRITER};
use nbd_testkit::tools::conda_tool;
use nbd_testkit::{Cluster, Snapshots, noise, without_settings};
use serde_json::Value;
use tempfile::TempDir;

use crate::Paths;
use crate::bounds::Bound::{AtLeast, AtMost};
use crate::bounds::{Report, print_ratios, print_values};
use crate::snapshots::{float, interleaved, timed};

const MIB: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data of the parts `incremental` and `undo`. `full`, `memory` and `job-memory` use 1/8 of
    /// it, and `history` 1/64.
    #[arg(long, default_value = "8GiB", value_name = "SIZE")]
    data: ByteSize,
    /// The program of the S3 server Garage. Default: the one that `cargo xtask ci` installs.
    #[arg(long, value_name = "FILE")]
    garage: Option<PathBuf>,
    /// Runs only these parts, with commas between them.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "incremental,full,memory,history,standby,undo,job,job-memory")]
    only: Vec<Part>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// The bytes and requests of a small backup to S3, and the time to find the changes.
    Incremental,
    /// The rates of a full backup and a restore.
    Full,
    /// The memory for a volume of 64 TiB.
    Memory,
    /// The space that the newest of 100 backups needs.
    History,
    /// The age of a standby under writes.
    Standby,
    /// The bytes that a restore and a failback move after small writes.
    Undo,
    /// The time of a job for 1,000 unchanged volumes against 100, and its memory.
    Job,
    /// The memory of the control API while a job copies two full volumes.
    JobMemory,
}

/// Runs the measurements, and prints their table.
///
/// # Errors
/// A flag is out of range, or a measurement has failed. A missed bound is no error.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let data = args.data.bytes();
    ensure!(data > 0 && data.is_multiple_of(64 * MIB), "--data must be a multiple of 64MiB");
    let report = Report::begin();
    for part in &args.only {
        let started = Instant::now();
        report.attempt(&format!("{part:?}").to_lowercase(), || {
            let site = Site::start(paths)?;
            match part {
                Part::Incremental => incremental(site, args),
                Part::Full => full(&site, data / 8),
                Part::Memory => memory(&site, data / 8),
                Part::History => history(&site, data / 64),
                Part::Standby => standby(&site, &Site::start(paths)?),
                Part::Undo => undo::run(&site, &Site::start(paths)?, data),
                Part::Job => job::many_volumes([&site, &Site::start(paths)?]),
                Part::JobMemory => job::large_volumes(&site, data / 8),
            }
        });
        eprintln!("{part:?} took {} s", started.elapsed().as_secs());
    }
    report.finish()
}

fn incremental(mut site: Site, args: &Args) -> Result<()> {
    let program = args.garage.clone().or_else(|| conda_tool("garage"));
    let program = program.context("Garage is not installed; name its program with --garage")?;
    let garage = Garage::start(&program, site.directory.path())?;
    site.variables.extend(garage.variables(WRITER));
    let size = args.data.bytes();
    site.create_volume(size, size)?;
    site.nbdctl("repo init s3://backups")?;
    let back_up = || -> Result<(Run, f64)> {
        let before = garage.requests();
        Ok((site.nbdctl("backup s3://backups db")?, float((garage.requests() - before) as u64)))
    };
    let first = format!("the full backup took {:.0} s", back_up()?.0.seconds);
    let old = site.api.create("db", "old");
    site.scatter(size, 1000)?;
    let (run, requests) = back_up()?;
    let took = format!("{:.1} s; {first}", run.seconds);
    print_values("1,000 writes: MiB read", vec![run.mib("read_bytes")?], AtMost(70.0), &took);
    print_values("1,000 writes: MiB sent", vec![run.mib("sent_bytes")?], AtMost(70.0), "");
    print_values("1,000 writes: requests", vec![requests], AtMost(40.0), "");
    print_values("no change: requests", vec![back_up()?.1], AtMost(15.0), "");

    let changes = format!("/snapshots/{}/changes?since={old}", site.api.create("db", "new"));
    let mut client = site.cluster.front().connect("db@new")?;
    let [ranges, status] = interleaved(5, |subject| {
        let (started, mut at) = (Instant::now(), 0);
        while at < size {
            at = if subject == 0 {
                site.api.get(&format!("{changes}&from={at}"))["next"].as_u64().unwrap_or(size)
            } else {
                let extents = client.block_status(at, (size - at).min(2048 * MIB))?;
                at + extents.iter().map(|extent| extent.len).sum::<u64>()
            };
        }
        Ok(started.elapsed().as_secs_f64() * 1e3)
    })?;
    print_ratios("changed ranges against block status", &ranges, &status, "ms", AtMost(3.0));
    Ok(())
}

fn full(site: &Site, size: u64) -> Result<()> {
    site.create_volume(size, size)?;
    let rate = |words: &str| Ok(float(size / MIB) / site.nbdctl(words)?.seconds);
    let commands = ["backup repo db --full", "export db image --overwrite"];
    let [backup, export] = interleaved(3, |subject| rate(commands[subject]))?;
    print_ratios("full backup against export", &backup, &export, "MiB/s", AtLeast(0.5));
    let (commands, mut copies) = (["restore repo db --as", "import --create image"], 0);
    let [restore, import] = interleaved(3, |subject| {
        copies += 1;
        rate(&format!("{} copy-{copies}", commands[subject]))
    })?;
    print_ratios("restore against import", &restore, &import, "MiB/s", AtLeast(0.5));
    Ok(())
}

fn memory(site: &Site, data: u64) -> Result<()> {
    let (size, blocks) = (64 << 40, 8 * data / MIB);
    site.create_volume(size, data)?;
    site.scatter(size, blocks)?;
    for words in ["backup repo db", "restore repo db --as copy", "repo prune repo"] {
        let Run { peak_mib, seconds, .. } = site.nbdctl(words)?;
        let details = format!("{} MiB and {blocks} scattered blocks in {seconds:.1} s", data / MIB);
        print_values(
            &format!("64 TiB: MiB for `{words}`"),
            vec![peak_mib],
            AtMost(256.0),
            &details,
        );
    }
    Ok(())
}

fn history(site: &Site, size: u64) -> Result<()> {
    site.create_volume(size, size)?;
    for _ in 0..100 {
        site.scatter(size, size.div_ceil(20 * 64 * 1024))?;
        site.nbdctl("backup repo db")?;
    }
    let needed = site.nbdctl("repo list repo")?.mib("stored_bytes")?;
    site.nbdctl("backup repo db --full")?;
    let fresh = site.nbdctl("repo list repo")?.mib("stored_bytes")?;
    print_ratios("packs of backup 100 against a full one", &[needed], &[fresh], "MiB", AtMost(2.2));
    Ok(())
}

fn standby(site: &Site, other: &Site) -> Result<()> {
    let size = 256 * MIB;
    site.create_volume(size, size)?;
    site.introduce(other)?;
    let mut command = site.command(site.program.clone());
    command.args("mirror db --to b.toml --every 10s --json --quiet".split(' '));
    let mut mirror = command.stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(mirror.stdout.take().context("read the rounds")?).lines();
    let watcher = thread::spawn(|| -> Result<Vec<(Timestamp, Timestamp)>> {
        let rounds = lines.take(4).map(|line| {
            let round: Value = serde_json::from_str(&line?)?;
            Ok((round["time"].as_str().context("a round has no time")?.parse()?, Timestamp::now()))
        });
        rounds.collect()
    });
    let (started, mut mib, mut written) = (Instant::now(), 0, Ok(()));
    while written.is_ok() && !watcher.is_finished() {
        written = site.scatter(size, 5 * MIB / 4096);
        mib += 5;
        thread::sleep(Duration::from_secs(mib / 5).saturating_sub(started.elapsed()));
    }
    mirror.kill()?;
    mirror.wait()?;
    written?;
    let rounds = watcher.join().expect("the watcher does not panic")?;
    ensure!(rounds.len() == 4, "`nbdctl mirror` has ended");
    let ages = rounds.windows(2).map(|pair| pair[1].1.duration_since(pair[0].0).as_secs_f64());
    let load = format!("4 KiB writes at {:.1} MiB/s", float(mib) / started.elapsed().as_secs_f64());
    print_values("standby: greatest age in s", vec![ages.fold(0.0, f64::max)], AtMost(30.0), &load);
    Ok(())
}

/// A cluster, and a working directory for `nbdctl` with the repository `repo`.
struct Site {
    api: Snapshots,
    cluster: Cluster,
    directory: TempDir,
    program: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl Site {
    fn start(paths: &Paths) -> Result<Self> {
        let program = paths.nbdctl.as_ref().context("name the program with --nbdctl")?;
        let cluster = Cluster::builder().program(&paths.replica).under(&paths.dir).start();
        let (api, directory) = (Snapshots::of(&cluster), TempDir::new_in(&paths.dir)?);
        let [server, nbd] = addresses(&api, &cluster);
        let variables = vec![("NBDCTL_SERVER", server), ("NBDCTL_NBD", nbd)];
        let site = Self { api, cluster, directory, program: program.canonicalize()?, variables };
        site.nbdctl("repo init repo")?;
        Ok(site)
    }

    /// Writes the settings of `other` into the file `b.toml`.
    fn introduce(&self, other: &Self) -> Result<()> {
        let [server, nbd] = addresses(&other.api, &other.cluster);
        let settings = format!("server = '{server}'\nnbd = '{nbd}'");
        Ok(fs::write(self.directory.path().join("b.toml"), settings)?)
    }

    fn command(&self, program: PathBuf) -> Command {
        let mut command = without_settings(program);
        command.current_dir(&self.directory).envs(self.variables.clone());
        command.env("NBDCTL_KEY_FILE", "key").env("XDG_STATE_HOME", self.directory.path());
        command
    }

    fn nbdctl(&self, words: &str) -> Result<Run> {
        let mut command = self.command("time".into());
        command.arg("--format=%M").arg(&self.program).args(words.split(' ')).arg("--json");
        let (milliseconds, output) = timed(|| command.output());
        let output = output.context("run GNU time (package time)")?;
        let messages = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "nbdctl {words}: {messages}");
        let peak_kib: f64 = messages.lines().last().unwrap_or_default().parse()?;
        Ok(Run { output: output.stdout, seconds: milliseconds / 1e3, peak_mib: peak_kib / 1024.0 })
    }

    /// Creates the volume `db`, whose first `data` bytes are random.
    fn create_volume(&self, size: u64, data: u64) -> Result<()> {
        self.api.create_volume("db", size);
        self.write(1 << 20, (0..data / MIB).map(|block| block * MIB))
    }

    /// Writes `count` blocks of 4 KiB at random places.
    fn scatter(&self, size: u64, count: u64) -> Result<()> {
        self.write(4096, (0..count).map(|_| rand::random_range(0..size / 4096) * 4096))
    }

    /// Writes `len` random bytes at each offset. fio would take longer to start than to write them.
    fn write(&self, len: usize, offsets: impl Iterator<Item = u64>) -> Result<()> {
        self.write_to("db", len, offsets)
    }

    fn write_to(&self, volume: &str, len: usize, offsets: impl Iterator<Item = u64>) -> Result<()> {
        let mut client = self.cluster.front().connect(volume)?;
        for offset in offsets {
            let write = nbd_proto::Command::Write { offset, len: len as u64 };
            client.send(&write, &noise(rand::random(), len))?;
            ensure!(client.in_flight() < 32 || client.receive()?.1.is_ok(), "a write has failed");
        }
        ensure!(client.disconnect()?.iter().all(|reply| reply.1.is_ok()), "a write has failed");
        Ok(())
    }
}

/// The URL of the control API, and the address for NBD.
fn addresses(api: &Snapshots, cluster: &Cluster) -> [String; 2] {
    let ((host, http), (_, nbd)) = (api.control().http_address(), cluster.front().nbd_address());
    [format!("http://{host}:{http}"), format!("{host}:{nbd}")]
}

/// A finished command.
struct Run {
    output: Vec<u8>,
    seconds: f64,
    peak_mib: f64,
}

impl Run {
    /// A number of bytes in the last item of the output.
    fn mib(&self, field: &str) -> Result<f64> {
        let items: Vec<Value> = serde_json::from_slice(&self.output)?;
        let bytes = items.last().and_then(|item| item[field].as_f64());
        Ok(bytes.with_context(|| format!("nbdctl has printed no {field}"))? / float(MIB))
    }
}
