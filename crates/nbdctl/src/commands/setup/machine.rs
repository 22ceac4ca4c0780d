//! The name, addresses and data directory of a machine: their flags, defaults and checks.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nbd_api::enrolment::NewMachine;
use nbd_log::io::FileDisk;
use nbd_model::{ClusterMap, NodeName, Zone};
use nbd_replica::UnencryptedDisk;
use nbd_service::HostPort;
use nbd_service::cluster::JOINED_GRPC_PORT;
use nbd_store::Identity;
use serde::{Deserialize, Serialize};

use super::address::{self, with_port};
use super::files::Account;
use super::layout::{self, Layout};
use super::progress::Progress;
use super::settings;
use crate::commands::up::{check_ports, print_err};
use crate::data_dir::stored_map;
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

    /// Where the node keeps its data. Default: NAME in /var/lib/cinderblock, or in --dir.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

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

    /// The NBD port of the node. Default: 11001.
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
    pub(super) data_dir: PathBuf,
    /// `None` leaves the choice to the operator's variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) require_encrypted_disk: Option<bool>,
    /// For NBD, gRPC and HTTP.
    pub(super) node_ports: [u16; 3],
    pub(super) nbd: Listener,
    pub(super) http: Listener,
    pub(super) api: Listener,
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
    /// are addresses of the cluster.
    pub(super) fn resolve(
        &self,
        layout: &Layout,
        progress: Option<&Progress>,
        contacts: &[String],
    ) -> Result<Machine, Failure> {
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
        if let Some(data_dir) = &self.data_dir {
            let data_dir = layout::plain_path(data_dir)?;
            // A script may repeat the flags of the first day, long after the data has moved.
            let is_first = progress.is_some_and(|it| it.first_data_dir.as_ref() == Some(&data_dir));
            if is_first && identity_in(&data_dir).is_none() && machine.identity().is_some() {
                let (old, new) = (data_dir.display(), machine.data_dir.display());
                print_err(&format!("warning: ignoring {old}, because the data has moved to {new}"));
            } else {
                machine.data_dir = data_dir;
            }
        }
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
        Ok(machine)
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
            require_encrypted_disk: None,
            node_ports: [11001, 11002, 11003],
            nbd: Listener::at(10809),
            http: Listener::at(8080),
            api: Listener::at(8090),
        })
    }
}

impl Machine {
    pub(super) fn node(&self) -> Result<NodeName, Failure> {
        self.name.parse::<NodeName>().map_err(|error| bad_name(error.to_string()))
    }

    /// Takes only the address and the data directory from `wanted`. A script that repeats its first
    /// command with other flags must not restart each machine.
    pub(super) fn moved_like(&self, wanted: &Self) -> Self {
        let Self { host, is_advertised, nat_address, data_dir, .. } = wanted.clone();
        let moved = Self { host, is_advertised, nat_address, data_dir, ..self.clone() };
        if moved != *wanted {
            print_err(
                "warning: this machine keeps its ports, --host, --zone and \
                 --require-encrypted-disk. To change them, run `nbdctl join` without a token.",
            );
        }
        moved
    }

    /// The node's addresses for NBD, gRPC and HTTP.
    pub(super) fn node_addresses(&self) -> [String; 3] {
        self.node_ports.map(|port| with_port(&self.host, port))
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

    /// `None` unless the data directory is that of a node.
    pub(super) fn identity(&self) -> Option<Identity> {
        identity_in(&self.data_dir)
    }

    fn check_input(&self, layout: &Layout) -> Result<(), Failure> {
        let name = self.node()?.as_str().to_ascii_lowercase();
        let is_file = [".env", ".toml", ".new"].into_iter().any(|ending| name.ends_with(ending));
        if is_file || RESERVED_NAMES.contains(&name.as_str()) {
            return Err(bad_name(format!("the files of a machine already use the name {name}")));
        }
        nbd_ca::check_machine(&self.application()).map_err(|error| bad_name(error.to_string()))?;
        let (data, tls) = (&self.data_dir, layout.tls());
        if tls.starts_with(data) || data.starts_with(&tls) || layout.config.starts_with(data) {
            let own = layout.state.join(&self.name);
            return Err(Failure::usage("the data needs a directory of its own")
                .hint(format!("use --data-dir {}", own.display())));
        }
        // The user of the services may not exist yet.
        let account = layout.account().unwrap_or(Some(Account::STRANGER));
        if let Some(closed) = account.and_then(|account| account.barrier(data)) {
            let closed = closed.display();
            return Err(Failure::usage(format!("the user of the services cannot enter {closed}"))
                .hint(format!("choose another --data-dir, or run `chmod o+x {closed}`")));
        }
        Ok(())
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
        let own =
            earlier.map(|it| [[it.nbd.port, it.http.port, it.api.port], it.node_ports].concat());
        earlier.filter(|earlier| *earlier != self).map_or(Ok(()), |it| self.check_listeners(it))?;
        let flags = ["--nbd", "--http", "--api", "--nbd-port", "--grpc-port", "--http-port"];
        let front = [self.nbd, self.http, self.api].map(|listener| self.listen_address(listener));
        let mut wanted = Vec::new();
        for (flag, address) in flags.into_iter().zip(front.into_iter().chain(self.node_addresses()))
        {
            let address = address.parse::<HostPort>().context("invalid address")?.to_listen();
            // The services fall back to IPv4 on a machine without IPv6.
            let address = address.to_string().replace("[::]", "0.0.0.0");
            wanted.push((flag.to_owned(), address.parse::<HostPort>().context("invalid address")?));
        }
        wanted.retain(|(_, address)| own.as_ref().is_none_or(|own| !own.contains(&address.port())));
        check_ports(&wanted).map_err(|error| {
            Failure::with_code(CONFLICT, &error)
                .hint("stop the program that has the port, or give that flag another port")
        })
    }

    /// Finds the mistakes that no trial of a port shows, because the `earlier` services have it.
    fn check_listeners(&self, earlier: &Self) -> Result<(), Failure> {
        let (front, former) =
            ([self.nbd, self.http, self.api], [earlier.nbd, earlier.http, earlier.api]);
        let all = [front, self.node_ports.map(Listener::at)].concat();
        for (index, listener) in all.iter().enumerate() {
            let (host, port) = (listener.own_host(), listener.port);
            let is_apart =
                |it: &Listener| it.own_host().zip(host.clone()).is_some_and(|it| it.0 != it.1);
            let problem = if all[..index].iter().any(|it| it.port == port && !is_apart(it)) {
                format!("two services of this machine would have port {port}")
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

    /// Fails if the node's service would refuse the disk of the data directory.
    pub(super) fn check_encryption(&self, layout: &Layout) -> Result<(), Failure> {
        let is_required = match self.require_encrypted_disk {
            Some(is_required) => is_required,
            None => settings::requires_encrypted_disk(layout, &self.name)?,
        };
        if is_required && let Some(disk) = UnencryptedDisk::detect(&self.data_dir) {
            return Err(Failure::new(CONFLICT, disk.to_string()));
        }
        Ok(())
    }

    /// Fails unless the data directory is empty, or belongs to this node of the cluster `id`.
    pub(super) fn check_data(&self, id: Option<&str>) -> Result<(), Failure> {
        let path = &self.data_dir;
        if !path.exists() {
            return Ok(());
        }
        let peek = || -> anyhow::Result<_> { Ok(Identity::peek(&FileDisk::open(path)?)?) };
        let identity = peek().map_err(|error| {
            let error = error.context(format!("cannot use the data directory {}", path.display()));
            Failure::with_code(CONFLICT, &error).hint("give --data-dir an empty directory")
        })?;
        let Some(identity) = identity else { return Ok(()) };
        let stored_id = stored_map(path).and_then(|map| map.cluster);
        if id.is_none_or(|id| stored_id.is_some_and(|stored| stored.to_string() != id)) {
            return Err(layout::other_cluster(path));
        }
        let node = identity.node;
        if node.as_str() != self.name {
            let message = format!("{} has the data of node {node}", path.display());
            return Err(Failure::new(CONFLICT, message)
                .hint(format!("use --node {node}, or another --data-dir")));
        }
        stored_map(path).map_or(Ok(()), |map| self.check_not_removed(&map))
    }

    /// Fails if `map` says that the node of the data directory has left the cluster.
    pub(super) fn check_not_removed(&self, map: &ClusterMap) -> Result<(), Failure> {
        if self.identity().is_some_and(|own| map.removed.iter().any(|it| it.1 == own.directory)) {
            let message = format!("{} has the data of a removed node", self.data_dir.display());
            return Err(Failure::new(CONFLICT, message)
                .hint("empty that directory, or give --data-dir an empty one"));
        }
        Ok(())
    }
}

fn identity_in(dir: &Path) -> Option<Identity> {
    // Opening would create a missing directory.
    let disk = dir.is_dir().then(|| FileDisk::open(dir))?;
    Identity::peek(&disk.ok()?).ok()?
}

fn parse_peer(text: &str) -> Result<String, String> {
    let address = HostPort::parse_with_default(text, JOINED_GRPC_PORT);
    address.map(|it| it.to_string()).map_err(|error| error.to_string())
}

fn canonical(host: &str) -> Result<String, Failure> {
    nbd_ca::canonical_host(host).map_err(|error| Failure::usage(error.to_string()))
}

fn bad_name(problem: String) -> Failure {
    Failure::usage(problem).hint("choose another name with --node")
}
