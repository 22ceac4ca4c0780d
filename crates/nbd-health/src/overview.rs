//! Collects the status of shards and nodes, and converts it into API resources.

mod addresses;
mod balancers;
mod capacity;
mod give_up;
mod health;
mod machines;
mod majority;
pub mod placement;
mod removal;
mod repair;
mod restart;
mod splits;
mod survival;
mod upgrade;
pub mod volume_health;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_api::time::from_millis;
use nbd_api::{
    ClusterHealth, HealthStatus, Member, MemberRole, Node, NodeShard, NodeState, Plan, RepairState,
    Resync, Shard, ShardHealth,
};
use nbd_model::{ClusterMap, ShardId, Term};
use nbd_rpc::v1;
use nbd_rpc::v1::status_reply::Role;

pub use self::machines::Machines;
pub use self::warnings::access::AccessView;
use self::warnings::clocks::{ClockOffset, RoundTrip};
use self::warnings::configuration::OwnConfiguration;
use crate::cluster::{CallError, Cluster, Denial, NewShard, fan_out};

/// A snapshot of the status of shards and nodes.
#[derive(Debug, Default)]
pub struct Overview {
    /// The reply of each queried shard.
    pub shards: BTreeMap<ShardId, Result<v1::GetShardReply, CallError>>,
    /// The nodes that host the queried shards or are configured for them, by name.
    pub nodes: BTreeMap<String, NodeView>,
    /// The nodes that should vote in each queried shard.
    pub configured: BTreeMap<ShardId, Vec<String>>,
    /// Whether all shards were queried.
    pub(crate) is_whole: bool,
    /// Whether the nodes are asked what takes their space.
    pub with_space: bool,
    pub(crate) new_shards: BTreeMap<ShardId, NewShard>,
    pub map: Option<Arc<ClusterMap>>,
    pub machines: Machines,
    /// `None` unless the planner was asked, and has answered.
    pub plan: Option<Plan>,
    /// `None` unless the map has an access record, and the control APIs were asked.
    pub access: Option<AccessView>,
    /// The warnings about jobs, repositories and receivers.
    pub of_records: Vec<nbd_api::HealthWarning>,
    pub(crate) own_configuration: OwnConfiguration,
    pub own_tls: Option<v1::TlsStatus>,
    /// The cluster that has removed the machine of this control API.
    pub removed_from: Option<String>,
    pub token_file_error: Option<String>,
    pub lacks_token_file: bool,
    pub has_project_tokens: bool,
}

/// The result of querying one node.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The address that was queried.
    pub grpc: String,
    /// The node's status, or why it is unreachable.
    pub answer: Result<v1::GetNodeReply, String>,
    /// `None` if the node does not report its time.
    pub(crate) clock: Option<ClockOffset>,
    /// The node runs, but it and this control API do not accept each other's certificates.
    pub(crate) denial: Option<Denial>,
}

impl Overview {
    /// Queries only the shards, with the timeout `time` for each.
    pub(crate) async fn of_shards(
        cluster: &Cluster,
        shards: impl IntoIterator<Item = ShardId>,
        time: Duration,
    ) -> Self {
        let replies = fan_out(shards, |shard| {
            let cluster = cluster.clone();
            async move { (shard, cluster.shard(shard, time).await) }
        })
        .await;
        let is_whole = replies.len() == cluster.shards().ids().len();
        Self { is_whole, ..Self::of_replies(cluster, replies) }
    }

    /// Like `of_shards`, and also finds the shards of unknown splits.
    pub async fn of_all_shards(cluster: &Cluster, time: Duration) -> Self {
        let replies = cluster.ask_all(|cluster, to| async move { cluster.shard(to, time).await });
        Self { is_whole: true, ..Self::of_replies(cluster, replies.await) }
    }

    fn of_replies(
        cluster: &Cluster,
        replies: Vec<(ShardId, Result<v1::GetShardReply, CallError>)>,
    ) -> Self {
        let shards: BTreeMap<_, _> = replies.into_iter().collect();
        let config = cluster.config();
        let follows_map = cluster.followed_map().is_some();
        let configured = shards.iter().map(|(shard, reply)| match reply {
            Ok(reply) if follows_map => (*shard, placement::intended_voters(reply)),
            _ => (*shard, config.replicas(*shard).iter().map(ToString::to_string).collect()),
        });
        let configured = configured.collect();
        let own_configuration = OwnConfiguration::of(cluster);
        let (map, new_shards) = (cluster.map(), cluster.new_shards());
        let machines = Machines::of(cluster);
        Self { shards, configured, new_shards, map, machines, own_configuration, ..Self::default() }
    }

    /// Queries the shards and then their nodes.
    pub async fn of(
        cluster: &Cluster,
        shards: impl IntoIterator<Item = ShardId>,
        time: Duration,
    ) -> Self {
        let mut overview = Self::of_shards(cluster, shards, time).await;
        overview.ask_nodes(cluster).await;
        overview
    }

    async fn ask_nodes(&mut self, cluster: &Cluster) {
        let with_space = self.with_space;
        let replies = fan_out(self.addresses(cluster), |(name, grpc)| {
            let cluster = cluster.clone();
            async move {
                let round_trip = RoundTrip::begin();
                let (answer, denial) = cluster.node_or_denial(&name, &grpc, with_space).await;
                let answer = answer.and_then(|reply| {
                    if reply.node == name {
                        Ok(reply)
                    } else {
                        Err(format!("at {grpc} is node {}", reply.node))
                    }
                });
                let facts = answer.as_ref().ok().and_then(|reply| reply.facts.as_ref());
                let clock = facts.map(|facts| round_trip.end(facts.now_ms));
                (name, NodeView { grpc, answer, clock, denial })
            }
        });
        self.nodes = replies.await.into_iter().collect();
    }

    /// Queries all shards and nodes.
    pub async fn of_all(cluster: &Cluster, time: Duration) -> Self {
        let mut overview = Self::of_all_shards(cluster, time).await;
        overview.ask_nodes(cluster).await;
        overview
    }

    /// Like [`of_all`](Self::of_all), and the nodes say what takes their space.
    pub async fn with_space(cluster: &Cluster, time: Duration) -> Self {
        let mut overview = Self { with_space: true, ..Self::of_all_shards(cluster, time).await };
        overview.ask_nodes(cluster).await;
        overview
    }

    /// The gRPC address of each node of the queried shards.
    pub fn addresses(&self, cluster: &Cluster) -> BTreeMap<String, String> {
        let config = cluster.config();
        let mut addresses = BTreeMap::new();
        for name in self.configured.values().flatten() {
            addresses.extend(cluster.configured_address(name).map(|grpc| (name.clone(), grpc)));
        }
        for reply in self.shards.values().flatten() {
            for replica in members(reply).filter_map(|member| member.replica.as_ref()) {
                if let Some(grpc) = cluster.address_of(replica) {
                    addresses.entry(replica.node.clone()).or_insert(grpc);
                }
            }
        }
        // An overview of all shards also includes the nodes without replicas.
        if self.is_whole {
            for node in config.nodes() {
                let grpc = || node.addresses.grpc.to_string();
                addresses.entry(node.name.to_string()).or_insert_with(grpc);
            }
        }
        addresses
    }

    /// The unreachable shards.
    pub fn missing(&self) -> Vec<u32> {
        let missing = self.shards.iter().filter(|(_, reply)| reply.is_err());
        missing.map(|(shard, _)| shard.0).collect()
    }

    /// The reachable shards and their replies.
    pub fn answering(&self) -> impl Iterator<Item = (ShardId, &v1::GetShardReply)> {
        self.shards.iter().filter_map(|(shard, reply)| Some((*shard, reply.as_ref().ok()?)))
    }

    /// The shards that `node` hosts. For unreachable shards, the configuration decides.
    pub fn shards_of(&self, node: &str) -> Vec<ShardId> {
        let hosted = |(shard, reply): &(&ShardId, &Result<v1::GetShardReply, CallError>)| {
            let configured = || self.configured.get(shard).is_some_and(|names| has(names, node));
            match reply {
                Ok(reply) => members(reply).any(|member| node_of(member) == node),
                Err(_) => configured(),
            }
        };
        self.shards.iter().filter(hosted).map(|(shard, _)| *shard).collect()
    }

    /// What the node reports about its replica of `shard`.
    fn replica_status(&self, node: &str, shard: ShardId) -> Option<&v1::StatusReply> {
        let reply = self.nodes.get(node)?.answer.as_ref().ok()?;
        reply.shards.iter().find(|hosted| hosted.shard == shard.0)?.status.as_ref()
    }

    /// The resync progress of the node's replica of `shard`.
    pub fn resync(&self, node: &str, shard: ShardId) -> Option<Resync> {
        let status = self.replica_status(node, shard)?;
        let v1::ResyncStatus { bytes_done, bytes_total, eta_ms, .. } = *status.resync.as_ref()?;
        let seconds_left = (eta_ms != 0).then(|| eta_ms.div_ceil(1000));
        Some(Resync { bytes_done, bytes_total, seconds_left })
    }

    /// The shard as an API resource. Returns `None` if the shard was not queried.
    pub fn shard(&self, shard: ShardId) -> Option<Result<Shard, CallError>> {
        Some(self.shards.get(&shard)?.as_ref().map(|r| self.view(shard, r)).map_err(Clone::clone))
    }

    fn view(&self, shard: ShardId, reply: &v1::GetShardReply) -> Shard {
        let at = reply.members.clone().unwrap_or_default();
        let members: Vec<_> =
            at.members.iter().map(|member| self.member(shard, at.leader, member)).collect();
        let reason = self.degraded_reason(shard, &members).filter(|_| !self.is_starting(shard));
        let (health, reason) = match (self.second_group(shard, Term(at.term)), reason) {
            (Some(reason), _) => (HealthStatus::Down, Some(reason)),
            (None, Some(reason)) => (HealthStatus::Degraded, Some(reason)),
            (None, None) => (HealthStatus::Ok, None),
        };
        Shard {
            shard: shard.0,
            parent: self.new_shards.get(&shard).map(|new| new.parent.0),
            health,
            reason,
            leader: leader(reply),
            term: at.term,
            committed: at.committed,
            volumes: reply.volumes,
            provisioned: reply.provisioned,
            allocated: reply.allocated,
            sessions: reply.sessions,
            writable: members.iter().filter_map(|member| member.writable).min(),
            copies: Some(self.shard_copies(shard, &members)),
            members,
        }
    }

    fn member(&self, shard: ShardId, leader: u64, member: &v1::Member) -> Member {
        let replica = member.replica.as_ref().map_or(0, |replica| replica.id);
        let node = node_of(member).to_owned();
        let role = match member.voter {
            _ if replica == leader => MemberRole::Leader,
            true => MemberRole::Voter,
            false => MemberRole::Learner,
        };
        let answer = self.nodes.get(&node).and_then(|node| node.answer.as_ref().ok());
        let writable = answer.map(|reply| reply.writable_bytes);
        let resync = self.resync(&node, shard).or_else(|| {
            let unknown = Resync { bytes_done: 0, bytes_total: 0, seconds_left: None };
            member.resyncing.then_some(unknown)
        });
        let (alive, lag) = (member.active, member.lag);
        let stalled = member.stalled && resync.is_none();
        let diverged = self.replica_status(&node, shard).is_some_and(|status| status.is_diverged);
        Member { replica, node, role, alive, lag, stalled, diverged, writable, resync }
    }

    /// The health of each queried shard.
    pub fn health(&self) -> ClusterHealth {
        if let Some(cluster) = &self.removed_from {
            return self.health_after_removal(cluster);
        }
        let down_nodes = |shard| self.down_nodes(shard).into_iter().map(str::to_owned).collect();
        let shards = self.shards.iter().map(|(shard, reply)| match reply {
            Err(_) if self.is_starting(*shard) => ShardHealth::new(shard.0, HealthStatus::Ok, None),
            Ok(reply) => {
                let Shard { health, reason, members, copies, .. } = self.view(*shard, reply);
                let repair = self.repair(*shard, &members);
                let is_waiting = repair == Some(RepairState::Waiting);
                ShardHealth {
                    spare_voters: Some(majority::spare_voters(&members)),
                    advice: self.advice(*shard, &members),
                    down_nodes: down_nodes(*shard),
                    copies,
                    repair,
                    repair_in_seconds: self.repair_in_seconds(*shard).filter(|_| is_waiting),
                    ..ShardHealth::new(shard.0, health, reason)
                }
            }
            Err(error) => {
                let reason = self.missing_majority(*shard).or_else(|| Some(error.to_string()));
                ShardHealth {
                    advice: Some(self.advice_without_majority(*shard)),
                    down_nodes: down_nodes(*shard),
                    ..ShardHealth::new(shard.0, HealthStatus::Down, reason)
                }
            }
        });
        let shards: Vec<_> = shards.collect();
        let status = shards.iter().map(|shard| shard.status).max().unwrap_or(HealthStatus::Ok);
        let survives = self.survives().filter(|_| status != HealthStatus::Down);
        ClusterHealth {
            status,
            shards,
            warnings: self.warnings(),
            copies: self.copies(),
            survives,
            never_backed_up: Some(self.never_backed_up()).filter(|count| *count > 0),
            disk_outages: self.disk_outages(),
        }
    }

    /// Like [`health`](Self::health), but only checks that each shard has a reachable leader.
    pub fn leaders(&self) -> ClusterHealth {
        let shards: Vec<_> = self
            .shards
            .iter()
            .map(|(shard, reply)| {
                let error = reply.as_ref().err().filter(|_| !self.is_starting(*shard));
                let reason = error.map(ToString::to_string);
                let down = reason.is_some();
                let status = if down { HealthStatus::Down } else { HealthStatus::Ok };
                ShardHealth::new(shard.0, status, reason)
            })
            .collect();
        let status = shards.iter().map(|shard| shard.status).max().unwrap_or(HealthStatus::Ok);
        ClusterHealth {
            status,
            shards,
            warnings: Vec::new(),
            copies: Vec::new(),
            survives: None,
            never_backed_up: None,
            disk_outages: Vec::new(),
        }
    }

    /// The size of a node's volumes in percent of the space that it has for them, used or free.
    /// Returns the highest value of all nodes.
    pub fn provisioned_percent(&self) -> Option<u64> {
        let mut sums = BTreeMap::<&str, (u128, u128)>::new();
        for (_, reply) in self.answering() {
            for member in members(reply) {
                let (provisioned, allocated) = sums.entry(node_of(member)).or_default();
                *provisioned += u128::from(reply.provisioned);
                *allocated += u128::from(reply.allocated);
            }
        }
        let percents = self.reports().filter_map(|(node, reply)| {
            let (provisioned, allocated) = sums.get(node)?;
            (provisioned * 100).checked_div(allocated + u128::from(reply.writable_bytes))
        });
        percents.max().map(|percent| u64::try_from(percent).unwrap_or(u64::MAX))
    }

    /// Whether all reachable shards of the node have cordoned it. For a node without replicas, all
    /// reachable shards count.
    pub fn is_cordoned(&self, node: &str) -> bool {
        let node_shards = self.shards_of(node);
        let mut cordons = self
            .answering()
            .filter(|(shard, _)| node_shards.is_empty() || node_shards.contains(shard))
            .map(|(_, reply)| has(&reply.cordoned, node))
            .peekable();
        cordons.peek().is_some() && cordons.all(|cordoned| cordoned)
    }

    /// Whether any reachable shard has cordoned the node.
    pub fn is_cordoned_somewhere(&self, node: &str) -> bool {
        self.answering().any(|(_, reply)| has(&reply.cordoned, node))
    }

    /// The node as an API resource, if it exists.
    pub fn node(&self, name: &str) -> Option<Node> {
        let NodeView { grpc, answer, .. } = self.nodes.get(name)?;
        let report = answer.as_ref().ok();
        Some(Node {
            node: name.to_owned(),
            machine: Some(self.machine_name(name, grpc)),
            state: if report.is_some() { NodeState::Up } else { NodeState::Down },
            reason: answer.as_ref().err().cloned(),
            cordoned: self.is_cordoned(name),
            version: report.map(|reply| reply.version.clone()),
            started: report.and_then(|reply| from_millis(reply.started_ms)),
            disk: report.map(|reply| reply.disk_bytes),
            disk_free: report.map(|reply| reply.disk_free_bytes),
            writable: report.map(|reply| reply.writable_bytes),
            grpc: grpc.clone(),
            shards: self.replicas_on(name, report),
            zone: self.map_node(name).map(|node| node.zone.to_string()),
            down_since: None,
            encrypted: report.and_then(|reply| reply.disk_encrypted),
            leaving: self.map_node(name).is_some_and(|node| node.is_leaving),
            fill_percent: report.and_then(|reply| {
                let used = reply.disk_bytes.saturating_sub(reply.writable_bytes);
                used.saturating_mul(100).checked_div(reply.disk_bytes)
            }),
        })
    }

    /// The replicas on a node. A leader's view takes precedence over the node's own report.
    fn replicas_on(&self, node: &str, report: Option<&v1::GetNodeReply>) -> Vec<NodeShard> {
        let mut replicas = BTreeMap::new();
        for hosted in report.iter().flat_map(|reply| &reply.shards) {
            let status = hosted.status.clone().unwrap_or_default();
            let role = match status.role() {
                Role::Leader => MemberRole::Leader,
                Role::Follower | Role::Candidate => MemberRole::Voter,
                Role::Learner => MemberRole::Learner,
                Role::Forming | Role::Removed | Role::Unspecified => continue,
            };
            let replica = status.me.map_or(0, |me| me.id);
            replicas.insert(hosted.shard, NodeShard { shard: hosted.shard, replica, role });
        }
        for (shard, reply) in self.answering() {
            replicas.remove(&shard.0);
            let leader = reply.members.as_ref().map_or(0, |members| members.leader);
            for member in members(reply).filter(|member| node_of(member) == node) {
                let Member { replica, role, .. } = self.member(shard, leader, member);
                replicas.insert(shard.0, NodeShard { shard: shard.0, replica, role });
            }
        }
        replicas.into_values().collect()
    }
}

pub fn members(reply: &v1::GetShardReply) -> impl Iterator<Item = &v1::Member> {
    reply.members.iter().flat_map(|members| &members.members)
}

pub fn member(reply: &v1::GetShardReply, replica: u64) -> Option<&v1::Member> {
    let has_id = |member: &&v1::Member| member.replica.as_ref().is_some_and(|r| r.id == replica);
    members(reply).find(has_id)
}

/// The name of the node that hosts `member`.
pub fn node_of(member: &v1::Member) -> &str {
    member.replica.as_ref().map_or("", |replica| &replica.node)
}

/// The node that leads the shard.
pub fn leader(reply: &v1::GetShardReply) -> Option<String> {
    let leader = member(reply, reply.members.as_ref()?.leader)?;
    Some(node_of(leader).to_owned())
}

fn has(names: &[String], name: &str) -> bool {
    names.iter().any(|other| other == name)
}
