//! Determines which replica of a shard this node is, before the shard's group starts.
//!
//! A formed data directory stores its replica id. A fresh directory must not guess. The node may
//! have lost an earlier disk, and the group may rely on the votes and entries on that disk. So the
//! node asks all founders, which are the nodes configured for the shard:
//!
//! | answers | decision |
//! | --- | --- |
//! | a formed node lists this founder id and directory as a member | adopt that node's formation |
//! | a formed node does not list them | [`join`](crate::members::join) under a new id |
//! | all are fresh, twice in a row, with the same directories | form a new group |
//! | anything else | ask again |
//!
//! A node whose configuration has the cluster ID never forms a new group, because that cluster
//! exists already. Nor does a node that follows the map: the shard may have left its founders.
//!
//! Two rounds are necessary, because an answer may be stale when the last one arrives. The second
//! round proves that every node was still fresh after all directories existed. So no node can have
//! voted with a directory that was wiped since.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_map::MapFollower;
use nbd_model::{
    FormatLevel, Formation, Lineage, Membership, NodeName, ReplicaAddresses, ReplicaId,
    ReplicaInfo, ReplicaRegistration, ShardId,
};
use nbd_net::Backoff;
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::{CheckpointHandle, JobError};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::{directory_from_bytes, directory_to_bytes, node_name, replica_id};
use nbd_rpc::known_cluster::{id_to_wire, parse_id};
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::{Channels, KnownCluster, MESSAGE_BYTES_MAX, Security, v1, with_timeout};
use nbd_service::LiveCluster;
use nbd_service::tasks::TaskSet;
use nbd_service::workers::run_blocking;
use nbd_store::{AssignedIdFile, FormError, ShardReader};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;
use tracing::{info, warn};

use crate::members::invitation::Invitation;
use crate::members::obstacles::Obstacles;

/// Timeout of a formation call, which is only a look-up.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial retry delay. Doubles after each attempt.
const RETRY_MIN: Duration = Duration::from_millis(100);

const RETRY_MAX: Duration = Duration::from_secs(2);

/// Interval between log lines while the node waits for other founders.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a node with the key `cluster_id` waits.
pub(crate) const NO_NEW_CLUSTER: &str = "the data directory is empty, and cluster_id forbids a new \
    cluster: mount the data disk, or start the nodes that have data; to create a new cluster, \
    remove cluster_id";

/// The identity that this node presents to other nodes.
#[derive(Debug, Clone)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: KnownCluster,
    pub(crate) node: NodeName,
    /// The random id of the data directory.
    pub(crate) directory: u128,
    /// The addresses that the node advertises.
    pub(crate) addresses: ReplicaAddresses,
    /// The highest format level that the node supports.
    pub(crate) level_max: FormatLevel,
}

/// The nodes configured for a shard, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Founders {
    /// Name and gRPC address of each node. The founder id is the position, counted from 1.
    pub(crate) nodes: Vec<(NodeName, String)>,
}

/// Connections for calls of [`v1::admin_client`].
#[derive(Debug)]
pub(crate) struct AdminPeers {
    channels: Channels,
}

impl AdminPeers {
    pub(crate) fn new(security: &Security) -> Self {
        Self { channels: Channels::new(security) }
    }

    /// The same connections, for the calls of another service.
    pub(crate) fn channels(&self) -> Channels {
        self.channels.clone()
    }

    /// Returns a client for the node at `grpc` (host:port). The client connects on its first call.
    /// `node` is the name that the node must prove, or `None` if any node may answer.
    pub(crate) fn client(
        &self,
        node: Option<&NodeName>,
        grpc: &str,
    ) -> Result<AdminClient<Channel>, nbd_rpc::InvalidAddress> {
        Ok(AdminClient::new(self.channels.to(node, grpc)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}

impl NodeIdentity {
    /// Returns the address of `shard` for admin calls.
    pub(crate) fn address(&self, shard: ShardId) -> Option<v1::ShardAddress> {
        let cluster = self.cluster.label(shard);
        Some(v1::ShardAddress { cluster, shard: shard.0, forwarded: false })
    }

    /// Asks who listens at `grpc`, over a new connection.
    pub(crate) async fn probe(
        &self,
        grpc: &str,
        time: Duration,
    ) -> Result<v1::GetMapReply, Status> {
        let cluster = self.cluster.node_label();
        let request = v1::GetMapRequest { cluster, version: u64::MAX, ..Default::default() };
        nbd_map::get_map(&Channels::new(self.cluster.security()), grpc, request, time).await
    }

    pub(crate) fn registration(&self) -> ReplicaRegistration {
        ReplicaRegistration {
            node: self.node.clone(),
            directory: self.directory,
            addresses: self.addresses.clone(),
        }
    }

    /// Describes this node as the replica `id`. An unformed replica has no id.
    pub(crate) fn to_wire(&self, id: Option<ReplicaId>) -> v1::ReplicaInfo {
        v1::ReplicaInfo {
            id: id.map_or(0, ReplicaId::get),
            node: self.node.to_string(),
            directory: directory_to_bytes(self.directory),
            addresses: Some(addresses_to_wire(&self.addresses)),
            level_max: self.level_max.get(),
        }
    }
}

pub(crate) fn addresses_to_wire(addresses: &ReplicaAddresses) -> v1::NodeAddresses {
    let ReplicaAddresses { nbd, grpc, http } = addresses.clone();
    v1::NodeAddresses { nbd, grpc, http }
}

pub(crate) fn info_to_wire(info: &ReplicaInfo) -> v1::ReplicaInfo {
    v1::ReplicaInfo {
        id: info.id.get(),
        node: info.node.to_string(),
        directory: directory_to_bytes(info.directory),
        addresses: Some(addresses_to_wire(&info.addresses)),
        level_max: 0,
    }
}

/// Parses the description of a replica, and ignores its id.
pub(crate) fn registration_from_wire(
    info: v1::ReplicaInfo,
) -> Result<ReplicaRegistration, CallRefusal> {
    let v1::NodeAddresses { nbd, grpc, http } =
        info.addresses.ok_or(CallRefusal::Malformed("a replica has no addresses"))?;
    let addresses = ReplicaAddresses { nbd, grpc, http };
    if !addresses.is_bounded() {
        return Err(CallRefusal::Malformed("an address is too long"));
    }
    let (node, directory) = (node_name(&info.node)?, directory_from_bytes(&info.directory)?);
    Ok(ReplicaRegistration { node, directory, addresses })
}

pub(crate) fn info_from_wire(info: v1::ReplicaInfo) -> Result<ReplicaInfo, CallRefusal> {
    let id = replica_id(info.id)?;
    let ReplicaRegistration { node, directory, addresses } = registration_from_wire(info)?;
    Ok(ReplicaInfo { id, node, directory, addresses })
}

pub(crate) fn record_to_wire(formation: &Formation) -> v1::FormationRecord {
    v1::FormationRecord {
        voters: formation.membership.voters().iter().map(|id| id.get()).collect(),
        learners: formation.membership.learners().iter().map(|id| id.get()).collect(),
        replicas: formation.replicas.iter().map(info_to_wire).collect(),
        next_replica: formation.next_replica,
        format_level: formation.level.get(),
        cluster_id: id_to_wire(formation.cluster_id),
        lineage: formation.lineage.encode().into(),
    }
}

/// Parses a formation. `replica` is the id of the replica that it belongs to.
pub(crate) fn record_from_wire(
    record: v1::FormationRecord,
    replica: ReplicaId,
) -> Result<Formation, CallRefusal> {
    let ids = |ids: Vec<u64>| ids.into_iter().map(replica_id).collect::<Result<Vec<_>, _>>();
    let replicas = record.replicas.into_iter().map(info_from_wire);
    let membership = Membership::new(ids(record.voters)?, ids(record.learners)?)
        .ok_or(CallRefusal::Malformed("a replica is voter and learner"))?;
    Ok(Formation {
        replica,
        membership,
        replicas: replicas.collect::<Result<_, _>>()?,
        next_replica: record.next_replica,
        level: FormatLevel::reported(record.format_level),
        cluster_id: parse_id(&record.cluster_id)?,
        lineage: Lineage::decode(&record.lineage)
            .ok_or(CallRefusal::Malformed("a malformed lineage"))?
            .into(),
    })
}

/// The state that another founder has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
enum FounderState {
    Fresh(ReplicaRegistration),
    Formed(Formation),
}

#[derive(Debug, PartialEq, Eq)]
enum FormationDecision {
    Form(Formation),
    Join,
    AskAgain,
}

/// The answers of one round, by founder id.
type FounderStates = BTreeMap<ReplicaId, FounderState>;

/// Implements the table in the module documentation. `others` has the ids of the other founders,
/// and `last` has the answers of the previous round.
fn decide(
    my_id: ReplicaId,
    me: &ReplicaRegistration,
    others: &[ReplicaId],
    last: &FounderStates,
    now: &FounderStates,
) -> FormationDecision {
    let mut found = None;
    for state in now.values() {
        if let FounderState::Formed(formation) = state {
            let is_me = |known: &ReplicaInfo| known.id == my_id && known.directory == me.directory;
            // A registration is not enough, because a raise of the level prepares only members.
            if !formation.replicas.iter().any(is_me) || !formation.membership.contains(my_id) {
                return FormationDecision::Join;
            }
            found = Some(Formation { replica: my_id, ..formation.clone() });
        }
    }
    if let Some(formation) = found {
        return FormationDecision::Form(formation);
    }
    if now.len() < others.len() || (now != last && !others.is_empty()) {
        return FormationDecision::AskAgain;
    }
    let mut replicas = vec![with_id(my_id, me.clone())];
    for (id, state) in now {
        if let FounderState::Fresh(registration) = state {
            replicas.push(with_id(*id, registration.clone()));
        }
    }
    replicas.sort_by_key(|replica| replica.id);
    let next_replica = replicas.len() as u64 + 1;
    let membership = Membership::of_voters(replicas.iter().map(|replica| replica.id));
    // Founders decide independently, so only the log can agree on a higher level.
    let (replica, level, cluster_id) = (my_id, FormatLevel::FIRST, None);
    let formation = Formation {
        replica,
        membership,
        replicas,
        next_replica,
        level,
        cluster_id,
        lineage: Arc::default(),
    };
    FormationDecision::Form(formation)
}

pub(crate) fn with_id(id: ReplicaId, registration: ReplicaRegistration) -> ReplicaInfo {
    let ReplicaRegistration { node, directory, addresses } = registration;
    ReplicaInfo { id, node, directory, addresses }
}

/// Why a shard was not formed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormationError {
    #[error("the node is stopping")]
    Stopped,
    /// The store did not save the formation.
    #[error(transparent)]
    Store(#[from] JobError<FormError>),
    #[error("shard {0} is not configured with this node")]
    NotFounder(ShardId),
    #[error("cannot write the file cluster-id: {0}")]
    AssignedId(std::io::Error),
}

/// Forms the shards of a node.
#[derive(Debug, Clone)]
pub(crate) struct ShardFormer {
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) live: LiveCluster,
    pub(crate) invitation: Invitation,
    pub(crate) checkpoints: CheckpointHandle,
    pub(crate) obstacles: Obstacles,
    pub(crate) assigned_id: AssignedIdFile,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

impl ShardFormer {
    /// Returns the stored formation, or determines and stores a new one. Waits for the other
    /// founders without a timeout.
    pub(crate) async fn form(
        &self,
        reader: &ShardReader,
        founders: &Founders,
    ) -> Result<Formation, FormationError> {
        if let Some(formation) = reader.formation() {
            return Ok(formation);
        }
        let shard = reader.shard();
        let formation = tokio::select! {
            () = self.stop.cancelled() => return Err(FormationError::Stopped),
            found = self.discover(shard, founders) => found?,
        };
        let cluster = &self.identity.cluster;
        if let Some(id) = cluster.pinned().filter(|_| cluster.is_copy()) {
            // The formation has the ID of the original cluster, so the file must exist first.
            let file = self.assigned_id.clone();
            run_blocking(move || file.write(id)).await.map_err(FormationError::AssignedId)?;
        }
        while let Err(error) = self.checkpoints.form(shard, formation.clone()).await {
            if !matches!(error, JobError::Refused(FormError::Overlaps(_))) {
                return Err(error.into());
            }
            info!(%shard, %error, "cannot join the group yet");
            tokio::time::sleep(RETRY_MAX).await;
        }
        let (replica, members) = (formation.replica, formation.replicas.len());
        info!(%shard, %replica, members, "shard formed");
        Ok(formation)
    }

    async fn discover(
        &self,
        shard: ShardId,
        founders: &Founders,
    ) -> Result<Formation, FormationError> {
        if only_joins(&self.live, &self.identity.node) {
            return Ok(self.join(shard, &[]).await);
        }
        let mut others: Vec<(ReplicaId, NodeName, String)> = Vec::new();
        let mut my_id = None;
        for (id, (node, grpc)) in (1..).filter_map(ReplicaId::new).zip(&founders.nodes) {
            if *node == self.identity.node {
                my_id = Some(id);
            } else {
                others.push((id, node.clone(), grpc.clone()));
            }
        }
        let my_id = my_id.ok_or(FormationError::NotFounder(shard))?;
        let (me, ids) = (self.identity.registration(), others.iter().map(|(id, ..)| *id));
        let ids: Vec<ReplicaId> = ids.collect();
        let (mut last, mut refusals, mut logged) = (FounderStates::new(), BTreeMap::new(), None);
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        loop {
            let now = self.ask_all(shard, founders, &others, &mut refusals).await;
            let is_new = now.values().all(|state| matches!(state, FounderState::Fresh(_)));
            if is_new && now.len() == ids.len() && now == last {
                // The founders are about to form. Other nodes of the file may have a map by now.
                MapFollower::new(self.live.clone(), self.identity.cluster.clone()).ask_all().await;
            }
            if only_joins(&self.live, &self.identity.node) {
                self.obstacles.clear(shard);
                return Ok(self.join(shard, &[]).await);
            }
            if is_new && self.identity.cluster.pinned().is_some() {
                self.obstacles.set(shard, NO_NEW_CLUSTER);
                tokio::time::sleep(backoff.next_delay()).await;
                continue;
            }
            self.obstacles.clear(shard);
            match decide(my_id, &me, &ids, &last, &now) {
                FormationDecision::Form(formation) => {
                    if is_new {
                        self.raise_new_shard(shard, founders);
                    }
                    return Ok(formation);
                }
                FormationDecision::Join => {
                    info!(%shard, "the group has formed without this directory: joining it");
                    let contacts: Vec<String> = others.into_iter().map(|(.., at)| at).collect();
                    return Ok(self.join(shard, &contacts).await);
                }
                // All founders answered, so the second round can start at once.
                FormationDecision::AskAgain if now.len() == ids.len() => last = now,
                FormationDecision::AskAgain => {
                    if logged.is_none_or(|at: Instant| at.elapsed() >= LOG_INTERVAL) {
                        logged = Some(Instant::now());
                        let missing = others.iter().filter(|(id, ..)| !now.contains_key(id));
                        let missing: Vec<&str> =
                            missing.map(|(_, node, _)| node.as_str()).collect();
                        info!(%shard, ?missing, "waiting for all nodes to form the group");
                    }
                    last = now;
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Asks all other founders concurrently, and returns the usable answers. Logs a refusal only if
    /// it differs from the node's previous one in `refusals`.
    async fn ask_all(
        &self,
        shard: ShardId,
        founders: &Founders,
        others: &[(ReplicaId, NodeName, String)],
        refusals: &mut BTreeMap<ReplicaId, String>,
    ) -> FounderStates {
        let nodes: Vec<String> = founders.nodes.iter().map(|(node, _)| node.to_string()).collect();
        let mut asked = TaskSet::new();
        for (id, node, grpc) in others.iter().cloned() {
            let request = v1::FormationRequest {
                to: self.identity.address(shard),
                node: self.identity.node.to_string(),
                nodes: nodes.clone(),
            };
            let client = self.peers.client(Some(&node), &grpc);
            asked.spawn(async move {
                let answer = async {
                    let mut client =
                        client.map_err(|error| Status::invalid_argument(error.to_string()))?;
                    let reply = client.formation(with_timeout(CALL_TIMEOUT, request)).await?;
                    Ok::<_, Status>(parse_reply(&node, reply.into_inner())?)
                };
                (id, answer.await)
            });
        }
        let mut answers = FounderStates::new();
        for (id, answer) in asked.join_all().await {
            match answer {
                Ok(state) => _ = answers.insert(id, state),
                Err(status) if nbd_rpc::is_refusal(&status) => {
                    let refusal = status.message().to_owned();
                    if refusals.get(&id) != Some(&refusal) {
                        warn!(%shard, refusal, "cannot form the group");
                        refusals.insert(id, refusal);
                    }
                }
                // The node has probably not started yet.
                Err(_) => {}
            }
        }
        answers
    }
}

/// Whether this node must neither form a shard, nor help other founders to do so.
pub(crate) fn only_joins(live: &LiveCluster, node: &NodeName) -> bool {
    let is_removed = || live.map().is_some_and(|map| map.is_removed(node));
    live.follows_map() && !(is_planted(Fault::FoundersFormAgain) && is_removed())
}

/// Parses a founder's reply, and checks that it comes from `node`.
fn parse_reply(node: &NodeName, reply: v1::FormationReply) -> Result<FounderState, CallRefusal> {
    let me = reply.me.ok_or(CallRefusal::Malformed("a node's reply lacks its identity"))?;
    if me.node != node.as_str() {
        return Err(CallRefusal::Node { found: node.to_string(), expected: node_name(&me.node)? });
    }
    match reply.formed {
        None => Ok(FounderState::Fresh(registration_from_wire(me)?)),
        Some(record) => {
            let id = replica_id(me.id)?;
            Ok(FounderState::Formed(record_from_wire(record, id)?))
        }
    }
}

/// Builds this node's reply to a formation call. `removed` means that the group has removed the
/// local replica.
pub(crate) fn formation_reply(
    identity: &NodeIdentity,
    formation: Option<&Formation>,
    removed: bool,
) -> v1::FormationReply {
    v1::FormationReply {
        me: Some(identity.to_wire(formation.map(|formation| formation.replica))),
        formed: formation.map(record_to_wire),
        rejoins: removed,
    }
}

/// Fails if the caller's list of founders differs from the local one.
pub(crate) fn check_founders(asked_for: &[String], mine: &Founders) -> Result<(), Status> {
    let same = asked_for.iter().map(String::as_str).eq(mine.nodes.iter().map(|(n, _)| n.as_str()));
    if same {
        return Ok(());
    }
    let mine: Vec<&str> = mine.nodes.iter().map(|(node, _)| node.as_str()).collect();
    let text = format!("the shard is configured with {asked_for:?} there, and with {mine:?} here");
    Err(Status::failed_precondition(text))
}

#[cfg(test)]
mod tests;
