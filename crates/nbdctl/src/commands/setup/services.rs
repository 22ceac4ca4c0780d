//! Starts the services of a machine, and prints the summary once they serve.

use std::os::unix::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use nbd_ca::Authority;
use nbd_model::cluster_map::DISKS_MAX;
use nbd_net::Connector;
use nbd_replica::MissingDisk;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::hung_disk::unless_hung;
use super::installation::Installation;
use super::layout::Layout;
use super::machine::{Machine, MachineFlags};
use super::node::Node;
use super::progress::{Progress, Stage};
use super::{address, change, disks, settings, summary, systemd};
use crate::commands::program::Service;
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
    let (machine, new_dirs) = flags.resolve(layout, Some(progress), &progress.other_nodes())?;
    let _lock = Progress::lock(layout, Some(progress))?;
    installation.complete()?;
    start_again(layout, &machine, &new_dirs, &flags.peers, progress.clone(), changes)
}

/// Starts a machine that is set up, with the settings `machine` of this run.
pub(super) fn start_again(
    layout: &Layout,
    machine: &Machine,
    new_dirs: &[PathBuf],
    peers: &[String],
    mut progress: Progress,
    changes: Changes,
) -> Result<(), Failure> {
    let present = progress.machine.as_ref().filter(|_| changes == Changes::AddressAndData);
    let machine = &present.map_or_else(|| machine.clone(), |present| present.moved_like(machine));
    disks::plan(layout, machine, progress.cluster_id.as_deref(), new_dirs)?;
    let is_changed = change::apply(layout, machine, peers, &mut progress)?;
    machine.nodes().iter().try_for_each(super::moved_data::check_not_left)?;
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
    let may_be_alone = is_changed || super::standing::is_revoked(layout, machine, &[]);
    let majority = if may_be_alone { Majority::MayBeMissing } else { Majority::Expected };
    start(layout, progress, new_dirs, majority)
}

/// With systemd, returns once the machine serves. Otherwise runs until a signal arrives.
///
/// The disks in `new_dirs` come last, because they need a cluster that serves.
pub(super) fn start(
    layout: &Layout,
    mut progress: Progress,
    new_dirs: &[PathBuf],
    majority: Majority,
) -> Result<(), Failure> {
    disks::forget_removed(layout, &mut progress)?;
    let machine = progress.machine.clone().context("this is no machine")?;
    let mut services = vec![
        service(layout, "nbd-lb", &["lb"], machine.address(machine.http))?,
        service(layout, "nbd-control", &["control"], machine.address(machine.api))?,
    ];
    for node in machine.nodes() {
        services.push(node_service(layout, &node)?);
    }
    let (added, further) = mpsc::channel(DISKS_MAX.into());
    let ending = Ending { layout: layout.clone(), progress, new_dirs: new_dirs.to_vec(), added };
    block_on(async {
        if layout.uses_systemd() {
            if ending.progress.stage < Stage::Finished {
                systemd::enable_socket();
            }
            return ending.run(start_units(&machine, &services, majority).await?).await;
        }
        machine.check_ports(None)?;
        let welcome = async {
            ending.run(serving(&services, majority).await).await?;
            print_out("Press Ctrl-C to stop this machine. The same command starts it again.\n");
            Ok(())
        };
        let all = Vec::from_iter(services.iter().cloned().chain(forwarder(layout)?));
        up::machine::run(&all, further, welcome).await
    })
}

/// Waits until the node of a new disk runs.
pub(super) fn wait_for_node(node: &Node) -> Result<(), Failure> {
    let units = [systemd::node_unit(node)];
    block_on(async { timeout(START_TIMEOUT, listening(node)).await.map_err(|_| idle(&units)) })
}

fn block_on(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the runtime")?;
    let result = runtime.block_on(work);
    // A request for the summary must not delay Ctrl-C.
    runtime.shutdown_background();
    result
}

fn service(
    layout: &Layout,
    program: &'static str,
    files: &[&str],
    http: String,
) -> anyhow::Result<MachineService> {
    let variables = settings::variables(layout, files)?;
    Ok(MachineService { name: program.to_owned(), program, variables, http: Some(http) })
}

/// `None` if the path of the socket is too long for one.
fn forwarder(layout: &Layout) -> anyhow::Result<Option<MachineService>> {
    let (socket, program) = (layout.socket(), Service::Socket.name());
    let own = [("NBD_SOCKET_PATH", &socket), ("NBD_SOCKET_TLS", &layout.tls().join(nbd_ca::ROOT))];
    let own = own.map(|(name, path)| (name.to_owned(), path.display().to_string()));
    let variables = [own.to_vec(), settings::variables(layout, &["socket"])?].concat();
    let service = MachineService { name: program.to_owned(), program, variables, http: None };
    Ok(SocketAddr::from_pathname(&socket).is_ok().then_some(service))
}

fn node_service(layout: &Layout, node: &Node) -> anyhow::Result<MachineService> {
    let [_, _, http] = node.addresses();
    let service = service(layout, "nbd-replica", &["replica", &node.name], http)?;
    let name = if node.number == 1 { service.name } else { systemd::node_unit(node) };
    Ok(MachineService { name, ..service })
}

async fn start_units(
    machine: &Machine,
    services: &[MachineService],
    majority: Majority,
) -> Result<bool, Failure> {
    let (units, nodes) = (systemd::units(machine), machine.nodes());
    let enabled = systemd::enable_machine(machine);
    let detect =
        |node: &Node| MissingDisk::detect(unless_hung(&node.data_dir)?, node.id().ok().as_ref());
    let missing = Vec::from_iter(nodes.iter().filter_map(detect));
    if let Some(first) = missing.first().filter(|_| missing.len() == nodes.len()) {
        return Err(Failure::new(UNAVAILABLE, first.to_string()));
    }
    for disk in missing {
        print_err(&format!("warning: {disk}"));
    }
    enabled?;
    timeout(START_TIMEOUT, serving(services, majority)).await.map_err(|_| idle(&units))
}

fn idle(units: &[String]) -> Failure {
    Failure::new(UNAVAILABLE, "the services are enabled, but do not serve yet")
        .hint(format!("see why with `journalctl -u {}`", units.join(" -u ")))
}

/// Returns `false` if only nodes run, and the majority may be missing. The nodes come last in
/// `services`. A failed disk delays the result, but does not prevent it.
async fn serving(services: &[MachineService], majority: Majority) -> bool {
    let (began, (front, nodes)) = (Instant::now(), services.split_at(2));
    loop {
        let is_late = began.elapsed() >= CATCH_UP_GRACE;
        let mut has_nodes = are_ready(nodes).await;
        for http in nodes.iter().filter(|_| is_late).flat_map(|node| &node.http) {
            has_nodes |= Connector::default().connect(http).await.is_ok();
        }
        if has_nodes && are_ready(front).await {
            return true;
        }
        if has_nodes && majority == Majority::MayBeMissing && is_late {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn are_ready(services: &[MachineService]) -> bool {
    for http in services.iter().flat_map(|service| &service.http) {
        if !is_ready(http).await {
            return false;
        }
    }
    true
}

async fn listening(node: &Node) {
    let [_, _, http] = node.addresses();
    while Connector::default().connect(&http).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

/// What follows the start of the services: new disks, and the summary.
struct Ending {
    layout: Layout,
    progress: Progress,
    new_dirs: Vec<PathBuf>,
    /// Starts a node in the foreground.
    added: mpsc::Sender<MachineService>,
}

impl Ending {
    async fn run(mut self, serves: bool) -> Result<(), Failure> {
        tokio::task::spawn_blocking(move || self.finish(serves)).await.context("end the setup")?
    }

    fn finish(&mut self, serves: bool) -> Result<(), Failure> {
        let added = self.add_disks();
        let Self { layout, progress, .. } = self;
        let machine = &progress.machine.clone().context("this is no machine")?;
        if serves {
            print_out(&summary::of_machine(layout, machine, progress)?);
        } else {
            print_out(&summary::without_majority(layout, machine, progress));
        }
        if serves && progress.stage < Stage::Finished {
            progress.save(layout, Stage::Finished)?;
        }
        match added.map_err(|it| it.note("the machine runs without that disk")) {
            // A failure would stop the other disks too.
            Err(failure) if !layout.uses_systemd() => {
                failure.lines().for_each(|line| print_err(&line));
                Ok(())
            }
            added => added,
        }
    }

    fn add_disks(&mut self) -> Result<(), Failure> {
        let Self { layout, progress, new_dirs, added } = self;
        let Some(machine) = progress.machine.as_ref().filter(|_| !new_dirs.is_empty()) else {
            return Ok(());
        };
        let nodes = disks::plan(layout, machine, progress.cluster_id.as_deref(), new_dirs)?;
        disks::check_level(layout)?;
        for node in &nodes {
            disks::add(layout, progress, node)?;
            if !layout.uses_systemd() {
                added.blocking_send(node_service(layout, node)?).context("start the node")?;
            }
        }
        nodes.iter().try_for_each(wait_for_node)
    }
}
