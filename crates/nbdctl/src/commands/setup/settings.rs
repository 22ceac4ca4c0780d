//! The settings of the services and of `nbdctl`, as an operator would write them.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nbd_api::enrolment::Enrolled;
use nbd_api_client::TLS_ENV;
use nbd_net::own_address::NAT_ADDRESS_ENV;

use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::Progress;
use super::{env_file, files, systemd};

const DATA_DIR: &str = "NBD_DATA_DIR";
const REQUIRE_ENCRYPTED_DISK: &str = "NBD_REQUIRE_ENCRYPTED_DISK";

/// Writes the variables of the services. `join.env` is last, because it lets the units start.
pub(super) fn write_services(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
) -> Result<()> {
    let tls = |holder: &str| ("NBD_TLS", text(&layout.tls().join(holder)));
    let nodes = machine.nodes();
    for node in &nodes {
        env_file::update(&layout.env_file(&node.name), &node_variables(layout, machine, node))?;
    }
    let mut balancer = vec![
        ("NBD_LB_NAME", machine.name.clone()),
        ("NBD_LB_NBD", machine.listen_address(machine.nbd)),
        ("NBD_LB_HTTP", machine.listen_address(machine.http)),
        tls(nbd_ca::BALANCER),
    ];
    let mut control = vec![
        ("NBD_CONTROL_HTTP", machine.listen_address(machine.api)),
        ("NBD_CONTROL_CA", text(&layout.tls())),
        tls(nbd_ca::CONTROL),
    ];
    if layout.uses_systemd() {
        systemd::configure_machine(layout, machine)?;
    } else {
        let state = |service: &str| {
            let path = layout.service_state(service);
            files::create_directory(&path, 0o700).map(|()| text(&path))
        };
        control.push(("NBD_CONTROL_STATE_DIR", state("control")?));
        balancer.push(("NBD_LB_STATE_DIR", state("lb")?));
        // Ctrl-C must not wait for clients to leave.
        balancer.push(("NBD_LB_DRAIN_DEADLINE", "0s".to_owned()));
    }
    let join = vec![
        ("NBD_JOIN", own_first(nodes.iter().map(Node::grpc), &progress.nodes).join(",")),
        ("NBD_CLUSTER", progress.cluster.clone()),
        ("NBD_CLUSTER_ID", progress.cluster_id.clone().context("the cluster has no ID")?),
        ("NBD_SETUP_MACHINE", machine.name.clone()),
        (NAT_ADDRESS_ENV, machine.nat_address.map(|it| it.to_string()).unwrap_or_default()),
        // The page /sessions is open, although all clients need a certificate.
        ("NBD_HIDE_VOLUME_NAMES", "true".to_owned()),
    ];
    let all = [("lb", balancer), ("control", control), ("join", join)];
    all.iter().try_for_each(|(name, variables)| env_file::update(&layout.env_file(name), variables))
}

fn node_variables(layout: &Layout, machine: &Machine, node: &Node) -> Vec<(&'static str, String)> {
    let [nbd_port, grpc_port, http_port] = node.ports.map(|port| port.to_string());
    let mut variables = vec![
        ("NBD_NODE", node.name.clone()),
        (DATA_DIR, text(&node.data_dir)),
        ("NBD_WAIT_FOR_DATA", "true".to_owned()),
        ("NBD_ADVERTISE", machine.host.clone()),
        ("NBD_NODE_NBD_PORT", nbd_port),
        ("NBD_NODE_GRPC_PORT", grpc_port),
        ("NBD_NODE_HTTP_PORT", http_port),
        ("NBD_TLS", text(&node.tls(layout))),
    ];
    let encrypted = machine.require_encrypted_disk;
    variables.extend(machine.zone.clone().map(|zone| ("NBD_ZONE", zone)));
    variables.extend(encrypted.map(|it| (REQUIRE_ENCRYPTED_DISK, it.to_string())));
    variables
}

/// Writes how `nbdctl` and the units of clients reach the cluster. `init` has no `enrolled`.
pub(super) fn write_access(
    layout: &Layout,
    machine: Option<&Machine>,
    enrolled: Option<&Enrolled>,
) -> Result<()> {
    let (api, nbd) = enrolled.map(|it| (it.api.as_slice(), it.nbd.as_slice())).unwrap_or_default();
    let nbd = own_first(machine.map(|it| it.address(it.nbd)), nbd);
    let api = own_first(machine.map(|it| it.address(it.api)), api);
    let servers: Vec<_> = api.iter().map(|address| format!("https://{address}")).collect();
    let tls = if machine.is_some() { layout.tls().join(nbd_ca::ROOT) } else { layout.client_tls() };
    // The plugin takes the current addresses from the TLS directory.
    let mut docker = vec![(TLS_ENV, text(&tls))];
    docker.extend(enrolled.and_then(|it| it.project.clone()).map(|it| ("NBD_DOCKER_PROJECT", it)));
    // A change of the machine keeps the operator's other keys.
    let present = files::read(&layout.nbdctl_file())?.filter(|_| enrolled.is_none());
    let mut table: toml::Table = present.and_then(|text| text.parse().ok()).unwrap_or_default();
    table.insert("server".to_owned(), servers.into());
    table.insert("nbd".to_owned(), nbd.into());
    table.insert("tls".to_owned(), text(&tls).into());
    let nat_address = machine.and_then(|it| it.nat_address).map(|it| it.to_string());
    table.remove("nat_address");
    table.extend(nat_address.clone().map(|it| ("nat_address".to_owned(), it.into())));
    let nat = Vec::from_iter(nat_address.map(|it| (NAT_ADDRESS_ENV, it)));
    docker.extend(nat.clone());
    if let Some(token) = enrolled.and_then(|it| it.token.as_ref()) {
        let path = layout.token_file();
        // The units for backups and mirrors read it through their group.
        let mode = if layout.uses_systemd() { 0o640 } else { 0o600 };
        files::write(&path, &format!("{}\n", token.0), mode)?;
        table.insert("token_file".to_owned(), text(&path).into());
        docker.push(("NBDCTL_TOKEN_FILE", text(&path)));
    }
    if layout.uses_systemd() {
        systemd::configure_clients(&docker, &nat)?;
    }
    files::write(&layout.nbdctl_file(), &toml::to_string(&table)?, 0o640)
}

/// Undoes [`write_services`] and [`write_access`], and deletes the state of the services. The
/// operator's other files stay, such as the keys of backups and of encrypted volumes.
pub(super) fn remove(layout: &Layout, machine: Option<&Machine>) -> Result<()> {
    if let Some(machine) = machine {
        for name in ["join", "lb", "control"] {
            files::remove(&layout.env_file(name))?;
        }
        machine.all_nodes().iter().try_for_each(|node| remove_node(layout, node))?;
        for service in ["lb", "control"] {
            files::remove_tree(&layout.service_state(service))?;
        }
    }
    if layout.uses_systemd() {
        systemd::remove_drop_ins(machine.is_some())?;
    } else if machine.is_some() {
        files::remove_if_empty(&layout.state.join("state"));
        files::remove(&layout.socket())?;
    }
    files::remove(&layout.token_file())?;
    files::remove(&layout.nbdctl_file())
}

pub(super) fn remove_node(layout: &Layout, node: &Node) -> Result<()> {
    if layout.uses_systemd() {
        systemd::remove_drop_in(&systemd::node_unit(node))?;
    }
    files::remove(&layout.env_file(&node.name))
}

/// The variables of `join.env` and of the files `names`. The last value of a variable counts.
pub(super) fn variables(layout: &Layout, names: &[&str]) -> Result<Vec<(String, String)>> {
    let lists = ["join"].iter().chain(names).map(|name| env_file::read(&layout.env_file(name)));
    Ok(lists.collect::<Result<Vec<_>>>()?.concat())
}

/// The data directory with which the service of `node` starts.
pub(super) fn data_dir(layout: &Layout, node: &str) -> Result<Option<PathBuf>> {
    let found = variables(layout, &[node])?.into_iter().rfind(|(name, _)| name == DATA_DIR);
    Ok(found.map(|(_, path)| path.into()))
}

/// Whether the variables of `node` ask for an encrypted disk. A mistyped value counts as yes.
pub(super) fn requires_encrypted_disk(layout: &Layout, node: &str) -> Result<bool> {
    let variables = variables(layout, &["replica", node])?;
    let found = variables.iter().rfind(|(name, _)| name == REQUIRE_ENCRYPTED_DISK);
    Ok(found.is_some_and(|(_, value)| value != "false"))
}

fn own_first(own: impl IntoIterator<Item = String>, all: &[String]) -> Vec<String> {
    let own = Vec::from_iter(own);
    let others = all.iter().filter(|address| !own.contains(address));
    own.iter().chain(others).cloned().collect()
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
