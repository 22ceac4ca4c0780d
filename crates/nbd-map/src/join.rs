//! The flag `--join`, with which a process learns its configuration from the nodes.

use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use nbd_model::{ClusterId, ClusterMap, ClusterName};
use nbd_net::{Connector, own_address};
use nbd_rpc::{BoxFuture, CONNECT_TIMEOUT, Channels, OwnRole, Security, is_denied, reason, v1};
use nbd_service::cluster::{CLUSTER_DEFAULT, JOINED_GRPC_PORT};
use nbd_service::tasks::TaskSet;
use nbd_service::tls::Tls;
use nbd_service::{ClusterConfig, HostPort};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::get_map;

/// How long a step of joining is repeated. Enough for an election, or for a new cluster to make
/// its first map. Then the process exits, so that a mistake is noticed.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_WAIT: Duration = Duration::from_millis(250);

/// The flags with which each service joins a cluster. An empty value counts as none, because
/// compose passes unset variables so.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(skip)]
pub struct JoinFlags {
    /// The gRPC addresses of some running nodes. The process takes its configuration from their
    /// cluster, and ignores --cluster and NBD_SHARDS. The default port is 11002.
    #[arg(long, env = "NBD_JOIN", value_name = "ADDR[,ADDR]")]
    pub join: Option<String>,

    /// With --join: the name that the cluster must have. With --tls, a process needs it if its
    /// certificate does not name the cluster.
    #[arg(long, env = "NBD_CLUSTER", value_name = "NAME")]
    pub cluster_name: Option<String>,

    /// With --join: the ID that the cluster must have. A restored copy demands it.
    #[arg(long, env = "NBD_CLUSTER_ID", value_name = "ID")]
    pub cluster_id: Option<String>,
}

/// Where a process asks for its cluster, and which cluster it expects.
#[derive(Debug, Clone, Default)]
pub struct Join {
    pub addresses: Vec<HostPort>,
    pub name: Option<ClusterName>,
    pub id: Option<ClusterId>,
}

/// The cluster that a process joins.
#[derive(Debug, Clone)]
pub struct Found {
    pub config: ClusterConfig,
    pub map: ClusterMap,
}

/// Why a process has not found its cluster.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JoinError {
    #[error("{flag} is {value:?}: {problem}")]
    Flag { flag: &'static str, value: String, problem: String },
    #[error("cannot reach a node at {0}: {1}; give --join the gRPC address of a running node")]
    Unreachable(HostPort, String),
    #[error(
        "the cluster at {0} has no map yet: install this release on all nodes, start them, and \
         run `nbdctl cluster upgrade`"
    )]
    NoMap(HostPort),
    #[error(
        "cannot join through {0}: {1}; check --tls, its certificate from `nbdctl ca`, and \
         --cluster-name"
    )]
    Denied(HostPort, String),
    #[error(
        "the node at {0} belongs to another cluster: {1}; check --join, --cluster-name, \
         --cluster-id and a node's --data-dir"
    )]
    OtherCluster(HostPort, String),
}

impl JoinFlags {
    /// Returns `None` without `--join`.
    ///
    /// # Errors
    /// [`JoinError::Flag`].
    pub fn parse(&self) -> Result<Option<Join>, JoinError> {
        let addresses = self.join.iter().flat_map(|list| list.split(','));
        let addresses = addresses.map(str::trim).filter(|it| !it.is_empty()).map(|text| {
            let invalid =
                |problem| JoinError::Flag { flag: "--join", value: text.to_owned(), problem };
            HostPort::parse_with_default(text, JOINED_GRPC_PORT)
                .map_err(|error| invalid(error.to_string()))
        });
        let addresses: Vec<_> = addresses.collect::<Result<_, _>>()?;
        if addresses.is_empty() {
            return Ok(None);
        }
        let name = Self::value("--cluster-name", self.cluster_name.as_deref())?;
        let id = Self::value("--cluster-id", self.cluster_id.as_deref())?;
        Ok(Some(Join { addresses, name, id }))
    }

    /// Parses the value of `flag`, unless it is empty.
    ///
    /// # Errors
    /// [`JoinError::Flag`].
    pub fn value<T: FromStr<Err: Display>>(
        flag: &'static str,
        value: Option<&str>,
    ) -> Result<Option<T>, JoinError> {
        let Some(value) = value.map(str::trim).filter(|it| !it.is_empty()) else { return Ok(None) };
        let invalid = |problem| JoinError::Flag { flag, value: value.to_owned(), problem };
        value.parse().map(Some).map_err(|error: T::Err| invalid(error.to_string()))
    }
}

impl JoinError {
    const fn may_pass(&self) -> bool {
        matches!(self, Self::Unreachable(..) | Self::NoMap(_))
    }
}

impl Join {
    /// Asks until a node has a map, all nodes refuse, or [`JOIN_TIMEOUT`] has passed.
    #[must_use]
    pub fn find(&self, tls: Option<Tls>, role: OwnRole) -> BoxFuture<'_, Result<Found, JoinError>> {
        Box::pin(async move {
            let (began, mut is_logged) = (Instant::now(), false);
            loop {
                match self.ask(tls.clone(), role.clone()).await {
                    Err(why) if why.may_pass() && began.elapsed() < JOIN_TIMEOUT => {
                        if !std::mem::replace(&mut is_logged, true) {
                            info!(%why, "cannot join yet");
                        }
                    }
                    result => return result,
                }
                sleep(RETRY_WAIT).await;
            }
        })
    }

    /// Like [`Self::find`]. A process with a `stored` map of its cluster needs no answer, because
    /// the addresses may be years old.
    ///
    /// # Errors
    /// No map is stored, and no node has one.
    pub async fn find_or(
        &self,
        stored: Option<Found>,
        tls: Option<Tls>,
        role: OwnRole,
    ) -> Result<Found, JoinError> {
        let Some(stored) = stored else { return self.find(tls, role).await };
        let (name, id) = (Some(stored.config.name().clone()), stored.map.cluster);
        match (Self { name, id, ..self.clone() }).ask(tls, role.clone()).await {
            Ok(found) if found.map.version > stored.map.version => return Ok(found),
            Ok(_) => {}
            // Such a node has never joined, so its flag is a new mistake.
            Err(error @ JoinError::OtherCluster(..))
                if matches!(role, OwnRole::Node(_)) && !stored.map.placement.follows_map() =>
            {
                return Err(error);
            }
            Err(why @ JoinError::OtherCluster(..)) => {
                warn!(%why, "ignoring --join, and starting with the stored cluster map")
            }
            Err(why) => info!(%why, "starting with the stored cluster map"),
        }
        Ok(stored)
    }

    /// Asks each address once, and returns the newest map. The error is a refusal only if all nodes
    /// refuse, or if they belong to several clusters.
    #[must_use]
    pub fn ask(&self, tls: Option<Tls>, role: OwnRole) -> BoxFuture<'_, Result<Found, JoinError>> {
        Box::pin(async move {
            let security = self.security(tls, role);
            let (channels, mut calls) = (Channels::new(&security), TaskSet::new());
            // The name is compared here, because the process may not know it.
            let cluster = self.id.map(|id| format!("/{id}")).unwrap_or_default();
            let request = v1::GetMapRequest { cluster, ..Default::default() };
            for at in self.addresses.iter().cloned() {
                let timeout = security.connect_timeout();
                let call = get_map(&channels, &at.to_string(), request.clone(), timeout);
                calls.spawn(async move { (at, call.await) });
            }
            let (mut found, mut errors) = (Vec::<Found>::new(), Vec::new());
            for (at, reply) in calls.join_all().await {
                match self.check(at.clone(), reply) {
                    Ok(new) if found.iter().any(|it| it.map.cluster != new.map.cluster) => {
                        let why = "the addresses lead to several clusters".to_owned();
                        return Err(JoinError::OtherCluster(at, why));
                    }
                    Ok(new) => found.push(new),
                    Err(error) => errors.push(error),
                }
            }
            found.into_iter().max_by_key(|it| it.map.version).ok_or_else(|| {
                let rank = |it: &JoinError| (it.may_pass(), matches!(it, JoinError::NoMap(_)));
                errors.into_iter().max_by_key(rank).unwrap_or_else(|| JoinError::Flag {
                    flag: "--join",
                    value: String::new(),
                    problem: "give at least one address".to_owned(),
                })
            })
        })
    }

    /// This machine's end of a connection to the first node that answers.
    #[must_use]
    pub fn own_address(&self) -> BoxFuture<'_, Option<IpAddr>> {
        Box::pin(async move {
            let connector = Connector::default();
            for address in self.addresses.iter().map(ToString::to_string) {
                if let Ok(Ok(tcp)) = timeout(CONNECT_TIMEOUT, connector.connect(&address)).await {
                    return Some(own_address::lasting(tcp.local_addr().ok()?.ip().to_canonical()));
                }
            }
            None
        })
    }

    /// TLS verifies the cluster's name in the certificate of a node, before the node can tell it.
    fn security(&self, tls: Option<Tls>, role: OwnRole) -> Security {
        let certified = || tls.as_ref()?.certificate()?.cluster()?.parse().ok();
        let name = self.name.clone().or_else(certified).or_else(|| CLUSTER_DEFAULT.parse().ok());
        Security::new(tls, &name.expect("the default is a valid name"), role)
    }

    fn check(
        &self,
        at: HostPort,
        reply: Result<v1::GetMapReply, Status>,
    ) -> Result<Found, JoinError> {
        let reply = reply.map_err(|status| match (status.code(), at.clone(), reason(&status)) {
            (_, at, why) if is_denied(&status) => JoinError::Denied(at, why),
            (Code::Unimplemented, at, _) => JoinError::NoMap(at),
            (Code::FailedPrecondition, at, why) => JoinError::OtherCluster(at, why),
            (_, at, why) => JoinError::Unreachable(at, why),
        })?;
        if let Some(name) = self.name.as_ref().filter(|name| name.as_str() != reply.cluster) {
            let why = format!("its name is {:.64}, and not {name}", reply.cluster);
            return Err(JoinError::OtherCluster(at, why));
        }
        let found = ClusterMap::decode(&reply.map).and_then(|map| {
            Some(Found { config: ClusterConfig::from_map(reply.cluster.parse().ok()?, &map)?, map })
        });
        found.ok_or(JoinError::NoMap(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    fn parse(values: [&str; 3]) -> Result<Option<Join>, JoinError> {
        let [join, cluster_name, cluster_id] = values.map(|value| Some(value.to_owned()));
        JoinFlags { join, cluster_name, cluster_id }.parse()
    }

    /// What a process that expects the cluster `prod` makes of a reply.
    fn check(reply: Result<v1::GetMapReply, Status>) -> Result<Found, JoinError> {
        let join = parse(["a:2", "prod", ""]).unwrap().unwrap();
        join.check(join.addresses[0].clone(), reply)
    }

    fn reply(cluster: &str, map: &[u8]) -> v1::GetMapReply {
        v1::GetMapReply { cluster: cluster.into(), map: map.to_vec().into(), ..Default::default() }
    }

    #[test]
    fn empty_values_and_spaces_are_ignored() {
        assert!(JoinFlags::default().parse().unwrap().is_none());
        assert!(parse([" , ", "prod", ""]).unwrap().is_none());
        let join = parse(["a:1, [::1]:2,\r", " ", ""]).unwrap().unwrap();
        let addresses: Vec<_> = join.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["a:1", "[::1]:2"]);
        assert_eq!((join.name, join.id), (None, None));
    }

    #[test]
    fn an_invalid_value_is_named_with_its_flag() {
        for (values, start) in [
            (["a:1,b:99999", "", ""], "--join is \"b:99999\": "),
            (["a:1", "a/b", ""], "--cluster-name is \"a/b\": "),
            (["a:1", "", "xyz"], "--cluster-id is \"xyz\": "),
        ] {
            let error = parse(values).unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn the_map_of_the_expected_cluster_becomes_the_configuration() {
        let map = sample::map(1, 5);
        let found = check(Ok(reply("prod", &map.encode().unwrap()))).unwrap();
        assert_eq!(found.map, map);
        assert_eq!(found.config.nodes()[0].addresses.grpc.to_string(), "a:2");
    }

    #[test]
    fn only_a_refusal_ends_the_attempts() {
        let map = sample::map(1, 5).encode().unwrap();
        for (reply, message, may_pass) in [
            (Err(Status::unavailable("down")), "cannot reach a node at a:2: down", true),
            (Err(Status::unimplemented("")), "has no map yet", true),
            (Ok(reply("prod", &[])), "has no map yet", true),
            (Ok(reply("prod", &map[..map.len() / 2])), "has no map yet", true),
            (Err(Status::permission_denied("revoked")), "revoked; check --tls", false),
            (Err(Status::failed_precondition("other ID")), "another cluster: other ID", false),
            (Ok(reply("test", &map)), "its name is test, and not prod", false),
        ] {
            let error = check(reply).unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
            assert_eq!(error.may_pass(), may_pass, "{error}");
        }
    }

    #[test]
    fn a_host_alone_gets_the_port_of_a_joined_node() {
        let join = parse(["a,[::1]", "", ""]).unwrap().unwrap();
        let addresses: Vec<_> = join.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["a:11002", "[::1]:11002"]);
    }
}
