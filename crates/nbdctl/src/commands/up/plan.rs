//! Builds and validates the configuration of all services, before anything is created or started.

use std::path::{Path, PathBuf};

use clap::Parser as _;
use nbd_map::SavedMap;
use nbd_model::NodeName;
use nbd_replica::Tuning;
use nbd_service::{ClusterConfig, Failure, HostPort, LogFormat};

use super::Args;
use super::directory::{Contents, Directory};
use super::ports::{self, ListenAddress};
use super::shape::{self, Shape, ShapeFlags};
use super::supervisor::{BALANCER, CONTROL, FIRST_REPLICA};

/// The name of the load balancer in messages and log lines.
pub(crate) const BALANCER_NAME: &str = "nbd-lb";

/// The name of the control API in messages and log lines.
pub(super) const CONTROL_NAME: &str = "nbd-control";

/// The validated configuration of a cluster.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) cluster: ClusterConfig,
    /// Where the replicas are. With automatic placement, this can name nodes that run elsewhere.
    pub(super) placed: ClusterConfig,
    /// Whether this run creates the cluster. A new cluster forms only when all its nodes are
    /// running.
    pub(super) is_new: bool,
    /// Nodes that this run adds to an existing cluster.
    pub(super) added: Vec<NodeName>,
    /// `nbd` and `http` are the addresses of the load balancer.
    pub(super) nbd: HostPort,
    pub(super) http: HostPort,
    /// The address of the control API.
    pub(super) api: HostPort,
    /// An absolute path.
    pub(super) data_dir: PathBuf,
    /// The directory of the CA, if the load balancer offers TLS.
    pub(super) ca_dir: Option<PathBuf>,
    pub(super) tuning: Tuning,
    pub(super) log_format: LogFormat,
}

/// Builds and validates the plan, and locks the directory. Creates the directory and writes
/// `cluster.toml` if necessary.
///
/// # Errors
/// The settings are invalid, or a port or the directory is unavailable. A rejected plan creates
/// nothing, except for the lock file in an existing directory.
pub(super) fn make(args: Args) -> Result<(Plan, Directory), Failure> {
    let data_dir = std::path::absolute(&args.data_dir)?;
    let (nbd, http) = (ports::assign_port(&args.nbd)?, ports::assign_port(&args.http)?);
    let api = ports::assign_port(&args.api)?;
    let given = [nbd.port(), http.port(), api.port()];
    let is_free = |port: u16| !given.contains(&port) && ports::is_free(port);
    let directory = Directory::open(&data_dir)?;
    let contents = directory.as_ref().map_or(Ok(Contents::Nothing), Directory::contents)?;
    let is_new = matches!(contents, Contents::Nothing);
    let (before, shape) = match contents {
        Contents::Nothing => (None, shape::create(&args.shape_flags, &is_free)),
        Contents::OneNode(identity) => {
            let one = one_node(&identity.cluster, args.shape_flags.ports, &is_free);
            let one = one.map_err(Failure::usage)?;
            (None, shape::update(&one, &args.shape_flags, &is_free))
        }
        Contents::Cluster(cluster) => {
            let shape = shape::update(&cluster, &args.shape_flags, &is_free);
            (Some(cluster), shape)
        }
    };
    let Shape { cluster, added } =
        shape.map_err(|error| Failure::usage(error.context(error_context(&args.data_dir))))?;
    let placed = placed(&cluster, &added, &data_dir).map_err(Failure::usage)?;
    let Args { tuning, log_format, .. } = args;
    let tuning = super::log_size::fit_to_disk(tuning, &data_dir, cluster.nodes().len());
    let ca_dir = None;
    let mut plan = Plan {
        cluster,
        placed,
        is_new,
        added,
        nbd,
        http,
        api,
        data_dir,
        ca_dir,
        tuning,
        log_format,
    };
    plan.balancer()?;
    plan.control()?;
    for node in plan.cluster.nodes() {
        plan.replica(node.name.clone())?;
    }
    ports::check(&plan.listen_addresses())?;
    let directory = match directory {
        Some(directory) => directory,
        None => Directory::create(&plan.data_dir)?,
    };
    if is_new {
        // The map of an earlier cluster would make the control API refuse the new one.
        SavedMap::in_directory(&Directory::of_control(&plan.data_dir)).forget();
    }
    if before.as_ref() != Some(&plan.cluster) {
        directory.store(&plan.cluster)?;
    }
    plan.ca_dir = super::tls::prepare(&plan)?;
    Ok((plan, directory))
}

/// Overlays the file with the newest map that its nodes have stored.
fn placed(
    cluster: &ClusterConfig,
    added: &[NodeName],
    data_dir: &Path,
) -> anyhow::Result<ClusterConfig> {
    let directories = cluster.nodes().iter().map(|node| Directory::of_node(data_dir, &node.name));
    let maps = directories.filter_map(|directory| crate::data_dir::followed_map(&directory));
    let Some(map) = maps.max_by_key(|map| map.version) else { return Ok(cluster.clone()) };
    anyhow::ensure!(
        added.is_empty(),
        "--replicas adds no replicas once placement is automatic; add a node with `nbd-replica \
         --join`, and a replica with `nbdctl shard add`"
    );
    Ok(cluster.overlaid(&map))
}

/// The configuration for a single-node cluster of an early version, which did not save its ports.
fn one_node(
    name: &nbd_model::ClusterName,
    ports: Option<u16>,
    is_free: &dyn Fn(u16) -> bool,
) -> anyhow::Result<ClusterConfig> {
    let (name, shards, replicas) = (Some(name.clone()), Some(1), Some(1));
    let shape_flags = ShapeFlags { name, shards, replicas, ports, ..ShapeFlags::default() };
    Ok(shape::create(&shape_flags, is_free)?.cluster)
}

fn error_context(data_dir: &Path) -> String {
    format!("cannot start the cluster in {}", data_dir.display())
}

impl Plan {
    /// The settings of the load balancer.
    pub(super) fn balancer(&self) -> Result<nbd_lb::Config, Failure> {
        let flags = self.balancer_flags();
        let args = nbd_lb::Args::try_parse_from(["nbd-lb".to_owned()].into_iter().chain(flags));
        nbd_lb::Config::new(self.cluster.clone(), args.map_err(Failure::usage)?)
            .map_err(Failure::usage)
    }

    /// The settings of the control API.
    pub(super) fn control(&self) -> Result<nbd_control::Config, Failure> {
        let flags = [CONTROL_NAME.to_owned()].into_iter().chain(self.control_flags());
        let args = nbd_control::Args::try_parse_from(flags).map_err(Failure::usage)?;
        nbd_control::Config::new(self.cluster.clone(), args).map_err(Failure::usage)
    }

    /// The settings of a replica.
    pub(super) fn replica(&self, node: NodeName) -> Result<nbd_replica::Config, Failure> {
        let data_dir = Directory::of_node(&self.data_dir, &node);
        nbd_replica::Config::new(self.cluster.clone(), node, data_dir, self.tuning.clone())
            .map_err(Failure::usage)
    }

    /// The name, program and flags of each service for `--processes`, ordered by service index.
    pub(super) fn commands(&self) -> Vec<(String, &'static str, Vec<String>)> {
        let node = |name: &NodeName| {
            let directory = Directory::of_node(&self.data_dir, name);
            let mut flags = vec![
                self.cluster_flag(),
                format!("--node={name}"),
                format!("--data-dir={}", directory.display()),
            ];
            flags.extend(self.tuning.flags());
            flags.extend(self.log_flag());
            (name.to_string(), "nbd-replica", flags)
        };
        let balancer = (BALANCER_NAME.to_owned(), "nbd-lb", self.balancer_flags());
        let control = (CONTROL_NAME.to_owned(), "nbd-control", self.control_flags());
        let nodes = self.cluster.nodes().iter().map(|config| node(&config.name));
        [balancer, control].into_iter().chain(nodes).collect()
    }

    fn balancer_flags(&self) -> Vec<String> {
        let Tuning { connections_max, request_bytes_max, shutdown_deadline, .. } = &self.tuning;
        let mut flags = vec![
            self.cluster_flag(),
            // Do not wait for clients to leave, because the replicas stop too.
            "--drain-deadline=0s".to_owned(),
            format!("--name={BALANCER_NAME}"),
            format!("--nbd={}", self.nbd),
            format!("--http={}", self.http),
            format!("--connections-max={connections_max}"),
            format!("--request-bytes-max={request_bytes_max}"),
            format!("--shutdown-deadline={shutdown_deadline}"),
        ];
        flags.extend(self.tuning.hide_volume_names.then(|| "--hide-volume-names=true".to_owned()));
        let tls = self.ca_dir.iter().map(|dir| dir.join(nbd_ca::BALANCER));
        flags.extend(tls.map(|dir| format!("--tls={}", dir.display())));
        flags.extend(self.log_flag());
        flags
    }

    fn control_flags(&self) -> Vec<String> {
        let mut flags = vec![
            self.cluster_flag(),
            format!("--http={}", self.api),
            "--generated-config".to_owned(),
            format!("--state-dir={}", Directory::of_control(&self.data_dir).display()),
            format!("--sealing-key={}", self.data_dir.join("sealing.key").display()),
            format!("--shutdown-deadline={}", self.tuning.shutdown_deadline),
        ];
        flags.extend(self.log_flag());
        flags
    }

    fn cluster_flag(&self) -> String {
        format!("--cluster={}", Directory::cluster_file(&self.data_dir).display())
    }

    fn log_flag(&self) -> Option<String> {
        let format = self.log_format;
        (format != LogFormat::default()).then(|| format!("--log-format={format}"))
    }

    /// The name of the service at `index`.
    pub(super) fn name_of(&self, index: usize) -> &str {
        match index {
            BALANCER => BALANCER_NAME,
            CONTROL => CONTROL_NAME,
            replica => self.cluster.nodes()[replica - FIRST_REPLICA].name.as_str(),
        }
    }

    /// A sentence about the nodes that have joined from elsewhere. Empty if there are none.
    pub(super) fn joined_note(&self) -> String {
        let joined = self.placed.nodes().iter().filter(|node| self.index_of(&node.name).is_none());
        let names: Vec<&str> = joined.map(|node| node.name.as_str()).collect();
        match names.is_empty() {
            true => String::new(),
            false => {
                format!("Joined nodes, which you must start yourself: {}.\n", names.join(", "))
            }
        }
    }

    /// The service index of a node.
    pub(super) fn index_of(&self, node: &NodeName) -> Option<usize> {
        let index = self.cluster.nodes().iter().position(|known| known.name == *node)?;
        Some(FIRST_REPLICA + index)
    }

    /// All listen addresses, each with its purpose.
    fn listen_addresses(&self) -> Vec<ListenAddress> {
        let mut listen_addresses = vec![
            ("NBD of the load balancer (--nbd)".to_owned(), self.nbd.clone()),
            ("HTTP of the load balancer (--http)".to_owned(), self.http.clone()),
            ("the control API (--api)".to_owned(), self.api.clone()),
        ];
        let file = Directory::cluster_file(&self.data_dir);
        let origin = if self.is_new { "--ports".to_owned() } else { file.display().to_string() };
        for node in self.cluster.nodes() {
            let addresses = &node.listen;
            let services =
                [("NBD", &addresses.nbd), ("gRPC", &addresses.grpc), ("HTTP", &addresses.http)];
            listen_addresses.extend(services.map(|(service, address)| {
                (format!("{service} of {} ({origin})", node.name), address.clone())
            }));
        }
        listen_addresses
    }
}
