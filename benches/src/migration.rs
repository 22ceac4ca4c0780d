//! Checks the bounds of the queue of writers, with three replicas and a load balancer.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nbd_system::libvirt::{Host, NEEDS, guest};
use nbd_testkit::{DEADLINE, NbdClient, ServerProcess, poll, without_settings};

use crate::bounds::{Bound, Report, print_ratios};
use crate::server::cluster;
use crate::{Paths, median};

/// Pairs of samples in a round of writes, and in a round of migrations.
const WRITE_PAIRS: usize = 30;
const MIGRATION_PAIRS: usize = 4;

/// Short turns let both sides see the same speed of the machine.
const TURN: Duration = Duration::from_millis(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. In each, the subject and its reference take several turns.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let mut cluster = cluster(3, &paths.dir, &paths.replica);
    cluster.wait_for_map();
    let front = cluster.balancer();
    let report = Report::begin();
    report.attempt("first write", || first_write(args, &front));
    report.attempt("rate of the source", || source_rate(args, &front));
    report.attempt("pause of the guest", || pause(args, &front, paths));
    report.finish()
}

/// The median of each round, for the subject and the reference. `sample` gets true for the subject.
fn interleave(
    args: &Args,
    pairs: usize,
    mut sample: impl FnMut(bool) -> Result<f64>,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let round = |_| -> Result<(f64, f64)> {
        let mut samples = [Vec::new(), Vec::new()];
        for side in [0, 1, 1, 0].into_iter().cycle().take(2 * pairs) {
            samples[side].push(sample(side == 0)?);
        }
        Ok((median(&mut samples[0]), median(&mut samples[1])))
    };
    (0..args.rounds).map(round).collect()
}

fn new_writer(front: &ServerProcess, volume: &str, mode: &str) -> Result<NbdClient> {
    Ok(front.connect(&format!("{volume}@single:{:032x},{mode}", rand::random::<u128>()))?)
}

fn new_source(front: &ServerProcess, volume: &str) -> Result<NbdClient> {
    front.connect(volume)?.disconnect()?;
    poll(DEADLINE, TURN, || new_writer(front, volume, "migratable"))
}

fn first_write(args: &Args, front: &ServerProcess) -> Result<()> {
    let mut holder = new_source(front, "first")?;
    let (first, ordinary) = interleave(args, WRITE_PAIRS, |is_first| {
        let mut target = is_first.then(|| new_writer(front, "first", "incoming")).transpose()?;
        let writer = target.as_mut().unwrap_or(&mut holder);
        writer.read(0, 4096)?;
        let started = Instant::now();
        writer.write(0, &[1; 4096])?;
        let elapsed = started.elapsed();
        if let Some(target) = target {
            holder = target;
        }
        Ok(elapsed.as_secs_f64() * 1e3)
    })?;
    print_ratios("first write of the target", &first, &ordinary, "ms", Bound::AtMost(3.0));
    Ok(())
}

fn source_rate(args: &Args, front: &ServerProcess) -> Result<()> {
    let mut followed = new_source(front, "followed")?;
    let _target = new_writer(front, "followed", "incoming")?;
    let mut alone = front.connect(&format!("alone@single:{:032x}", 1))?;
    for (requests, writes) in [("writes", true), ("reads", false)] {
        let (rates, references) = interleave(args, WRITE_PAIRS, |is_followed| {
            let source = if is_followed { &mut followed } else { &mut alone };
            let (started, mut count) = (Instant::now(), 0_u32);
            while started.elapsed() < TURN {
                let offset = u64::from(count % 16) * 4096;
                if writes {
                    source.write(offset, &[1; 4096])?;
                } else {
                    source.read(offset, 4096)?;
                }
                count += 1;
            }
            Ok(f64::from(count) / started.elapsed().as_secs_f64())
        })?;
        let what = format!("{requests} of the source while a target waits");
        print_ratios(&what, &rates, &references, "per second", Bound::AtLeast(0.95));
    }
    Ok(())
}

fn pause(args: &Args, front: &ServerProcess, paths: &Paths) -> Result<()> {
    let nbdctl = || {
        without_settings(
            paths.nbdctl.clone().unwrap_or_else(|| paths.replica.with_file_name("nbdctl")),
        )
    };
    let [source, target] = Host::pair()?.context(NEEDS)?;
    let mut guests = 0;
    let (queued, plain) = interleave(args, MIGRATION_PAIRS, |is_queued| {
        guests += 1;
        let volume = format!("guest-{guests}");
        guest::install(front.connect(&volume)?)?;
        let words = ["qemu-disk", &volume, "--libvirt", "--migratable", "--nbd", &front.uri("")];
        let output = nbdctl().args(words).output().context("run nbdctl; set --nbdctl")?;
        ensure!(output.status.success(), "qemu-disk: {output:?}");
        let disk = String::from_utf8(output.stdout)?;
        let export = disk.split('\'').find(|it| it.contains('@')).context("no export name")?;
        source.boot(&disk.replace(export, if is_queued { export } else { &volume }))?;
        source.prepare(&mut nbdctl())?;
        let mut reader = front.connect(&format!("{volume}@ro"))?;
        next_write(&mut reader, &mut 0)?;
        let pause = longest_pause(&mut reader, || source.migrate(&target))?;
        target.virsh("destroy vm")?;
        Ok(pause.as_secs_f64() * 1e3)
    })?;
    print_ratios("pause of the guest", &queued, &plain, "ms", Bound::AtMost(1.2));
    Ok(())
}

/// The longest time between two writes. The downtime that libvirt reports omits the first write.
fn longest_pause(
    reader: &mut NbdClient,
    migrate: impl FnOnce() -> Result<()> + Send,
) -> Result<Duration> {
    thread::scope(|scope| {
        let migration = scope.spawn(migrate);
        let (mut longest, mut counter) = (Duration::ZERO, 0);
        while !migration.is_finished() {
            longest = longest.max(next_write(reader, &mut counter)?);
        }
        migration.join().expect("a migration does not panic").map(|()| longest)
    })
}

/// Waits until the guest's counter differs from `counter`, and returns how long that took.
fn next_write(reader: &mut NbdClient, counter: &mut u32) -> Result<Duration> {
    let (started, before) = (Instant::now(), *counter);
    while *counter == before {
        ensure!(started.elapsed() < DEADLINE, "the guest does not write");
        thread::sleep(POLL_INTERVAL);
        *counter = guest::counter(reader)?;
    }
    Ok(started.elapsed())
}
