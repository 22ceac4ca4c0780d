//! Wrappers for the Docker and compose command lines.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use serde_json::Value;

use crate::subprocess;

/// Timeout for one Docker command. Generous even on a loaded machine.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for detecting the engine.
const DETECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The variants of the compose command, in order of preference.
const COMPOSE: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];

/// The label that compose puts on all resources of a project.
pub(crate) const PROJECT_LABEL: &str = "com.docker.compose.project";

/// The label that names a container's service.
const SERVICE_LABEL: &str = "com.docker.compose.service";

/// A working Docker engine, and its compose command.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    compose: &'static [&'static str],
    /// The versions of Docker and compose, for display.
    pub(crate) versions: String,
}

impl Engine {
    /// Detects the local engine.
    ///
    /// # Errors
    /// A short reason why no engine is usable.
    pub(crate) fn find() -> Result<Self, String> {
        let query = |args: &[&str]| {
            let mut command = command_of(args);
            subprocess::output(&mut command, DETECT_TIMEOUT)
                .ok()
                .map(|output| output.trim().to_owned())
        };
        let server =
            query(&["docker", "version", "--format", "{{.Server.Version}} {{.Server.Os}}"]);
        let server = server.ok_or("needs a Docker engine that answers")?;
        if !server.ends_with(" linux") {
            return Err("needs a Docker engine that runs Linux containers".to_owned());
        }
        let mut found = COMPOSE.into_iter().filter_map(|compose| {
            Some((compose, query(&[compose, &["version", "--short"]].concat())?))
        });
        let (compose, version) =
            found.next().ok_or("needs docker compose, or docker-compose 1.29 or newer")?;
        let versions = format!("Docker {server}, compose {version}");
        Ok(Self { compose, versions })
    }

    /// A fake engine, for tests that run no commands.
    #[cfg(test)]
    pub(crate) fn stand_in() -> Self {
        Self { compose: COMPOSE[1], versions: String::new() }
    }

    /// Creates a compose command without arguments.
    pub(crate) fn compose(&self) -> Command {
        command_of(self.compose)
    }
}

fn command_of(args: &[&str]) -> Command {
    let mut command = Command::new(args[0]);
    command.args(&args[1..]);
    command
}

/// Runs a Docker command and returns its standard output.
///
/// # Errors
/// If the command fails, or takes longer than [`DOCKER_TIMEOUT`].
pub(crate) fn docker(args: &[&str]) -> anyhow::Result<String> {
    subprocess::output(Command::new("docker").args(args), DOCKER_TIMEOUT)
}

/// Lists the ids of a project's resources. `listing` is `ps --all`, `network ls` or `volume ls`.
///
/// # Errors
/// As [`docker`].
pub(crate) fn ids(listing: &[&str], project: &str) -> anyhow::Result<Vec<String>> {
    let filter = format!("label={PROJECT_LABEL}={project}");
    let listed = docker(&[listing, &["--quiet", "--filter", &filter]].concat())?;
    Ok(listed.split_whitespace().map(str::to_owned).collect())
}

/// A snapshot of a container's state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct Container {
    pub(crate) id: String,
    /// The service name in the compose file.
    pub(crate) service: String,
    /// `running`, `paused`, `restarting`, `exited` and so on.
    pub(crate) status: String,
    /// `healthy`, `unhealthy`, `starting`; empty if it has no health check.
    pub(crate) health: String,
    /// Id of the main process; 0 if the container is not running.
    pub(crate) pid: u64,
    /// Exit code of the last run; 0 while the container is running.
    pub(crate) exit_code: i64,
    /// Number of restarts by the restart policy.
    pub(crate) restarts: u64,
    /// Time of the last start.
    pub(crate) started: String,
    /// The container's address in each of its networks.
    pub(crate) networks: Vec<(String, Option<Ipv4Addr>)>,
}

impl Container {
    /// All containers of a project.
    ///
    /// # Errors
    /// As [`docker`], or if the output has an unexpected format.
    pub(crate) fn of_project(project: &str) -> anyhow::Result<Vec<Self>> {
        let ids = ids(&["ps", "--all"], project)?;
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let args: Vec<&str> =
            ["inspect"].into_iter().chain(ids.iter().map(String::as_str)).collect();
        Self::parse_all(&docker(&args)?)
    }

    /// Parses the output of `docker inspect`.
    fn parse_all(answer: &str) -> anyhow::Result<Vec<Self>> {
        let answer: Value = serde_json::from_str(answer).context("docker inspect")?;
        let list = answer.as_array().context("docker inspect gives no list")?;
        let parse = |value| Self::parse(value).with_context(|| format!("docker inspect: {value}"));
        list.iter().map(parse).collect()
    }

    fn parse(value: &Value) -> Option<Self> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let state = &value["State"];
        let networks = value["NetworkSettings"]["Networks"].as_object()?;
        let address = |network: &Value| network["IPAddress"].as_str()?.parse().ok();
        Some(Self {
            id: text(&value["Id"])?,
            service: text(&value["Config"]["Labels"][SERVICE_LABEL])?,
            status: text(&state["Status"])?,
            health: text(&state["Health"]["Status"]).unwrap_or_default(),
            pid: state["Pid"].as_u64()?,
            exit_code: state["ExitCode"].as_i64()?,
            restarts: value["RestartCount"].as_u64()?,
            started: text(&state["StartedAt"])?,
            networks: networks.iter().map(|(name, at)| (name.clone(), address(at))).collect(),
        })
    }

    /// The container's output over all its runs. `flags` are passed to `docker logs`.
    pub(crate) fn log(&self, flags: &[&str]) -> anyhow::Result<String> {
        let mut logs = Command::new("docker");
        logs.arg("logs").args(flags).arg(&self.id);
        let ended = subprocess::run(&mut logs, DOCKER_TIMEOUT)?;
        Ok(ended.stdout + &ended.stderr)
    }

    /// The container's address in a network, given by its name in the compose file.
    pub(crate) fn address_in(&self, network: &str) -> Option<Ipv4Addr> {
        let end = format!("_{network}");
        self.networks.iter().find(|(name, _)| name.ends_with(&end))?.1
    }
}

/// The exit codes of a container's process since the given time.
///
/// # Errors
/// As [`docker`].
pub(crate) fn exit_codes(container: &Container, since: SystemTime) -> anyhow::Result<Vec<i64>> {
    let filter = format!("container={}", container.id);
    // Docker rounds relative times such as `0s` down to a second, which would omit the latest
    // events.
    let (since, until) = (timestamp(since), timestamp(SystemTime::now()));
    let events = ["events", "--since", &since, "--until", &until, "--filter", &filter];
    let exits_only = ["--filter", "event=die", "--format", "{{.Actor.Attributes.exitCode}}"];
    let listed = docker(&[&events[..], &exits_only].concat())?;
    let codes = listed.split_whitespace().map(str::parse).collect::<Result<_, _>>();
    codes.with_context(|| format!("exit codes: {listed:?}"))
}

/// Formats a time for Docker: seconds since 1970, with nanosecond precision.
fn timestamp(moment: SystemTime) -> String {
    let since = moment.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}.{:09}", since.as_secs(), since.subsec_nanos())
}

/// The address of this machine at which containers reach it.
///
/// # Errors
/// As [`docker`], or if the engine's bridge has no IPv4 network.
pub(crate) fn host_address() -> anyhow::Result<Ipv4Addr> {
    let answer: Value = serde_json::from_str(&docker(&["network", "inspect", "bridge"])?)?;
    gateway(&answer).context("the network `bridge` of the engine has no IPv4 address")
}

/// The gateway of a network's first IPv4 subnet. By default the engine uses the subnet's first
/// address, and does not always list it.
fn gateway(answer: &Value) -> Option<Ipv4Addr> {
    let subnets = answer[0]["IPAM"]["Config"].as_array()?;
    subnets.iter().find_map(|subnet| {
        let listed = subnet["Gateway"].as_str().and_then(|address| address.parse().ok());
        listed.or_else(|| {
            let (network, _) = subnet["Subnet"].as_str()?.split_once('/')?;
            let network: Ipv4Addr = network.parse().ok()?;
            Some(Ipv4Addr::from(u32::from(network) + 1))
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_parsed_from_docker_inspect() {
        let answer = json!([{
            "Id": "0a1b", "RestartCount": 2,
            "Config": {"Labels": {"com.docker.compose.service": "nbd-lb-1"}},
            "State": {"Status": "running", "Running": true, "Pid": 4711, "ExitCode": 0,
                "StartedAt": "2026-01-01T00:00:00Z", "Health": {"Status": "healthy", "Log": []}},
            "NetworkSettings": {"Networks": {
                "p_back": {"IPAddress": "172.19.0.4"}, "p_front": {"IPAddress": ""}}},
        }]);
        let found = Container::parse_all(&answer.to_string()).unwrap();
        let [container] = &found[..] else { panic!("{found:?}") };
        assert_eq!((container.service.as_str(), container.pid), ("nbd-lb-1", 4711));
        assert_eq!((container.health.as_str(), container.restarts), ("healthy", 2));
        assert_eq!(container.address_in("back"), Some(Ipv4Addr::new(172, 19, 0, 4)));
        assert_eq!(container.address_in("front"), None, "not connected at present");
        assert!(Container::parse_all(r#"[{"Id": "x"}]"#).is_err());
    }

    #[test]
    fn timestamps_have_nanosecond_precision() {
        let moment = UNIX_EPOCH + Duration::new(1_795_761_873, 7_000_009);
        assert_eq!(timestamp(moment), "1795761873.007000009");
    }

    #[test]
    fn the_gateway_defaults_to_the_first_address() {
        let with = |config: Value| gateway(&json!([{"IPAM": {"Config": [config]}}]));
        let first = Some(Ipv4Addr::new(172, 17, 0, 1));
        assert_eq!(with(json!({"Subnet": "172.17.0.0/16"})), first);
        assert_eq!(with(json!({"Subnet": "172.17.0.0/16", "Gateway": "172.17.0.1"})), first);
        let other = Some(Ipv4Addr::new(10, 0, 0, 254));
        assert_eq!(with(json!({"Subnet": "10.0.0.0/24", "Gateway": "10.0.0.254"})), other);
        assert_eq!(with(json!({"Subnet": "fd00::/64"})), None);
    }
}
