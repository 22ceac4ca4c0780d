//! What `init` and `join` print at their end.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_api::enrolment::{CreateInvitation, InvitationKind};
use nbd_api::{HealthStatus, MemberRole};
use nbd_log::io::FileDisk;
use nbd_model::ClusterMap;

use super::first_start::REPLICAS;
use super::hung_disk::unless_hung;
use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::{Progress, Stage};
use super::{disk_warnings, standing};
use crate::api::{ApiFlags, Client, Settings, requests};
use crate::data_dir::stored_map;
use crate::failure::Failure;
use crate::{human, shell};

/// A new control API first puts the record of the CA into the map.
const INVITATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Enough to copy an empty shard twice. With more data, the summary reports the state before that.
const COPIES_TIMEOUT: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const NEW_CA: &str = "\
The cluster has a new CA. For each other machine, run `nbdctl invite machine NAME --replace` here.
Then invite the clients again, and add the repositories and receivers again.
";

pub(super) fn of_machine(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
) -> Result<String, Failure> {
    let client = Client::new(Settings::load(&ApiFlags::only_file(layout.nbdctl_file()))?);
    disk_warnings::print(layout, machine);
    let (Machine { name, host, .. }, nodes) = (machine, machine.nodes());
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let on_root =
        |node: &Node| unless_hung(&node.data_dir).and_then(device) == device(Path::new("/"));
    let dirs = Vec::from_iter(nodes.iter().map(|node| node.data_dir.display().to_string()));
    let place = format!(
        "Cluster {} runs on {name} ({host}), with TLS. Its data is in {}{}.{}",
        progress.cluster,
        dirs.join(", "),
        if nodes.iter().all(on_root) { ", on the root file system" } else { "" },
        nodes.iter().find_map(|node| data_limit(&node.data_dir)).unwrap_or_default()
    );
    let (api, nbdctl) = (machine.address(machine.api), nbdctl(layout));
    let console =
        format!("Console: https://{api}/console (log in with `{nbdctl} token create admin me`)");
    let is_new = progress.stage < Stage::Finished;
    if is_new && progress.is_founder() {
        wait_for_registration(&machine.main_node().data_dir);
        let token = invite_machines(&client)?;
        return Ok(format!(
            "{place}\nIt keeps ONE copy until three machines have joined. Within 1 hour, run this \
             on each:\n  nbdctl join {token}\n{console}\nNext: set up backups (`nbdctl job \
             --help`) and notifications (`nbdctl notify --help`).\n"
        ));
    }
    // Machines that join at the same time have not seen each other before.
    let machines = || {
        let nodes = client.ask(&requests::nodes()).ok()?.items.into_iter();
        Some(BTreeSet::from_iter(nodes.map(|node| node.machine.unwrap_or(node.node))).len())
    };
    if is_new && machines() >= Some(usize::from(REPLICAS)) {
        wait_for_copies(&client);
    }
    let health = client.ask(&requests::health()).ok();
    let is_served = health.as_ref().is_some_and(|health| health.status != HealthStatus::Down);
    let is_removed = health.as_ref().is_some_and(|health| health.removal().is_some());
    if is_removed || (!is_served && standing::is_revoked(layout, machine, &[])) {
        return Ok(after_removal(machine, progress));
    }
    let survives = match health.and_then(|health| health.survives) {
        Some(text) => human::one_line(&text),
        None => format!("To see what the cluster survives, run `{nbdctl} health`."),
    };
    let new_ca = if is_new && progress.has_new_ca { NEW_CA } else { "" };
    Ok(format!("{place}\n{console}\n{survives}\n{new_ca}"))
}

pub(super) fn without_majority(layout: &Layout, machine: &Machine, progress: &Progress) -> String {
    if standing::is_revoked(layout, machine, &[]) {
        return after_removal(machine, progress);
    }
    let (Machine { name, host, .. }, nbdctl) = (machine, nbdctl(layout));
    let grpc = machine.main_node().grpc();
    format!(
        "{name} ({host}) runs, and waits for the other machines of cluster {}.\n\
         On each one with a new address, run: nbdctl join --advertise ADDRESS --peer {grpc}\n\
         For each one with a new system disk, run here: {nbdctl} invite machine NAME --replace\n\
         Then check `{nbdctl} health`.\n{}",
        progress.cluster,
        if progress.has_new_ca && progress.stage < Stage::Finished { NEW_CA } else { "" }
    )
}

fn after_removal(machine: &Machine, progress: &Progress) -> String {
    format!(
        "This machine was removed from cluster {}.\nNext: nbdctl leave\nTo bring it back, join \
         with the token of `nbdctl invite machine {} --replace`.\nIf `nbdctl node list` lacks \
         it, first run `nbdctl leave --delete-data --force`.\n",
        progress.cluster, machine.name
    )
}

/// A further line, if the node cannot use its whole disk.
fn data_limit(data_dir: &Path) -> Option<String> {
    // Opening would create a missing directory.
    let disk = unless_hung(data_dir)?.is_dir().then(|| FileDisk::open(data_dir))?;
    let limit = human::amount(disk.ok()?.data_limit().ok()??);
    Some(format!(
        "\nA file there holds only {limit}. The rest of the disk needs XFS, and no `ulimit -f`."
    ))
}

pub(super) fn of_disk(layout: &Layout, node: &Node) -> String {
    let state = if layout.uses_systemd() { "runs" } else { "starts with this machine" };
    let limit = data_limit(&node.data_dir).unwrap_or_default();
    format!("{} {state}. Its data is in {}.{limit}\n", node.name, node.data_dir.display())
}

pub(super) fn of_client(layout: &Layout, kind: InvitationKind, progress: &Progress) -> String {
    let Progress { cluster, name, .. } = progress;
    let next = if kind == InvitationKind::Admin { "volume list" } else { "mount VOLUME DIR" };
    format!(
        "Joined cluster {cluster} as {name}, with TLS. The settings are in {}.\nNext: {} {next}\n",
        layout.nbdctl_file().display(),
        nbdctl(layout)
    )
}

/// The start of a command that uses the new settings.
fn nbdctl(layout: &Layout) -> String {
    let file = layout.nbdctl_file();
    if Settings::load(&ApiFlags::default()).is_ok_and(|settings| settings.config == file) {
        return "nbdctl".to_owned();
    }
    format!("nbdctl --config {}", shell::word(&file.display().to_string()))
}

fn invite_machines(client: &Client) -> Result<String, Failure> {
    let request = requests::create_invitation(&CreateInvitation {
        kind: InvitationKind::Machine,
        name: None,
        project: None,
        seconds: None,
        uses: None,
        replace: false,
    });
    let began = Instant::now();
    loop {
        match client.ask(&request) {
            Ok(invitation) => return Ok(invitation.token.0),
            Err(_) if began.elapsed() < INVITATION_TIMEOUT => thread::sleep(POLL_INTERVAL),
            Err(failure) => return Err(failure.hint("repeat this command to get the invitation")),
        }
    }
}

/// Until the service has registered, the cluster takes its node for one with a `cluster.toml`.
fn wait_for_registration(data_dir: &Path) {
    let has_joined = |map: ClusterMap| map.nodes.values().all(|node| node.flags.has_joined);
    let began = Instant::now();
    while began.elapsed() < INVITATION_TIMEOUT && !stored_map(data_dir).is_some_and(has_joined) {
        thread::sleep(POLL_INTERVAL);
    }
}

fn wait_for_copies(client: &Client) {
    let lacks_copies = |shard: nbd_api::Shard| {
        let voters = shard.members.iter().filter(|member| member.role != MemberRole::Learner);
        voters.count() < usize::from(REPLICAS)
    };
    let began = Instant::now();
    while began.elapsed() < COPIES_TIMEOUT
        && client.ask(&requests::shard(0)).is_ok_and(lacks_copies)
    {
        thread::sleep(POLL_INTERVAL);
    }
}
