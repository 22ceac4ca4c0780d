//! Starts the services of a machine, and prints the summary once they serve.

use std::time::Duration;

use anyhow::Context as _;
use nbd_ca::Authority;
use nbd_net::Connector;
use nbd_replica::MissingDisk;
use tokio::time::{Instant, sleep, timeout};

use super::installation::Installation;
use super::layout::Layout;
use super::machine::{Machine, MachineFlags};
use super::progress::{Progress, Stage};
use super::{address, change, settings, summary, systemd};
use crate::commands::up::machine::MachineService;
use crate::commands::up::{self, is_ready, print_err, print_out};
use crate::failure::{Failure, UNAVAILABLE};

/// How long the command waits for the units. They keep trying after that.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A node may copy data for hours before it is ready. After this time, it only needs to run.
const CATCH_UP_GRACE: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a start must lead to a cluster that serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Majority {
    Expected,
    /// The operator may be about to bring the other machines back, one after the other.
    MayBeMissing,
}

/// Which flags change a machine that is set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Changes {
    All,
    AddressAndData,
}

/// Repeats `init` or `join` on a machine that is set up, without asking the cluster.
pub(super) fn repeat(
    layout: &Layout,
    flags: &MachineFlags,
    progress: &Progress,
    changes: Changes,
) -> Result<(), Failure> {
    let installation = Installation::plan(layout)?;
    let machine = flags.resolve(layout, Some(progress), &progress.other_nodes())?;
    let _lock = Progress::lock(layout, Some(progress))?;
    installation.complete()?;
    start_again(layout, &machine, &flags.peers, progress.clone(), changes)
}

/// Starts a machine that is set up, with the settings `machine` of this run.
pub(super) fn start_again(
    layout: &Layout,
    machine: &Machine,
    peers: &[String],
    mut progress: Progress,
    changes: Changes,
) -> Result<(), Failure> {
    let present = progress.machine.as_ref().filter(|_| changes == Changes::AddressAndData);
    let machine = &present.map_or_else(|| machine.clone(), |present| present.moved_like(machine));
    let is_changed = change::apply(layout, machine, peers, &mut progress)?;
    super::moved_data::check_not_left(machine)?;
    if machine.nat_address.is_none() && address::is_lost(&machine.host) {
        print_err(&format!(
            "warning: this machine lacks its address {}, and waits for it. If it has a new one, \
             run `nbdctl join --advertise ADDRESS`.",
            machine.host
        ));
    }
    // A control API that has lost its saved map does not start with an expired certificate.
    if let Err(error) = Authority::open(&layout.tls()).and_then(|ca| ca.renew_invalid()) {
        print_err(&format!("warning: cannot check the certificates of this machine: {error}"));
    }
    // The services of a removed machine never become ready.
    let may_be_alone = is_changed || super::standing::is_revoked(layout, &machine.name, &[]);
    let majority = if may_be_alone { Majority::MayBeMissing } else { Majority::Expected };
    start(layout, machine, &progress, majority)
}

/// With systemd, returns once the machine serves. Otherwise runs until a signal arrives.
pub(super) fn start(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
    majority: Majority,
) -> Result<(), Failure> {
    let [_, _, node_http] = machine.node_addresses();
    let service = |program: &'static str, files: &[&str], http: String| {
        settings::variables(layout, files).map(|variables| MachineService {
            program,
            variables,
            http,
        })
    };
    let services = [
        service("nbd-lb", &["lb"], machine.address(machine.http))?,
        service("nbd-control", &["control"], machine.address(machine.api))?,
        service("nbd-replica", &["replica", &machine.name], node_http)?,
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the runtime")?;
    let result = runtime.block_on(async {
        if layout.uses_systemd() {
            let serves = start_units(machine, &services, majority).await?;
            return finish(layout, machine, progress, serves).await;
        }
        machine.check_ports(None)?;
        let welcome = async {
            let serves = serving(&services, majority).await;
            finish(layout, machine, progress, serves).await?;
            print_out("Press Ctrl-C to stop this machine. The same command starts it again.\n");
            Ok(())
        };
        up::machine::run(&services, welcome).await
    });
    // A request for the summary must not delay Ctrl-C.
    runtime.shutdown_background();
    result
}

async fn start_units(
    machine: &Machine,
    services: &[MachineService; 3],
    majority: Majority,
) -> Result<bool, Failure> {
    let units = systemd::units(machine);
    let enabled = systemd::enable(&units);
    if let Some(missing) = MissingDisk::detect(&machine.data_dir, Some(&machine.node()?)) {
        return Err(Failure::new(UNAVAILABLE, missing.to_string()));
    }
    enabled?;
    timeout(START_TIMEOUT, serving(services, majority)).await.map_err(|_| {
        Failure::new(UNAVAILABLE, "the services are enabled, but do not serve yet")
            .hint(format!("see why with `journalctl -u {}`", units.join(" -u ")))
    })
}

/// Returns `false` if only the node runs, and the majority may be missing.
async fn serving([balancer, control, node]: &[MachineService; 3], majority: Majority) -> bool {
    let began = Instant::now();
    loop {
        let has_node = is_ready(&node.http).await
            || (began.elapsed() >= CATCH_UP_GRACE
                && Connector::default().connect(&node.http).await.is_ok());
        if has_node && is_ready(&balancer.http).await && is_ready(&control.http).await {
            return true;
        }
        if has_node && majority == Majority::MayBeMissing && began.elapsed() >= CATCH_UP_GRACE {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn finish(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
    serves: bool,
) -> Result<(), Failure> {
    let (layout, machine, mut progress) = (layout.clone(), machine.clone(), progress.clone());
    let task = tokio::task::spawn_blocking(move || -> Result<(), Failure> {
        if !serves {
            print_out(&summary::without_majority(&layout, &machine, &progress));
            return Ok(());
        }
        print_out(&summary::of_machine(&layout, &machine, &progress)?);
        if progress.stage < Stage::Finished {
            progress.save(&layout, Stage::Finished)?;
        }
        Ok(())
    });
    task.await.context("print the summary")?
}
