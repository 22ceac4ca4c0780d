//! The whole test, from building the image to the last check.

use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, anyhow, bail, ensure};
use nbd_model::shard_of;
use nbd_testkit::{SpanCollector, seed, tools};

use crate::compose::TestArgs;
use crate::compose::clients::{self, IMAGE_BYTES, PATTERN_BYTES};
use crate::compose::cluster::{BALANCERS, CONTROL, Cluster, GROW, JOINER, REPLICAS, services};
use crate::compose::engine::{Engine, host_address};
use crate::compose::image;
use crate::compose::metrics::Scrapes;
use crate::compose::poll::wait_for;
use crate::compose::steps::Steps;
use crate::compose::sweeper::{Sweeper, image_of};
use crate::compose::tls;
use crate::compose::traces;
use crate::compose::trial::Trial;

/// Minimum number of faults that a run must inject.
const FAULTS_MIN: usize = 10;

/// Runs the test, or skips it.
///
/// # Errors
/// The first failed check. The containers' logs are printed first.
pub fn run(args: &TestArgs) -> anyhow::Result<()> {
    let engine = match Engine::find() {
        Ok(engine) => engine,
        Err(reason) => {
            tools::skip("compose.yaml", &reason);
            return Ok(());
        }
    };
    let host = match host_address() {
        Ok(host) if TcpListener::bind((host, 0)).is_ok() => host,
        _ => {
            tools::skip("compose.yaml", "needs a Docker engine whose bridge is on this machine");
            return Ok(());
        }
    };
    let seed = seed();
    let steps = Steps::new();
    steps.done(&engine.versions);
    let project = project_name();
    // Start the sweeper before creating any resource.
    let sweeper = Sweeper::start(&project)?;
    let collector = SpanCollector::start_at(host);
    let image = image_of(&project);
    let root = nbd_testkit::checkout().canonicalize().context("find the repository")?;
    let cluster = Cluster::new(engine, root, &project, &image, &collector.endpoint());
    let run_test = || test(args, &cluster, &collector, &steps, &image, seed);
    // The test kit's checks panic. Print the containers' logs in that case too.
    let tested = catch_unwind(AssertUnwindSafe(run_test))
        .unwrap_or_else(|_| Err(anyhow!("the test panicked")));
    if tested.is_err() {
        println!("{}", cluster.tails());
    }
    let swept = sweeper.sweep();
    tested?;
    swept?;
    steps.passed();
    Ok(())
}

fn test(
    args: &TestArgs,
    cluster: &Cluster,
    collector: &SpanCollector,
    steps: &Steps,
    image: &str,
    seed: u64,
) -> anyhow::Result<()> {
    build_image(args, steps, image)?;
    if !args.only_tls {
        test_plain(cluster, collector, steps, seed)?;
    }
    tls::test(&cluster.with_tls(), steps)
}

fn test_plain(
    cluster: &Cluster,
    collector: &SpanCollector,
    steps: &Steps,
    seed: u64,
) -> anyhow::Result<()> {
    let begin = Instant::now();
    cluster.up()?;
    let healthy = begin.elapsed().as_secs_f64();
    steps.done(&format!("from the built image to all healthy: {healthy:.1} s"));
    cluster.wait_serving()?;
    check_probes(cluster)?;
    steps.done("/health, /livez and /readyz of all services: 200");

    let traced = volume_on(traces::SHARD, "traced");
    let spans = traces::check_write(cluster, collector, &traced, 700 << 20)?;
    steps.done(&format!("one write: {spans} spans, load balancer, leader and two followers"));
    let spans = traces::check_control(cluster, collector)?;
    steps.done(&format!("one request to the control API: {spans} spans"));

    let copied = clients::run_all(cluster)?;
    match &copied {
        Some(_) => steps.done("nbdinfo, qemu-io, nbdcopy: served at the published port"),
        None => steps.skipped("third-party clients", "needs nbdinfo, nbdcopy and qemu-io"),
    }
    let scrapes = Scrapes::take(cluster)?;
    let checked = scrapes.check()?;
    let written = scrapes.sum(&BALANCERS, "nbd_request_bytes_total", "op=\"write\"");
    #[expect(clippy::cast_precision_loss, reason = "a few mebibytes")]
    let wanted = if copied.is_some() { (IMAGE_BYTES + PATTERN_BYTES) as f64 } else { 4096.0 };
    if written < wanted {
        bail!("the load balancers counted {written} written bytes, expected at least {wanted}");
    }
    steps.done(&format!("/metrics: {checked}"));

    let volumes = [volume_on(0, "load"), volume_on(1, "load")];
    let mut trial = Trial::start(cluster, steps, [&volumes[0], &volumes[1]], seed)?;
    steps.done("two loads attached: at the published address, and at each load balancer");
    trial.run()?;
    let mut verified = trial.finish()?;
    if verified.faults < FAULTS_MIN {
        bail!("{} faults are too few", verified.faults);
    }
    let equal = cluster.wait_equal()?;
    cluster.wait_healthy()?;
    check_probes(cluster)?;
    steps.done(&format!("all replicas equal after {:.1} s; all healthy", equal.as_secs_f64()));
    Scrapes::take(cluster)?.check().context("after the faults")?;
    traces::check_write(cluster, collector, &traced, 800 << 20).context("after the faults")?;
    steps.done("/metrics and the trace of a write: as before the faults");
    check_no_panics(cluster)?;

    cluster.stop()?;
    steps.done("stopped: every process with exit code 0");
    cluster.down(false)?;
    cluster.up()?;
    verified.verify(cluster)?;
    if let Some(copied) = copied {
        copied.check(cluster)?;
    }
    steps.done("containers recreated on the same volumes: all data intact");
    grow(cluster)?;
    steps.done("one command added a node: it is healthy, and votes in a shard");
    cluster.down(true)?;
    if !cluster.containers()?.is_empty() {
        bail!("containers are left: {:?}", cluster.containers()?);
    }
    steps.done("taken down");
    Ok(())
}

/// Adds the node of the profile. The others are in balance, so it gets its replica by hand.
fn grow(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.compose(&[GROW, "up", "--detach", "--no-build", JOINER])?;
    wait_for("the new node", || {
        let node = cluster.get(CONTROL, &format!("/api/v1/nodes/{JOINER}"))?.json();
        ensure!(node["state"] == "up" && node["zone"] == JOINER, "{node}");
        let health = cluster.container(JOINER)?.health;
        ensure!(health == "healthy", "its container is {health}");
        Ok(())
    })?;
    cluster.compose(&["exec", "-T", CONTROL, "nbdctl", "shard", "add", "1", JOINER, "--wait"])?;
    check_no_panics(cluster)
}

fn build_image(args: &TestArgs, steps: &Steps, tag: &str) -> anyhow::Result<()> {
    let begin = Instant::now();
    let image = image::build(nbd_testkit::checkout(), &args.program, tag)?;
    #[expect(clippy::cast_precision_loss, reason = "only displayed")]
    let megabytes = image.bytes as f64 / 1e6;
    let kind = if image.is_static { "static" } else { "with its libraries" };
    steps.done(&format!(
        "image: {megabytes:.1} MB, {kind}; built in {:.1} s",
        begin.elapsed().as_secs_f64()
    ));
    if args.shipped && !image.is_static {
        bail!("{} must be statically linked for --shipped", args.program.display());
    }
    Ok(())
}

/// Checks that all three probes succeed on every service.
fn check_probes(cluster: &Cluster) -> anyhow::Result<()> {
    for service in services() {
        for path in ["/health", "/livez", "/readyz"] {
            let answer = cluster.get(service, path).with_context(|| service.to_owned())?;
            if answer.status != 200 {
                bail!("{service}{path}: {answer:?}");
            }
        }
    }
    Ok(())
}

/// Checks that no container's log contains a panic.
fn check_no_panics(cluster: &Cluster) -> anyhow::Result<()> {
    for container in cluster.containers()? {
        let log = container.log(&[])?;
        if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
            bail!("{}: {line}", container.service);
        }
    }
    Ok(())
}

/// Returns a volume name that starts with `name` and hashes to `shard`.
fn volume_on(shard: usize, name: &str) -> String {
    let count = u32::try_from(REPLICAS.len()).ok().and_then(std::num::NonZeroU32::new);
    let count = count.unwrap_or(std::num::NonZeroU32::MIN);
    let is_on_shard =
        |name: &String| usize::try_from(shard_of(name.as_bytes(), count).0) == Ok(shard);
    let mut names = (0..).map(|number: u32| format!("{name}-{number}"));
    names.find(is_on_shard).unwrap_or_default()
}

/// A project name that does not collide with other runs or with the user's clusters.
fn project_name() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("cinderblock-test-{}-{}", std::process::id(), since.subsec_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_on_their_shards() {
        let names = [volume_on(0, "a"), volume_on(1, "a")];
        assert!(names.iter().all(|name| name.starts_with("a-")));
        assert_ne!(names[0], names[1]);
    }
}
