//! `nbdctl init`: creates a cluster, of which this is the first machine.

use std::path::PathBuf;

use nbd_ca::Authority;
use nbd_model::ClusterName;

use super::installation::Installation;
use super::layout::{self, Layout};
use super::machine::MachineFlags;
use super::progress::{Progress, Stage};
use super::services::Majority;
use super::{first_start, services, settings};
use crate::failure::Failure;

pub(crate) const HELP: &str = "\
The command prints the line with which further machines join. It can be repeated: on a machine that
is set up, it applies new flags, and starts the services. Without the package, it installs this
program and its units in /usr/local. `nbdctl leave` undoes the setup.

Examples:
  nbdctl init prod
  nbdctl init prod --advertise 10.0.0.1 --data-dir /srv/cinderblock
  nbdctl init trial --dir ./a --node a --advertise 127.0.0.1";

/// Flags of `nbdctl init`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The name of the new cluster.
    cluster: ClusterName,

    /// Keep all files in this directory, and run in the foreground. Needs neither root nor systemd.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(flatten)]
    machine: MachineFlags,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let cluster = args.cluster.as_str();
    nbd_ca::check_cluster(cluster).map_err(|error| Failure::usage(error.to_string()))?;
    let layout = Layout::of_machine(args.dir.as_deref())?;
    let earlier = Progress::load(&layout)?;
    if earlier.as_ref().is_some_and(|earlier| !may_continue(earlier, cluster)) {
        return Err(layout::other_cluster(&Progress::path(&layout)));
    }
    if let Some(earlier) = earlier.as_ref().filter(|earlier| earlier.stage >= Stage::Configured) {
        return services::repeat(&layout, &args.machine, earlier);
    }
    if !args.machine.peers.is_empty() {
        return Err(Failure::usage("a new cluster has no other machine; remove --peer"));
    }
    let installation = Installation::plan(&layout)?;
    let known = earlier.as_ref().and_then(|earlier| earlier.machine.as_ref());
    let machine = args.machine.resolve(&layout, known, &[])?;
    if let Some(known) = known {
        machine.check_certified_as(known)?;
    }
    machine.check_encryption(&layout)?;
    if known.is_none_or(|known| known.data_dir != machine.data_dir) {
        machine.check_data(None)?;
    }
    machine.check_ports(None)?;

    let _lock = Progress::lock(&layout, earlier.as_ref())?;
    installation.complete()?;
    let stage = earlier.map_or(Stage::Claimed, |earlier| earlier.stage);
    let mut progress = Progress {
        stage,
        cluster: cluster.to_owned(),
        cluster_id: None,
        invitation: None,
        name: machine.name.clone(),
        nodes: Vec::new(),
        machine: Some(machine.clone()),
        former: None,
        may_delete_data: false,
    };
    progress.save(&layout, stage)?;
    if stage < Stage::Certified {
        layout.create_tls(&layout.tls())?;
        Authority::found(&layout.tls(), cluster, &machine.application())?;
        settings::write_access(&layout, Some(&machine), None)?;
        progress.save(&layout, Stage::Certified)?;
    }
    progress.cluster_id = Some(first_start::form(&layout, &machine, &args.cluster)?.to_string());
    settings::write_services(&layout, &machine, &progress)?;
    progress.save(&layout, Stage::Configured)?;
    services::start(&layout, &machine, &progress, Majority::Expected)
}

/// An unfinished `join` must not turn into a second cluster of the same name.
fn may_continue(earlier: &Progress, cluster: &str) -> bool {
    let is_joining = earlier.invitation.is_some() && earlier.stage < Stage::Configured;
    earlier.cluster == cluster && earlier.machine.is_some() && !is_joining
}
