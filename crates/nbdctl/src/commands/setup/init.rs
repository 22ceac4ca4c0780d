//! `nbdctl init`: creates a cluster, of which this is the first machine.

use std::path::PathBuf;

use nbd_ca::Authority;
use nbd_model::ClusterName;

use super::installation::Installation;
use super::layout::{self, Layout};
use super::lost_ca::DataDisk;
use super::machine::{Machine, MachineFlags};
use super::progress::{Progress, Stage};
use super::services::{Changes, Majority};
use super::{disks, first_start, moved_data, services, settings};
use crate::failure::{CONFLICT, Failure};

pub(crate) const HELP: &str = "\
The command prints the line with which further machines join. It can be repeated: on a machine that
is set up, it takes a new --advertise or --data-dir, and starts the services. Without the package,
it installs this program and its units in /usr/local. `nbdctl leave` undoes the setup.

Examples:
  nbdctl init prod
  nbdctl init prod --advertise 10.0.0.1 --data-dir /srv/nvme1 --data-dir /srv/nvme2
  nbdctl init trial --dir ./a --node a --advertise 127.0.0.1";

/// Flags of `nbdctl init`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The name of the new cluster.
    cluster: ClusterName,

    /// Keep all files in this directory, and run in the foreground. Needs neither root nor systemd.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Take the data disk of this cluster back, after all its machines have lost their system
    /// disks. The other machines and the clients must then join again.
    #[arg(long)]
    new_ca: bool,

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
        if args.new_ca && !earlier.has_new_ca {
            return Err(Failure::new(CONFLICT, "this machine is set up, and has a CA")
                .hint("`nbdctl ca rotate` changes the CA of a running cluster")
                .hint("`nbdctl leave --force` undoes an `init` that ran without the data disk"));
        }
        return services::repeat(&layout, &args.machine, earlier, Changes::AddressAndData);
    }
    let installation = Installation::plan(&layout)?;
    let known = earlier.as_ref().and_then(|earlier| earlier.machine.as_ref());
    let (machine, new_dirs) = args.machine.resolve(&layout, earlier.as_ref(), &[])?;
    if let Some(known) = known {
        machine.check_certified_as(known)?;
    }
    machine.check_encryption(&layout)?;
    let disk = check_data(args, &machine, earlier.as_ref())?;
    machine.check_ports(None)?;
    let id = disk.as_ref().and_then(DataDisk::cluster_id);
    disks::plan(&layout, &machine, id.as_deref(), &new_dirs)?;

    let _lock = Progress::lock(&layout, earlier.as_ref())?;
    installation.complete()?;
    let stage = earlier.map_or(Stage::Claimed, |earlier| earlier.stage);
    let mut progress = Progress {
        stage,
        cluster: cluster.to_owned(),
        cluster_id: id,
        invitation: None,
        name: machine.name.clone(),
        nodes: disk.as_ref().map(DataDisk::other_nodes).unwrap_or_default(),
        machine: Some(machine.clone()),
        first_data_dir: None,
        former_dirs: Vec::new(),
        former: None,
        has_new_ca: disk.is_some(),
        may_delete_data: false,
    };
    progress.add_nodes(&args.machine.peers);
    progress.save(&layout, stage)?;
    if stage < Stage::Certified {
        let (tls, application) = (layout.tls(), machine.application());
        layout.create_tls(&tls)?;
        match &disk {
            Some(disk) => Authority::found_again(&tls, &disk.record, &application)?,
            None => Authority::found(&tls, cluster, &application)?,
        };
        settings::write_access(&layout, Some(&machine), None)?;
        progress.save(&layout, Stage::Certified)?;
    }
    let majority = if progress.has_new_ca {
        first_start::register_all(&layout, &machine, &progress)?;
        Majority::MayBeMissing
    } else {
        let id = first_start::form(&layout, &machine, &args.cluster)?;
        progress.cluster_id = Some(id.to_string());
        Majority::Expected
    };
    settings::write_services(&layout, &machine, &progress)?;
    progress.save(&layout, Stage::Configured)?;
    services::start(&layout, progress, &new_dirs, majority)
}

/// Returns the data disk that the command takes back, or `None` for a new cluster.
fn check_data(
    args: &Args,
    machine: &Machine,
    earlier: Option<&Progress>,
) -> Result<Option<DataDisk>, Failure> {
    let cluster = args.cluster.as_str();
    let disk = DataDisk::read(machine, cluster);
    if !earlier.map_or(args.new_ca, |earlier| earlier.has_new_ca) {
        if args.new_ca {
            return Err(Failure::new(CONFLICT, "an earlier run has begun to create a new cluster")
                .hint("run `nbdctl leave`, and repeat this command"));
        }
        if !args.machine.peers.is_empty() {
            return Err(Failure::usage("a new cluster has no other machine; remove --peer"));
        }
        let known = earlier.and_then(|earlier| earlier.machine.as_ref());
        if known.is_none_or(|known| known.data_dir != machine.data_dir || !machine.disks.is_empty())
        {
            disk.map_or_else(|| machine.check_data(None), |it| Err(it.refusal(machine, cluster)))?;
        }
        return Ok(None);
    }
    let disk = disk.ok_or_else(|| {
        let path = machine.data_dir.display();
        Failure::new(CONFLICT, format!("{path} has no data of a machine of cluster {cluster}"))
            .hint("mount the data disk, and name its directory with --data-dir")
    })?;
    let id = earlier.map_or_else(|| disk.cluster_id(), |earlier| earlier.cluster_id.clone());
    machine.check_data(id.as_deref())?;
    machine.nodes().iter().try_for_each(moved_data::check_not_left)?;
    if earlier.is_none() {
        disk.check_ca_is_lost()?;
    }
    Ok(Some(disk))
}

/// An unfinished `join` must not turn into a second cluster of the same name.
fn may_continue(earlier: &Progress, cluster: &str) -> bool {
    let is_joining = earlier.invitation.is_some() && earlier.stage < Stage::Configured;
    earlier.cluster == cluster && earlier.machine.is_some() && !is_joining
}
