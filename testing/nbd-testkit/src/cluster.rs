//! A cluster of real processes on this machine.

mod builder;
mod growth;
mod tls;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use tempfile::TempDir;

use crate::binary::binary;
use crate::health::{Health, ShardDigest};
use crate::network::Network;
use crate::node::{NodeProcess, NodeSetup};
use crate::ports::{Ports, free_port, free_ports};
use crate::server::{ServerProcess, ServerSetup, Target};

pub use self::builder::ClusterBuilder;

/// Timeout for a cluster to serve again, or for its replicas to converge. Generous even for copying
/// a whole volume on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// If this environment variable is set, a failed test keeps the cluster's files and prints their
/// path.
pub const KEEP: &str = "CINDERBLOCK_KEEP";

/// What a node logs when it finds its data directory damaged.
pub const DAMAGE_LOGGED: &str = "data directory is damaged";

/// `nbd-replica` processes that serve one cluster. Dropping it kills them and removes their data.
#[derive(Debug)]
pub struct Cluster {
    // Declared before `directory`, so that the processes are killed before their data is removed.
    nodes: Vec<NodeProcess>,
    front: Front,
    network: Option<Network>,
    /// Overrides the `nbd-replica` of this workspace.
    program: Option<PathBuf>,
    /// The flags of every node.
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    /// Whether nodes may discard their data as damaged.
    expects_damage: bool,
    /// The name in `cluster.toml`.
    name: String,
    /// With a CA, new processes use TLS.
    authority: Option<nbd_ca::Authority>,
    cluster_file: PathBuf,
    directory: TempDir,
}

/// The server that clients attach to.
#[derive(Debug)]
enum Front {
    /// The node with this index.
    Node(usize),
    Balancer(Box<ServerProcess>),
}

impl Cluster {
    /// A running cluster of one shard and one replica.
    ///
    /// # Panics
    /// As [`ClusterBuilder::start`].
    pub fn start() -> Self {
        Self::builder().start()
    }

    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::new()
    }

    /// The server that clients attach to. This is the first node, unless changed by
    /// [`put_in_front`](Self::put_in_front) or
    /// [`put_balancer_in_front`](Self::put_balancer_in_front).
    pub fn front(&self) -> &ServerProcess {
        match &self.front {
            Front::Node(index) => &self.nodes[*index],
            Front::Balancer(balancer) => balancer,
        }
    }

    /// Mutable version of [`front`](Self::front).
    pub fn front_mut(&mut self) -> &mut ServerProcess {
        match &mut self.front {
            Front::Node(index) => &mut self.nodes[*index],
            Front::Balancer(balancer) => balancer,
        }
    }

    /// The node that clients attach to, or the first node if they attach to a load balancer.
    pub fn node(&self) -> &NodeProcess {
        &self.nodes[self.node_index()]
    }

    /// Mutable version of [`node`](Self::node).
    pub fn node_mut(&mut self) -> &mut NodeProcess {
        let index = self.node_index();
        &mut self.nodes[index]
    }

    const fn node_index(&self) -> usize {
        match self.front {
            Front::Node(index) => index,
            Front::Balancer(_) => 0,
        }
    }

    /// Makes clients attach to the node at `index`.
    pub fn put_in_front(&mut self, index: usize) {
        assert!(index < self.nodes.len(), "there is no node {index}");
        self.front = Front::Node(index);
    }

    /// Starts a load balancer, and makes clients attach to it.
    ///
    /// # Panics
    /// As [`balancer`](Self::balancer).
    pub fn put_balancer_in_front(&mut self) {
        self.front = Front::Balancer(Box::new(self.balancer()));
    }

    /// Starts a load balancer, and waits until it has reached the leader of every shard. The load
    /// balancer bypasses the proxies of a [`proxied`](ClusterBuilder::proxied) cluster. It must not
    /// outlive the cluster.
    ///
    /// # Panics
    /// If the program does not build, or does not become ready.
    pub fn balancer(&self) -> ServerProcess {
        self.balancer_with(&[])
    }

    /// Like [`balancer`](Self::balancer), with additional flags.
    ///
    /// # Panics
    /// As [`balancer`](Self::balancer).
    #[must_use]
    pub fn balancer_with(&self, flags: &[&str]) -> ServerProcess {
        let mut balancer = self.prepare_balancer(flags);
        balancer.start();
        balancer
    }

    /// Configures a load balancer, but does not start it.
    ///
    /// # Panics
    /// If the program does not build.
    #[must_use]
    pub fn prepare_balancer(&self, flags: &[&str]) -> ServerProcess {
        let program = match &self.program {
            Some(replica) => replica.with_file_name("nbd-lb"),
            None => binary("nbd-lb"),
        };
        let (nbd, http) = (free_port(), free_port());
        let name = format!("lb-{nbd}");
        let mut arguments = vec![
            format!("--cluster={}", self.cluster_file.display()),
            format!("--nbd=127.0.0.1:{nbd}"),
            format!("--http=127.0.0.1:{http}"),
        ];
        arguments.extend(self.tls_flag(nbd_ca::BALANCER));
        arguments.extend(flags.iter().map(ToString::to_string));
        ServerProcess::new(ServerSetup {
            nbd,
            http,
            program,
            arguments,
            environment: self.environment.clone(),
            directory: self.directory.path().join(&name),
            name,
        })
    }

    /// Starts a control API, and waits until it is ready. The control API bypasses the proxies of a
    /// [`proxied`](ClusterBuilder::proxied) cluster, and has no NBD port.
    ///
    /// # Panics
    /// If the program does not build, or does not become ready.
    pub fn control(&self) -> ServerProcess {
        self.control_with(&[])
    }

    /// Like [`control`](Self::control), with additional flags.
    ///
    /// # Panics
    /// As [`control`](Self::control).
    #[must_use]
    pub fn control_with(&self, flags: &[&str]) -> ServerProcess {
        self.start_control(flags, true)
    }

    /// Like [`control`](Self::control), without a state directory and a sealing key.
    ///
    /// # Panics
    /// As [`control`](Self::control).
    #[must_use]
    pub fn control_without_files(&self) -> ServerProcess {
        self.start_control(&[], false)
    }

    fn start_control(&self, flags: &[&str], has_files: bool) -> ServerProcess {
        let program = match &self.program {
            Some(replica) => replica.with_file_name("nbd-control"),
            None => binary("nbd-control"),
        };
        let http = free_port();
        let name = format!("control-{http}");
        let mut arguments = vec![
            format!("--cluster={}", self.cluster_file.display()),
            format!("--http=127.0.0.1:{http}"),
        ];
        arguments.extend(self.tls_flag(nbd_ca::CONTROL));
        arguments.extend(flags.iter().map(ToString::to_string));
        let directory = self.directory.path().join(&name);
        let mut environment = self.environment.clone();
        if has_files {
            // Flags override variables, and earlier releases ignore them.
            let files = [
                ("NBD_CONTROL_STATE_DIR", directory.join("state")),
                ("NBD_CONTROL_SEALING_KEY", self.directory.path().join("sealing.key")),
            ];
            environment.extend(files.map(|(name, it)| (name.to_owned(), it.display().to_string())));
        }
        let mut control = ServerProcess::new(ServerSetup {
            // The control API has no NBD port.
            nbd: 0,
            http,
            program,
            arguments,
            environment,
            directory,
            name,
        });
        control.start();
        control
    }

    /// All nodes, sorted by name.
    pub fn nodes(&mut self) -> &mut [NodeProcess] {
        &mut self.nodes
    }

    /// The node at `index`. Nodes are sorted by name.
    pub fn at(&self, index: usize) -> &NodeProcess {
        &self.nodes[index]
    }

    /// Mutable version of [`at`](Self::at).
    pub fn at_mut(&mut self, index: usize) -> &mut NodeProcess {
        &mut self.nodes[index]
    }

    /// All nodes, as targets for a load.
    pub fn targets(&self) -> Vec<Target> {
        self.nodes.iter().map(|node| node.target()).collect()
    }

    /// The network between the nodes, for injecting faults.
    ///
    /// # Panics
    /// If the cluster was not built [`proxied`](ClusterBuilder::proxied).
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster is not proxied")
    }

    /// Index of the node that leads shard 0 and can commit, if there is one.
    pub fn leader(&self) -> Option<usize> {
        let leads = |health: Health| {
            let shard = health.shards.iter().find(|shard| shard.shard == 0)?;
            (health.is_ok() && shard.role == "leader").then_some(shard.term)
        };
        let term = |index: &usize| self.nodes[*index].health().and_then(leads);
        let terms = (0..self.nodes.len()).filter_map(|index| Some((term(&index)?, index)));
        terms.max().map(|(_, index)| index)
    }

    /// Waits until shard 0 has a leader, and returns its node index.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_leader(&self) -> usize {
        wait_for("a leader", || self.leader().ok_or_else(|| self.describe()))
    }

    /// Indexes of the nodes that do not lead shard 0, in ascending order.
    ///
    /// # Panics
    /// As [`wait_leader`](Self::wait_leader).
    pub fn followers(&self) -> Vec<usize> {
        let leader = self.wait_leader();
        (0..self.nodes.len()).filter(|index| *index != leader).collect()
    }

    /// Waits until `/health` succeeds on every node that is running and not paused.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_serving(&mut self) {
        let started = Instant::now();
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            while node.is_running()
                && !node.is_paused()
                && !node.health().is_some_and(|health| health.is_ok())
            {
                if started.elapsed() > DEADLINE {
                    panic!("{} does not serve: {}", self.nodes[index].name(), self.describe());
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Waits until all nodes have equal digests, and returns them. All writers must have stopped.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_equal(&self) -> Vec<ShardDigest> {
        wait_for("all replicas to be equal", || {
            let digests: Vec<_> = self.nodes.iter().map(NodeProcess::digests).collect();
            match digests.first() {
                Some(Some(first)) if digests.iter().all(|other| other.as_ref() == Some(first)) => {
                    Ok(first.clone())
                }
                _ => Err(format!("{digests:?}\n{}", self.describe())),
            }
        })
    }

    /// Describes each node's health on one line, for failure messages.
    fn describe(&self) -> String {
        let line = |node: &NodeProcess| format!("{}: {:?}\n", node.name(), node.health());
        self.nodes.iter().map(line).collect()
    }

    /// The `cluster.toml` that the nodes read.
    pub fn cluster_file(&self) -> &Path {
        &self.cluster_file
    }

    /// Starts an additional node with an empty directory, and returns its index. Only the new
    /// node's configuration lists it as a replica of shard 0, so it joins the group automatically.
    ///
    /// # Panics
    /// If the program does not build.
    pub fn join(&mut self, name: &str, arguments: &[&str]) -> usize {
        let ports = free_ports();
        let directory = self.directory.path().join(name);
        fs::create_dir_all(&directory).expect("create a node's directory");
        let known = fs::read_to_string(&self.cluster_file).expect("read cluster.toml");
        let cluster_file = directory.join("cluster.toml");
        fs::write(&cluster_file, with_node(&known, name, &ports)).expect("write cluster.toml");
        let program = self.program.clone().unwrap_or_else(|| binary("nbd-replica"));
        let mut node = NodeProcess::new(NodeSetup {
            name: name.to_owned(),
            ports,
            program,
            cluster_file,
            directory,
            arguments: arguments
                .iter()
                .map(ToString::to_string)
                .chain(self.certify_node(name))
                .collect(),
            environment: self.environment.clone(),
        });
        node.spawn();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Declares that the test damages files. In all other tests, a node that finds its data
    /// directory damaged fails the test. Otherwise its rebuild would hide a defect in recovery.
    pub const fn expect_damage(&mut self) {
        self.expects_damage = true;
    }

    /// A directory for the test's own files. It is removed with the cluster.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let damage = |node: &NodeProcess| {
            node.stderr().lines().find(|line| line.contains(DAMAGE_LOGGED)).map(str::to_owned)
        };
        let damage = self.nodes.iter().find_map(damage).filter(|_| !self.expects_damage);
        if (thread::panicking() || damage.is_some()) && env::var_os(KEEP).is_some() {
            self.directory.disable_cleanup(true);
            eprintln!("kept {}", self.directory.path().display());
        }
        assert!(thread::panicking() || damage.is_none(), "the test damaged no file: {damage:?}");
    }
}

/// A `cluster.toml` with one more node, the last replica of the first shard.
fn with_node(known: &str, name: &str, ports: &Ports) -> String {
    let Ports { nbd, grpc, http } = ports;
    let (nodes, shards) = known.split_once("[[shards]]").expect("there are shards");
    let (replicas, rest) = shards.split_once(']').expect("a shard has replicas");
    format!(
        "{nodes}[[nodes]]\nname = {name:?}\nnbd = \"127.0.0.1:{nbd}\"\ngrpc = \
         \"127.0.0.1:{grpc}\"\nhttp = \"127.0.0.1:{http}\"\n[[shards]]{replicas}, {name:?}]{rest}"
    )
}

/// Repeats `attempt` for as long as a cluster may need to recover.
///
/// # Panics
/// On timeout, with the last error.
pub fn wait_for<T>(what: &str, attempt: impl FnMut() -> Result<T, String>) -> T {
    crate::poll(DEADLINE, POLL_INTERVAL, attempt)
        .unwrap_or_else(|reason| panic!("waited {DEADLINE:?} for {what}: {reason}"))
}
