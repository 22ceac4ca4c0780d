//! The name, addresses and disks of a machine: their flags, defaults and checks.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nbd_api::enrolment::NewMachine;
use nbd_model::cluster_map::DiskName;
use nbd_model::{ClusterMap, NodeName, Zone};
use nbd_service::HostPort;
use nbd_service::cluster::JOINED_GRPC_PORT;
use serde::{Deserialize, Serialize};

use super::address::{self, with_port};
use super::data_dirs;
use super::layout::Layout;
use super::node::{Node, bad_name, newest_map};
use super::progress::Progress;
use crate::commands::up::{check_ports, print_err};
use crate::failure::{CONFLICT, Failure};

/// A node's name is also that of two directories and of a file, which lie beside these.
const RESERVED_NAMES: [&str; 16] = [
    "attach", "backup", "balance", "balancer", "ca", "client", "control", "docker", "join", "lb",
    "mirror", "replica", "root", "state", "tls", "volumes",
];

/// The flags that `init` and `join` have for a machine.
#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Options of a machine")]
pub(super) struct MachineFlags {
    /// The name of this machine in the cluster. Default: the host name.
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,

    /// The IP address or host name at which others reach this machine. All ports listen on such an
    /// IP address alone, unless a router forwards it. Default: the address that leads to the
    /// cluster, or to the default route.
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,

    /// Confirm that a router forwards a new --advertise to this machine, whose cards lack it. The
    /// first `init` or `join` needs no confirmation.
    #[arg(long, requires = "advertise")]
    behind_nat: bool,

    /// A further name or address for the certificates, such as a floating address. Can be repeated.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,

    /// The address of another machine, if the addresses that this one knows have all changed. Give
    /// each machine the same one. The default port is 11002.
    #[arg(long = "peer", value_name = "HOST[:PORT]", value_parser = parse_peer)]
    pub(super) peers: Vec<String>,

    /// The rack or room of this machine. Copies go to different zones. Default: a zone of its own.
    #[arg(long, value_name = "NAME")]
    zone: Option<Zone>,

    /// Where the machine keeps its data. Repeat it for each disk. Default: NAME in
    /// /var/lib/cinderblock, or in --dir.
    #[arg(long = "data-dir", value_name = "DIR")]
    data_dirs: Vec<PathBuf>,

    /// Refuse a data directory that is not on dm-crypt, now and at each start of the node.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    require_encrypted_disk: Option<bool>,

    /// The port of the load balancer, to which clients attach, or IP:PORT. Default: 10809.
    #[arg(long, value_name = "PORT", value_parser = Listener::parse)]
    nbd: Option<Listener>,

    /// The port of the load balancer for health and metrics, or IP:PORT. Default: 8080.
    #[arg(long, value_name = "PORT", value_parser = Listener::parse)]
    http: Option<Listener>,

    /// The port of the control API and the console, or IP:PORT. Default: 8090.
    #[arg(long, value_name = "PORT", value_parser = Listener::parse)]
    api: Option<Listener>,

    /// The NBD port of the node. Default: 11001. The ports of further disks follow the first one's.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    nbd_port: Option<u16>,

    /// The port of the node for other processes of the cluster. Default: 11002.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    grpc_port: Option<u16>,

    /// The port of the node for health and metrics. Default: 11003.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    http_port: Option<u16>,
}

/// The settings of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    pub(super) name: String,
    /// Where others reach the machine. Has no brackets.
    pub(super) host: String,
    /// Whether `host` comes from `--advertise`.
    is_advertised: bool,
    /// The address of `host`, if a router forwards it to this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) nat_address: Option<IpAddr>,
    further_hosts: Vec<String>,
    pub(super) zone: Option<String>,
    /// Of the first disk.
    pub(super) data_dir: PathBuf,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) lacks_first_disk: bool,
    /// In the order of their numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) disks: Vec<FurtherDisk>,
    /// `None` leaves the choice to the operator's variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) require_encrypted_disk: Option<bool>,
    /// Of the first disk, for NBD, gRPC and HTTP.
    node_ports: [u16; 3],
    pub(super) nbd: Listener,
    pub(super) http: Listener,
    pub(super) api: Listener,
}

/// A disk beside the first one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FurtherDisk {
    number: u8,
    data_dir: PathBuf,
    /// The disk has its number, but its node does not run yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_pending: bool,
}

/// A port of the load balancer or of the control API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Listener {
    /// Replaces the address of the machine.
    ip: Option<IpAddr>,
    port: u16,
}

impl Listener {
    const fn at(port: u16) -> Self {
        Self { ip: None, port }
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        let listener = match text.parse::<std::net::SocketAddr>() {
            Ok(address) => Some(Self { ip: Some(address.ip()), port: address.port() }),
            Err(_) => text.parse().ok().map(Self::at),
        };
        listener.filter(|it| it.port != 0).ok_or("expected a port from 1 to 65535, or IP:PORT")
    }

    fn own_host(self) -> Option<String> {
        self.ip.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string())
    }
}

impl MachineFlags {
    /// Applies the flags to the settings of an `earlier` run, or else to the defaults. `contacts`
    /// are addresses of the cluster. Also returns the directories of new disks.
    pub(super) fn resolve(
        &self,
        layout: &Layout,
        progress: Option<&Progress>,
        contacts: &[String],
    ) -> Result<(Machine, Vec<PathBuf>), Failure> {
        let earlier = progress.and_then(|progress| progress.machine.as_ref());
        let mut machine = earlier.cloned().map_or_else(|| self.defaults(layout, contacts), Ok)?;
        if self.node.as_ref().is_some_and(|node| node.as_str() != machine.name) {
            let message = format!("this machine already has the name {}", machine.name);
            return Err(Failure::new(CONFLICT, message).hint("repeat the command without --node"));
        }
        if let Some(host) = &self.advertise {
            (machine.host, machine.is_advertised) = (canonical(host)?, true);
        }
        if !self.hosts.is_empty() {
            machine.further_hosts =
                self.hosts.iter().map(|host| canonical(host)).collect::<Result<_, _>>()?;
        }
        if let Some(zone) = &self.zone {
            machine.zone = Some(zone.to_string());
        }
        let mut dirs = data_dirs::parse(&self.data_dirs)?;
        if progress.is_none() {
            data_dirs::drop_removed(&mut dirs);
        }
        data_dirs::check_distinct(&dirs, &machine.name)?;
        let new_dirs = data_dirs::assign(&dirs, &mut machine, progress)?;
        machine.require_encrypted_disk =
            self.require_encrypted_disk.or(machine.require_encrypted_disk);
        let ports = [self.nbd_port, self.grpc_port, self.http_port];
        for (port, flag) in machine.node_ports.iter_mut().zip(ports) {
            *port = flag.unwrap_or(*port);
        }
        machine.nbd = self.nbd.unwrap_or(machine.nbd);
        machine.http = self.http.unwrap_or(machine.http);
        machine.api = self.api.unwrap_or(machine.api);
        // A known address may only be late.
        let is_new_host = earlier.is_none_or(|earlier| earlier.host != machine.host);
        if is_new_host {
            machine.nat_address = address::check(&machine.host, contacts)?;
        }
        // A mistyped or former address would send all clients of this machine nowhere.
        if is_new_host && earlier.is_some() && machine.nat_address.is_some() && !self.behind_nat {
            return Err(Failure::usage(format!(
                "{} is not an address of this machine",
                machine.host
            ))
            .hint("correct --advertise; if a router forwards it here, add --behind-nat"));
        }
        if earlier != Some(&machine) {
            machine.check_input(layout)?;
        }
        if let Some(address) = machine.nat_address {
            nbd_net::own_address::set_nat_address(address);
            if is_new_host && !self.behind_nat {
                print_err(&format!(
                    "warning: no card of this machine has {address}, so a router must forward it \
                     here. If it is mistyped, repeat the command with the right --advertise."
                ));
            }
        }
        Ok((machine, new_dirs))
    }

    fn defaults(&self, layout: &Layout, contacts: &[String]) -> Result<Machine, Failure> {
        let name = match &self.node {
            Some(node) => node.to_string(),
            None => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        };
        Ok(Machine {
            data_dir: layout.state.join(&name),
            name,
            host: self.advertise.clone().map_or_else(|| address::choose(contacts), Ok)?,
            is_advertised: false,
            nat_address: None,
            further_hosts: Vec::new(),
            zone: None,
            lacks_first_disk: false,
            disks: Vec::new(),
            require_encrypted_disk: None,
            node_ports: [11001, 11002, 11003],
            nbd: Listener::at(10809),
            http: Listener::at(8080),
            api: Listener::at(8090),
        })
    }
}

impl Machine {
    /// The node of the disk `number`. Its ports follow those of the disk before it.
    pub(super) fn disk(&self, number: u8, data_dir: &Path) -> Node {
        let last = self.node_ports.into_iter().fold(0, u16::max);
        let follow = |port| last.saturating_add(3 * u16::from(number - 2) + port);
        Node {
            number,
            name: DiskName { number, machine: &self.name }.node(),
            data_dir: data_dir.to_owned(),
            host: self.host.clone(),
            ports: if number == 1 { self.node_ports } else { [1, 2, 3].map(follow) },
        }
    }

    /// The nodes that run, in the order of their disks. There is at least one.
    pub(super) fn nodes(&self) -> Vec<Node> {
        let first = (!self.lacks_first_disk).then(|| self.disk(1, &self.data_dir));
        let further = self.disks.iter().filter(|disk| !disk.is_pending);
        first.into_iter().chain(further.map(|it| self.disk(it.number, &it.data_dir))).collect()
    }

    /// Like [`Self::nodes`], with those that an interrupted command has begun to add.
    pub(super) fn all_nodes(&self) -> Vec<Node> {
        let pending = self.disks.iter().filter(|disk| disk.is_pending);
        self.nodes()
            .into_iter()
            .chain(pending.map(|it| self.disk(it.number, &it.data_dir)))
            .collect()
    }

    /// The node that stands for the machine: the first one with data, or else the first one.
    pub(super) fn main_node(&self) -> Node {
        let nodes = self.nodes();
        let found = nodes.iter().find(|node| node.identity().is_some()).or_else(|| nodes.first());
        found.cloned().unwrap_or_else(|| self.disk(1, &self.data_dir))
    }

    /// The newest map on any of the disks.
    pub(super) fn stored_map(&self) -> Option<ClusterMap> {
        newest_map(self.nodes().into_iter().map(|node| node.data_dir))
    }

    /// Reserves the number of a new disk. The first disk keeps its number in any case.
    pub(super) fn begin_disk(&mut self, node: &Node) {
        if node.number > 1 {
            self.put_disk(node.number, &node.data_dir, true);
        }
    }

    pub(super) fn set_disk(&mut self, number: u8, data_dir: &Path) {
        if number == 1 {
            (self.data_dir, self.lacks_first_disk) = (data_dir.to_owned(), false);
        } else {
            self.put_disk(number, data_dir, false);
        }
    }

    pub(super) fn remove_disk(&mut self, number: u8) {
        self.lacks_first_disk |= number == 1;
        self.disks.retain(|disk| disk.number != number);
    }

    fn put_disk(&mut self, number: u8, data_dir: &Path, is_pending: bool) {
        self.remove_disk(number);
        self.disks.push(FurtherDisk { number, data_dir: data_dir.to_owned(), is_pending });
        self.disks.sort_by_key(|disk| disk.number);
    }

    /// Takes only the address and the data directories from `wanted`. A script that repeats its
    /// first command with other flags must not restart each machine.
    pub(super) fn moved_like(&self, wanted: &Self) -> Self {
        let Self { host, is_advertised, nat_address, data_dir, disks, .. } = wanted.clone();
        let moved = Self { host, is_advertised, nat_address, data_dir, disks, ..self.clone() };
        if moved != *wanted {
            print_err(
                "warning: this machine keeps its ports, --host, --zone and \
                 --require-encrypted-disk. To change them, run `nbdctl join` without a token.",
            );
        }
        moved
    }

    /// Where others reach `listener`.
    pub(super) fn address(&self, listener: Listener) -> String {
        with_port(listener.own_host().as_deref().unwrap_or(&self.host), listener.port)
    }

    pub(super) fn listen_address(&self, listener: Listener) -> String {
        let address = self.address(listener);
        match listener.ip {
            Some(ip) => with_port(&ip.to_string(), listener.port),
            None if self.is_advertised => {
                address.parse::<HostPort>().map_or(address, |it| it.to_listen().to_string())
            }
            None => HostPort::any(listener.port).to_string(),
        }
    }

    /// What the CA learns of this machine.
    pub(super) fn application(&self) -> NewMachine {
        let mut hosts = vec![self.host.clone()];
        let listeners = [self.nbd, self.http, self.api].into_iter().filter_map(Listener::own_host);
        for host in listeners.chain(self.further_hosts.iter().cloned()) {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        NewMachine {
            name: self.name.clone(),
            hosts,
            nbd: self.address(self.nbd),
            api: self.address(self.api),
            level_max: nbd_service::format_level_max().get(),
            data_directory: None,
        }
    }

    fn check_input(&self, layout: &Layout) -> Result<(), Failure> {
        let name = self.disk(1, &self.data_dir).id()?.as_str().to_ascii_lowercase();
        let is_file = [".env", ".toml", ".new"].into_iter().any(|ending| name.ends_with(ending));
        if is_file || RESERVED_NAMES.contains(&name.as_str()) {
            return Err(bad_name(format!("the files of a machine already use the name {name}")));
        }
        // An earlier release has allowed such names.
        let is_known = layout.tls().join(&self.name).exists()
            || self.main_node().identity().is_some_and(|it| it.node.as_str() == self.name);
        if DiskName::parse(&name).is_some() && !is_known {
            return Err(bad_name(format!("{name} would be the name of another machine's disk")));
        }
        nbd_ca::check_machine(&self.application()).map_err(|error| bad_name(error.to_string()))?;
        self.nodes().iter().try_for_each(|node| node.check_place(layout))
    }

    /// Fails if the flags change what an unfinished run has told the CA.
    pub(super) fn check_certified_as(&self, earlier: &Self) -> Result<(), Failure> {
        if self.application() == earlier.application() {
            return Ok(());
        }
        let message = "an earlier run has fixed --advertise, --host, --nbd and --api";
        Err(Failure::new(CONFLICT, message)
            .hint("complete the setup without these flags, and then repeat the command with them"))
    }

    /// Skips the ports that the services of this machine may have from an `earlier` run.
    pub(super) fn check_ports(&self, earlier: Option<&Self>) -> Result<(), Failure> {
        earlier.filter(|earlier| *earlier != self).map_or(Ok(()), |it| self.check_listeners(it))?;
        let flags = ["--nbd", "--http", "--api", "--nbd-port", "--grpc-port", "--http-port"];
        let front = [self.nbd, self.http, self.api].map(|listener| self.listen_address(listener));
        let mut wanted = Vec::from_iter(flags.map(str::to_owned).into_iter().zip(front));
        for node in self.nodes() {
            let purpose =
                |flag: &&str| if node.number == 1 { *flag } else { &node.name }.to_owned();
            wanted.extend(flags[3..].iter().map(purpose).zip(node.addresses()));
        }
        let own = Vec::from_iter(earlier.iter().flat_map(|it| it.listeners()).map(|it| it.port));
        try_ports(wanted, &own).map_err(|failure| {
            failure.hint("stop the program that has the port, or give that flag another port")
        })
    }

    /// Fails unless the ports of a new disk are free.
    pub(super) fn check_ports_of(&self, node: &Node) -> Result<(), Failure> {
        let own = self.listeners().into_iter().find(|it| node.ports.contains(&it.port));
        let checked = match own {
            Some(it) => Err(Failure::new(CONFLICT, shared_port(it.port))),
            None => try_ports(node.addresses().map(|it| (node.name.clone(), it)).into(), &[]),
        };
        let hint = "the ports of a disk follow those of the first: free them, or choose others \
                    with --nbd-port, --grpc-port and --http-port of `nbdctl join`";
        checked.map_err(|failure| failure.hint(hint))
    }

    fn listeners(&self) -> Vec<Listener> {
        let of_nodes = self.nodes().into_iter().flat_map(|node| node.ports).map(Listener::at);
        [self.nbd, self.http, self.api].into_iter().chain(of_nodes).collect()
    }

    /// Finds the mistakes that no trial of a port shows, because the `earlier` services have it.
    fn check_listeners(&self, earlier: &Self) -> Result<(), Failure> {
        let (all, former) = (self.listeners(), [earlier.nbd, earlier.http, earlier.api]);
        for (index, listener) in all.iter().enumerate() {
            let (host, port) = (listener.own_host(), listener.port);
            let is_apart =
                |it: &Listener| it.own_host().zip(host.clone()).is_some_and(|it| it.0 != it.1);
            let problem = if all[..index].iter().any(|it| it.port == port && !is_apart(it)) {
                shared_port(port)
            } else if let Some(host) =
                host.filter(|it| !former.contains(listener) && address::is_lost(it))
            {
                format!("{host} is not an address of this machine")
            } else {
                continue;
            };
            return Err(Failure::new(CONFLICT, problem).hint("correct the flags of the ports"));
        }
        Ok(())
    }

    /// Fails if a node's service would refuse its disk.
    pub(super) fn check_encryption(&self, layout: &Layout) -> Result<(), Failure> {
        let check = |node: &Node| node.check_encryption(layout, self.require_encrypted_disk);
        self.present_nodes().iter().try_for_each(check)
    }

    /// Fails unless each data directory is empty, or belongs to its node of the cluster `id`.
    pub(super) fn check_data(&self, id: Option<&str>) -> Result<(), Failure> {
        self.present_nodes().iter().try_for_each(|node| node.check_data(id))
    }

    /// The nodes that a join starts: those whose disks are there, or else the first one. An empty
    /// directory beside disks with data may be a disk that has failed, or is not mounted.
    pub(super) fn present_nodes(&self) -> Vec<Node> {
        let (with_data, mut others): (Vec<_>, Vec<_>) =
            self.nodes().into_iter().partition(|node| node.identity().is_some());
        others.retain(|node| node.number == 1);
        if with_data.is_empty() { others } else { with_data }
    }
}

/// Each item is a purpose and its address. The ports `skipped` are not tried.
fn try_ports(wanted: Vec<(String, String)>, skipped: &[u16]) -> Result<(), Failure> {
    let mut parsed = Vec::new();
    for (purpose, address) in wanted {
        let address = address.parse::<HostPort>().context("invalid address")?.to_listen();
        // The services fall back to IPv4 on a machine without IPv6.
        let address = address.to_string().replace("[::]", "0.0.0.0");
        parsed.push((purpose, address.parse::<HostPort>().context("invalid address")?));
    }
    parsed.retain(|(_, address)| !skipped.contains(&address.port()));
    check_ports(&parsed).map_err(|error| Failure::with_code(CONFLICT, &error))
}

fn shared_port(port: u16) -> String {
    format!("two services of this machine would have port {port}")
}

fn parse_peer(text: &str) -> Result<String, String> {
    let address = HostPort::parse_with_default(text, JOINED_GRPC_PORT);
    address.map(|it| it.to_string()).map_err(|error| error.to_string())
}

fn canonical(host: &str) -> Result<String, Failure> {
    nbd_ca::canonical_host(host).map_err(|error| Failure::usage(error.to_string()))
}
