//! A cluster on the data of a release, in which each process runs either version.

use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use nbd_testkit::{
    KEEP, NodeProcess, NodeSetup, Ports, ReleasePorts, ServerProcess, ServerSetup, free_port,
    wait_for,
};
use serde_json::Value;
use tempfile::TempDir;

use super::{Release, Version};

/// The nodes in the data of a release. Each has a replica of every shard.
pub(super) const REPLICAS: usize = 3;

pub(super) const BALANCERS: usize = 2;

/// How long one request for a leadership transfer may take before it is repeated.
const TRANSFER_MAX: Duration = Duration::from_secs(1);

/// The log options with which the data of a release was written.
const LOG_OPTIONS: [&str; 5] = [
    "--log-segment-bytes=4MiB",
    "--log-bytes-max=24MiB",
    "--checkpoint-log-bytes=4MiB",
    "--log-retention-bytes=4MiB",
    "--log-cache-bytes=8MiB",
];

/// Three nodes, a control API, and load balancers. Dropping it kills them and removes their files.
#[derive(Debug)]
pub(super) struct MixedCluster {
    // The processes end before their ports are released and their files are removed.
    replicas: Vec<Process<NodeProcess>>,
    balancers: Vec<Process<ServerProcess>>,
    control: Process<ServerProcess>,
    /// The number of load balancer processes so far, used to name their logs.
    balancers_started: usize,
    /// Known once a replica has started, because `cluster.toml` lacks the shards of splits.
    shards: usize,
    _ports: ReleasePorts,
    directory: TempDir,
}

#[derive(Debug)]
struct Process<P> {
    server: P,
    version: Version,
}

/// How a replica ends before another program starts in its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// SIGTERM: the next program finds a fresh checkpoint.
    Stop,
    /// SIGKILL: the next program replays the log.
    Kill,
    /// SIGKILL and an empty disk: the next program copies all data from the leader.
    Wipe,
}

impl MixedCluster {
    /// Unpacks the release, and starts only the control API. `new` is the `nbdctl` under test.
    pub(super) fn prepare(release: &Release, new: &Path, version: Version) -> Self {
        let ports = ReleasePorts::claim();
        let directory = tempfile::Builder::new().prefix("cinderblock-upgrade-").tempdir();
        let directory = directory.expect("make a temporary directory");
        let root = directory.path();
        install_programs(root, release, new);
        release.unpack_data(root);
        let cluster_file = root.join("cluster.toml");
        let text = fs::read_to_string(&cluster_file).expect("read cluster.toml");
        let nodes = parse_nodes(&text);
        assert_eq!(nodes.len(), REPLICAS, "the nodes in the data of {}", release.name());
        let replica = |(name, own): (String, Ports)| {
            ports.check(own);
            let data = root.join(&name);
            let mut server = NodeProcess::new(NodeSetup {
                ports: own,
                program: program(root, version, "nbd-replica"),
                cluster_file: cluster_file.clone(),
                directory: root.join("logs").join(&name),
                arguments: LOG_OPTIONS.map(str::to_owned).into(),
                environment: Vec::new(),
                name,
            });
            server.set_data_directory(&data);
            Process { server, version }
        };
        let replicas = nodes.into_iter().map(replica).collect();
        let http = free_port();
        let mut server = ServerProcess::new(ServerSetup {
            name: "control".to_owned(),
            // The control API has no NBD port.
            nbd: 0,
            http,
            program: program(root, version, "nbd-control"),
            arguments: vec![
                format!("--cluster={}", cluster_file.display()),
                format!("--http=127.0.0.1:{http}"),
                // A busy machine must not make a command fail.
                "--deadline=20s".to_owned(),
            ],
            environment: Vec::new(),
            directory: root.join("logs/control"),
        });
        server.spawn();
        let control = Process { server, version };
        let balancers = Vec::new();
        Self {
            replicas,
            balancers,
            control,
            balancers_started: 0,
            shards: 0,
            _ports: ports,
            directory,
        }
    }

    /// Starts these replicas, and waits until they and the control API are ready.
    pub(super) fn start_replicas(&mut self, indexes: &[usize]) {
        // A replica is not ready without a majority.
        indexes.iter().for_each(|index| self.replicas[*index].server.spawn());
        indexes.iter().for_each(|index| self.replicas[*index].server.wait_ready());
        self.control.server.wait_ready();
        let replica = self.replica(indexes[0]);
        self.shards = replica.health().expect("a ready node reports its shards").shards.len();
    }

    /// Whether the planner acts. Releases and format levels without a planner refuse the request.
    pub(super) fn has_automatic_placement(&self) -> bool {
        wait_for("the settings of placement", || {
            let response = self.control().send("GET", "/api/v1/cluster/plan", &[], "");
            match response.status {
                200 => Ok(response.json()["placement"] == "auto"),
                404 | 409 => Ok(false),
                _ => Err(format!("{response:?}")),
            }
        })
    }

    /// Keeps the planner from moving leaders and from splitting shards.
    pub(super) fn pause_planner(&self) {
        if self.has_automatic_placement() {
            self.set_placement("paused");
        }
    }

    pub(super) fn set_placement(&self, mode: &str) {
        self.nbdctl(self.control.version, &["cluster", "set", "--placement", mode]);
    }

    pub(super) fn start_balancers(&mut self, version: Version) {
        for index in 0..BALANCERS {
            let mut server = self.spawn_balancer(index, version, free_port(), free_port());
            server.wait_ready();
            self.balancers.push(Process { server, version });
        }
    }

    fn spawn_balancer(
        &mut self,
        index: usize,
        version: Version,
        nbd: u16,
        http: u16,
    ) -> ServerProcess {
        self.balancers_started += 1;
        let (root, name) = (self.directory.path(), format!("lb-{}", index + 1));
        let mut server = ServerProcess::new(ServerSetup {
            nbd,
            http,
            program: program(root, version, "nbd-lb"),
            arguments: vec![
                format!("--cluster={}", root.join("cluster.toml").display()),
                format!("--name={name}"),
                format!("--nbd=127.0.0.1:{nbd}"),
                format!("--http=127.0.0.1:{http}"),
                format!("--takeover={}", root.join(&name).display()),
                // A client that is not handed off keeps the process running, which fails the test.
                "--drain-deadline=10m".to_owned(),
            ],
            environment: Vec::new(),
            directory: root.join(format!("logs/{name}.{}", self.balancers_started)),
            name,
        });
        server.spawn();
        server
    }

    pub(super) const fn shards(&self) -> Range<usize> {
        0..self.shards
    }

    pub(super) fn replica(&self, index: usize) -> &NodeProcess {
        &self.replicas[index].server
    }

    pub(super) fn replica_version(&self, index: usize) -> Version {
        self.replicas[index].version
    }

    pub(super) fn balancer(&self, index: usize) -> &ServerProcess {
        &self.balancers[index].server
    }

    pub(super) fn balancer_version(&self, index: usize) -> Version {
        self.balancers[index].version
    }

    pub(super) fn control(&self) -> &ServerProcess {
        &self.control.server
    }

    pub(super) fn control_version(&self) -> Version {
        self.control.version
    }

    /// A directory for the test's own files.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Ends a replica, starts `version` in its place, and waits until that is a healthy voter.
    pub(super) fn replace_replica(&mut self, index: usize, end: End, version: Version) {
        let before = self.replica_ids(index);
        self.end_replica(index, end);
        self.spawn_replica(index, version).wait_ready();
        if end == End::Wipe {
            for (shard, &id) in self.shards().zip(&before) {
                wait_for("the wiped replica to replace its predecessor", || {
                    let members = self.members(shard)?;
                    let remains = members.iter().any(|member| member["replica"] == id);
                    if remains { Err(format!("{members:?}")) } else { Ok(()) }
                });
            }
        }
        self.wait_healthy();
        // The predecessor can leave before the copy has begun.
        if end == End::Wipe {
            let copied = self.replica(index).metric("resync_chunks_total");
            assert!(copied > Some(0.0), "the wiped replica copied no chunks: {copied:?}");
        }
        // Rejoining under a new id would hide that the program cannot read the data directory.
        assert_eq!(self.replica_ids(index) == before, end != End::Wipe, "only a wipe changes ids");
    }

    pub(super) fn end_replica(&mut self, index: usize, end: End) {
        let server = &mut self.replicas[index].server;
        match end {
            End::Stop => stop(server),
            End::Kill => server.kill_9(),
            End::Wipe => {
                server.kill_9();
                server.wipe();
            }
        }
    }

    /// Starts `version` in the place of a stopped replica, without waiting for anything.
    pub(super) fn spawn_replica(&mut self, index: usize, version: Version) -> &mut NodeProcess {
        let replica = &mut self.replicas[index];
        replica.server.set_program(program(self.directory.path(), version, "nbd-replica"));
        replica.version = version;
        replica.server.spawn();
        &mut replica.server
    }

    /// Lets `version` take over a load balancer, and waits until the predecessor has handed off
    /// all its clients.
    pub(super) fn replace_balancer(&mut self, index: usize, version: Version) {
        let running = self.balancer(index);
        let (nbd, http) = (running.nbd_address().1, running.http_address().1);
        let mut server = self.spawn_balancer(index, version, nbd, http);
        let status = self.balancers[index].server.wait_exit();
        assert!(status.success(), "the replaced load balancer ended with {status}");
        server.wait_ready();
        self.balancers[index] = Process { server, version };
    }

    pub(super) fn replace_control(&mut self, version: Version) {
        let control = &mut self.control;
        stop(&mut control.server);
        control.server.set_program(program(self.directory.path(), version, "nbd-control"));
        control.version = version;
        control.server.start();
    }

    /// Transfers the leadership of all shards to a node, and waits until it commits as the leader.
    pub(super) fn make_leader(&self, index: usize) {
        let replica = self.replica(index);
        wait_for("a leadership transfer", || {
            let health = replica.health().ok_or("the node does not answer")?;
            let Some(shard) = health.shards.iter().position(|shard| shard.role != "leader") else {
                return if health.is_ok() { Ok(()) } else { Err(format!("{health:?}")) };
            };
            // A replica ignores a transfer within an election timeout of its start, and the command
            // would then wait for the whole deadline of the control API.
            let mut command = self.command(self.control.version);
            command.args(["shard", "transfer", &shard.to_string(), replica.name()]);
            Err(format!("{:?}", output_within(TRANSFER_MAX, &mut command)))
        });
    }

    /// Waits until each shard has exactly three voters, and each of them applies new entries.
    pub(super) fn wait_healthy(&self) {
        wait_for("three healthy voters", || {
            let votes = |member: &Value| member["role"] == "voter" || member["role"] == "leader";
            for shard in self.shards() {
                let members = self.members(shard)?;
                let is_complete = members.iter().all(|it| votes(it) && it["alive"] == true);
                if members.len() != REPLICAS || !is_complete {
                    return Err(format!("{members:?}"));
                }
            }
            self.replicas.iter().try_for_each(|replica| match replica.server.health() {
                Some(health) if health.is_ok() => Ok(()),
                health => Err(format!("{}: {health:?}", replica.server.name())),
            })
        });
    }

    /// Waits until all replicas have equal data. All writers must have stopped.
    pub(super) fn wait_equal(&self) {
        wait_for("all replicas to be equal", || {
            let digests: Vec<_> = self.replicas.iter().map(|it| it.server.digests()).collect();
            let are_equal = digests.iter().all(|other| other.is_some() && *other == digests[0]);
            if are_equal { Ok(()) } else { Err(format!("{digests:?}")) }
        });
    }

    /// The ids of the replicas on a node, in the order of the shards.
    pub(super) fn replica_ids(&self, index: usize) -> Vec<u64> {
        let id_in = |shard| {
            let members = self.members(shard)?;
            let own = members.iter().find(|member| member["node"] == self.replica(index).name());
            own.and_then(|member| member["replica"].as_u64()).ok_or_else(|| format!("{members:?}"))
        };
        wait_for("the ids of a node's replicas", || self.shards().map(id_in).collect())
    }

    /// The members of a shard, as the control API reports them.
    fn members(&self, shard: usize) -> Result<Vec<Value>, String> {
        let output = self.try_nbdctl(self.control.version, &["shard", "show", &shard.to_string()]);
        let shard: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        shard["members"].as_array().cloned().ok_or_else(|| format!("{output:?}"))
    }

    /// Runs a command that must succeed. Returns its JSON output, or null if it prints nothing.
    pub(super) fn nbdctl(&self, version: Version, arguments: &[&str]) -> Value {
        let output = self.try_nbdctl(version, arguments);
        let command = format!("{} nbdctl {arguments:?}", version.name());
        assert!(output.status.success(), "{command}: {output:?}");
        if output.stdout.is_empty() {
            return Value::Null;
        }
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{command}: {output:?}"))
    }

    /// Runs a command against this cluster's control API, with JSON output.
    pub(super) fn try_nbdctl(&self, version: Version, arguments: &[&str]) -> Output {
        let output = self.command(version).arg("--output=json").args(arguments).output();
        output.expect("start nbdctl")
    }

    /// An `nbdctl` that knows this cluster's control API.
    pub(super) fn command(&self, version: Version) -> Command {
        let mut command = Command::new(program(self.directory(), version, "nbdctl"));
        // The user's own settings must not reach the test.
        command.env_clear().env("HOME", self.directory());
        let port = self.control.server.http_address().1;
        command.env("NBDCTL_SERVER", format!("http://127.0.0.1:{port}"));
        command
    }
}

impl Drop for MixedCluster {
    fn drop(&mut self) {
        if thread::panicking() && env::var_os(KEEP).is_some() {
            self.directory.disable_cleanup(true);
            eprintln!("kept {}", self.directory.path().display());
        }
    }
}

/// Runs a command that prints little, and kills it after `limit`.
fn output_within(limit: Duration, command: &mut Command) -> Output {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("start");
    let started = Instant::now();
    while child.try_wait().expect("wait for a child").is_none() && started.elapsed() < limit {
        thread::sleep(Duration::from_millis(5));
    }
    child.kill().and_then(|()| child.wait_with_output()).expect("end a child")
}

fn stop(server: &mut ServerProcess) {
    let status = server.terminate();
    assert!(status.success(), "{} ended with {status} after SIGTERM", server.name());
}

fn program(root: &Path, version: Version, name: &str) -> PathBuf {
    root.join(version.name()).join(name)
}

/// Creates a directory for each version, with `nbdctl` and the links that select its services.
fn install_programs(root: &Path, release: &Release, new: &Path) {
    for version in [Version::Old, Version::New] {
        fs::create_dir(root.join(version.name())).expect("create a directory for programs");
        for service in ["nbd-replica", "nbd-lb", "nbd-control"] {
            symlink("nbdctl", program(root, version, service)).expect("link a service");
        }
    }
    release.unpack_program(&program(root, Version::Old, "nbdctl"));
    let new = new.canonicalize().unwrap_or_else(|e| panic!("find {}: {e}", new.display()));
    symlink(new, program(root, Version::New, "nbdctl")).expect("link the program under test");
}

/// The names and ports of the nodes in a `cluster.toml`. All addresses must be on 127.0.0.1.
fn parse_nodes(cluster_file: &str) -> Vec<(String, Ports)> {
    let parse = |table: &str| {
        let value = |key: &str| {
            let quoted = table.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
            quoted.map(|quoted| quoted.trim_matches('"'))
        };
        let port = |key: &str| value(key)?.strip_prefix("127.0.0.1:")?.parse().ok();
        let ports = Ports { nbd: port("nbd")?, grpc: port("grpc")?, http: port("http")? };
        Some((value("name")?.to_owned(), ports))
    };
    let tables = cluster_file.split("[[nodes]]").skip(1);
    tables.map(|table| parse(table).unwrap_or_else(|| panic!("invalid node: {table}"))).collect()
}
