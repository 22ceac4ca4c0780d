//! Runs the shipped compose file as a separate project, and probes its services.

use std::fmt::Write as _;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nbd_testkit::http::{self, Response};
use nbd_testkit::{Health, NbdClient, Target, free_port};

use crate::compose::engine::{Container, Engine, docker};
use crate::compose::poll::wait_for;
use crate::subprocess;

/// The shipped compose files, used unchanged. The second disables the services that need a
/// registry.
const FILES: [&str; 2] = ["compose.yaml", "deploy/compose.offline.yaml"];

/// The file that turns on TLS.
const TLS_FILE: &str = "deploy/compose.tls.yaml";

/// The service of [`TLS_FILE`] that runs once and creates the certificates.
pub(crate) const TLS: &str = "tls";

/// How long an isolated replica waits before it exits. This is the minimum setting.
pub(crate) const ISOLATION_EXIT: Duration = Duration::from_secs(5);

/// The service that provides the single published address in front of the load balancers.
pub(crate) const FRONT: &str = "nbd";

/// The control API.
pub(crate) const CONTROL: &str = "nbd-control";

/// The load balancers.
pub(crate) const BALANCERS: [&str; 3] = ["nbd-lb-1", "nbd-lb-2", "nbd-lb-3"];

/// The replicas of each shard.
pub(crate) const REPLICAS: [[&str; 3]; 2] =
    [["nbd-1-1", "nbd-1-2", "nbd-1-3"], ["nbd-2-1", "nbd-2-2", "nbd-2-3"]];

/// The node that joins the running cluster, and the option that selects it.
pub(crate) const JOINER: &str = "nbd-3-1";
pub(crate) const GROW: &str = "--profile=grow";

/// Timeout for a compose command that starts or stops all services.
const COMPOSE_TIMEOUT: Duration = Duration::from_secs(180);

/// Timeout for probing a server that may be stalled. Longer than the deadline of `/health`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Lines of each container's log that are shown after a failure.
const TAIL_LINES: &str = "80";

/// Environment variables to remove, because they may configure the user's own cluster.
const REMOVED_ENV_PREFIXES: [&str; 8] =
    ["NBD_", "OTEL_", "JAEGER_", "PROMETHEUS_", "GRAFANA_", "CINDERBLOCK_", "COMPOSE_", "RUST_LOG"];

/// All Cinderblock services.
pub(crate) fn services() -> impl Iterator<Item = &'static str> {
    let replicas = REPLICAS.into_iter().flatten();
    [FRONT, CONTROL].into_iter().chain(BALANCERS).chain(replicas)
}

/// The variable in compose.yaml that sets a service's published HTTP port.
fn http_variable(service: &str) -> String {
    match service {
        CONTROL => "NBD_CONTROL_PORT".to_owned(),
        _ => format!("{}_HTTP_PORT", service.replace('-', "_").to_uppercase()),
    }
}

/// The variable in compose.yaml that sets a service's published NBD port.
fn nbd_variable(service: &str) -> String {
    format!("{}_PORT", service.replace('-', "_").to_uppercase())
}

/// A compose project.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    engine: Engine,
    root: PathBuf,
    project: String,
    files: Vec<&'static str>,
    /// Variables of compose.yaml.
    environment: Vec<(String, String)>,
    /// The published HTTP port of each service, on 127.0.0.1.
    http: Vec<(&'static str, u16)>,
    /// The published NBD port of each service that has one.
    nbd: Vec<(&'static str, Target, u16)>,
}

impl Cluster {
    /// Configures the project without starting it. Spans go to `collector`.
    pub(crate) fn new(
        engine: Engine,
        root: PathBuf,
        project: &str,
        image: &str,
        collector: &str,
    ) -> Self {
        let mut environment = vec![
            ("CINDERBLOCK_IMAGE".to_owned(), image.to_owned()),
            ("OTEL_EXPORTER_OTLP_ENDPOINT".to_owned(), collector.to_owned()),
            ("NBD_ISOLATION_EXIT".to_owned(), format!("{}s", ISOLATION_EXIT.as_secs())),
        ];
        let mut published = |variable| {
            let port = free_port();
            environment.push((variable, port.to_string()));
            port
        };
        let http = services().map(|service| (service, published(http_variable(service))));
        let http = http.collect();
        let nbd = [FRONT].into_iter().chain(BALANCERS).map(|service| {
            let port = published(nbd_variable(service));
            (service, Target::external(service, port), port)
        });
        let nbd = nbd.collect();
        Self {
            engine,
            root,
            project: project.to_owned(),
            files: FILES.into(),
            environment,
            http,
            nbd,
        }
    }

    /// The same project with TLS. Only one of the two can run at a time.
    pub(crate) fn with_tls(&self) -> Self {
        Self { files: [&self.files[..], &[TLS_FILE]].concat(), ..self.clone() }
    }

    /// Runs a compose command for this project.
    pub(crate) fn compose(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command: Command = self.engine.compose();
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if REMOVED_ENV_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                command.env_remove(&*name);
            }
        }
        command.current_dir(&self.root).envs(self.environment.clone());
        command.args(["--project-name", &self.project]);
        for file in &self.files {
            command.args(["--file", file]);
        }
        subprocess::output(command.args(args), COMPOSE_TIMEOUT)
    }

    /// Starts all services, and waits until their Docker health checks pass.
    ///
    /// # Errors
    /// If compose fails, or a service is not healthy in time.
    pub(crate) fn up(&self) -> anyhow::Result<()> {
        self.compose(&["up", "--detach", "--no-build"])?;
        self.wait_healthy()
    }

    /// Stops all services gracefully.
    ///
    /// # Errors
    /// If compose fails, or a process does not exit with code 0.
    pub(crate) fn stop(&self) -> anyhow::Result<()> {
        self.compose(&["stop"])?;
        let failed: Vec<_> = self
            .containers()?
            .into_iter()
            .filter(|container| container.status != "exited" || container.exit_code != 0)
            .map(|Container { service, status, exit_code, .. }| (service, status, exit_code))
            .collect();
        if !failed.is_empty() {
            bail!("did not stop with exit code 0: {failed:?}");
        }
        Ok(())
    }

    /// Removes containers and networks, and optionally volumes.
    pub(crate) fn down(&self, volumes: bool) -> anyhow::Result<()> {
        let args = if volumes { &["down", "--volumes"][..] } else { &["down"] };
        self.compose(&[&[GROW], args].concat()).map(drop)
    }

    /// Waits, with a timeout, until all Docker health checks pass.
    pub(crate) fn wait_healthy(&self) -> anyhow::Result<()> {
        wait_for("all containers to be healthy", || {
            let mut containers = self.containers()?;
            containers.retain(|container| container.service != TLS);
            let unhealthy = containers.iter().filter(|container| container.health != "healthy");
            let unhealthy: Vec<_> =
                unhealthy.map(|it| (&it.service, &it.status, &it.health)).collect();
            if containers.len() == services().count() && unhealthy.is_empty() {
                return Ok(());
            }
            bail!("{} containers; unhealthy: {unhealthy:?}", containers.len())
        })
    }

    /// Waits, with a timeout, until `/health` succeeds on every service and every replica is a
    /// voter. Returns the time waited.
    pub(crate) fn wait_serving(&self) -> anyhow::Result<Duration> {
        let started = Instant::now();
        wait_for("all services to pass /health", || {
            for service in services() {
                let answer = self.get(service, "/health").with_context(|| service.to_owned())?;
                if answer.status != 200 {
                    bail!("{service} answers {}: {}", answer.status, answer.body);
                }
            }
            for replica in REPLICAS.iter().flatten() {
                let role = self.role(replica)?;
                if role != "leader" && role != "follower" {
                    bail!("{replica} is a {role}");
                }
            }
            Ok(())
        })?;
        Ok(started.elapsed())
    }

    /// Gets a replica's Raft role from `/health`.
    pub(crate) fn role(&self, replica: &str) -> anyhow::Result<String> {
        let answer = self.get(replica, "/health").with_context(|| replica.to_owned())?;
        let health = Health::parse(answer.status, &answer.json());
        let shard = health.and_then(|health| health.shards.into_iter().next());
        Ok(shard.with_context(|| format!("{replica} has no shard: {answer:?}"))?.role)
    }

    /// Returns the leader of a shard, and its two followers sorted by name.
    ///
    /// # Errors
    /// If no leader appears in time.
    pub(crate) fn roles(&self, shard: usize) -> anyhow::Result<(&'static str, [&'static str; 2])> {
        wait_for("a leader", || {
            let leads = |replica: &&&str| self.role(replica).is_ok_and(|role| role == "leader");
            let leader = REPLICAS[shard].iter().find(leads).context("no replica is the leader")?;
            let mut others = REPLICAS[shard].into_iter().filter(|other| other != leader);
            let both = [others.next(), others.next()].map(Option::unwrap_or_default);
            Ok((*leader, both))
        })
    }

    /// Waits, with a timeout, until all replicas of each shard have equal digests. Returns the time
    /// waited.
    pub(crate) fn wait_equal(&self) -> anyhow::Result<Duration> {
        let started = Instant::now();
        wait_for("all replicas of a shard to be equal", || {
            for replicas in REPLICAS {
                let digest = |replica| anyhow::Ok(self.get(replica, "/debug/digest")?.body);
                let digests: Vec<_> = replicas.into_iter().map(digest).collect::<Result<_, _>>()?;
                let shards = |body: &String| {
                    let body: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
                    nbd_testkit::ShardDigest::parse_all(&body).filter(|all| !all.is_empty())
                };
                let first = shards(&digests[0]).context("no digest")?;
                if !digests.iter().all(|other| shards(other).as_ref() == Some(&first)) {
                    bail!("{digests:?}");
                }
            }
            Ok(())
        })?;
        Ok(started.elapsed())
    }

    /// All containers of the project.
    pub(crate) fn containers(&self) -> anyhow::Result<Vec<Container>> {
        Container::of_project(&self.project)
    }

    /// The container of a service.
    ///
    /// # Errors
    /// If the service has no container, or Docker fails.
    pub(crate) fn container(&self, service: &str) -> anyhow::Result<Container> {
        let mut containers = self.containers()?.into_iter();
        let found = containers.find(|container| container.service == service);
        found.with_context(|| format!("{service} has no container"))
    }

    /// The Docker name of a network in the compose file.
    pub(crate) fn network(&self, name: &str) -> String {
        format!("{}_{name}", self.project)
    }

    /// Gets a page from a service's published HTTP port.
    pub(crate) fn get(&self, service: &str, path: &str) -> io::Result<Response> {
        http::get_within(PROBE_TIMEOUT, self.http_address(service), path)
    }

    /// The published HTTP address of a service.
    ///
    /// # Panics
    /// If the service has no HTTP port.
    pub(crate) fn http_address(&self, service: &str) -> (Ipv4Addr, u16) {
        let found = self.http.iter().find(|(of, _)| *of == service);
        (Ipv4Addr::LOCALHOST, found.unwrap_or_else(|| panic!("{service} has no HTTP")).1)
    }

    /// A service as a target for a load.
    ///
    /// # Panics
    /// If the service has no published NBD port.
    pub(crate) fn target(&self, service: &str) -> &Target {
        let found = self.nbd.iter().find(|(of, ..)| *of == service);
        &found.unwrap_or_else(|| panic!("{service} has no NBD")).1
    }

    /// The URI of a volume at the published address.
    pub(crate) fn uri(&self, volume: &str) -> String {
        let (host, port) = self.target(FRONT).address();
        format!("nbd://{host}:{port}/{volume}")
    }

    /// Attaches a client to a volume at the published address.
    pub(crate) fn attach(&self, volume: &str) -> anyhow::Result<NbdClient> {
        let attached = NbdClient::connect(self.target(FRONT).address(), volume);
        attached.with_context(|| format!("attach to {volume}"))
    }

    /// The last lines of every container's log.
    pub(crate) fn tails(&self) -> String {
        let mut tails = String::new();
        for container in self.containers().unwrap_or_default() {
            let Container { service, status, health, exit_code, restarts, .. } = &container;
            let state = format!("{status} {health}, exit code {exit_code}, {restarts} restarts");
            let log = container.log(&["--tail", TAIL_LINES]);
            let log = log.unwrap_or_else(|error| format!("{error:#}"));
            let _ = writeln!(tails, "--- {service}: {state}\n{log}");
        }
        tails
    }

    /// Runs a Docker command such as `kill`, `pause` or `start` on the container of a service.
    pub(crate) fn run_docker(&self, verb: &str, service: &str) -> anyhow::Result<()> {
        docker(&[verb, &self.container(service)?.id]).map(drop)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    // Goal: catch misspelt variables. They would leave a port at its default, which the user's own
    // cluster may use.
    #[test]
    fn every_variable_occurs_in_compose_yaml() {
        let file = nbd_testkit::checkout().join("compose.yaml");
        let file = std::fs::read_to_string(file).unwrap();
        let cluster = Cluster::new(
            Engine::stand_in(),
            PathBuf::new(),
            "project",
            "image",
            "http://127.0.0.1:4317",
        );
        for (name, _) in &cluster.environment {
            assert!(file.contains(&format!("${{{name}:-")), "{name}");
        }
        let published = file.lines().filter(|line| line.contains("_PORT:-")).count();
        let skipped = ["JAEGER_PORT", "PROMETHEUS_PORT", "GRAFANA_PORT"].len();
        assert_eq!(cluster.http.len() + cluster.nbd.len(), published - skipped);
    }
}
