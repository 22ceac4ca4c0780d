//! Sends requests to a shard, wherever its leader is.
//!
//! ```text
//!  connection ──▶ SessionClient ─┬─ leader here ──▶ LocalAttachment ──▶ its group, its store
//!                  (pending       │
//!                   requests)     └─ leader there ─▶ RemoteAttachment ══ relay ══▶ its node
//! ```
//!
//! - [`ShardClient`]: commands and lookups that need no session.
//! - [`session`]: [`SessionClient`], which keeps a session attached across leader changes.
//! - [`remote`]: attachments over relays ([`nbd_relay`]). A [`LocalReplica`] provides local ones.
//! - [`follower`]: the link to a follower on this machine, for local reads.
//! - [`served`]: the clients of all shards. [`splits`]: follows a volume to another one.
//! - [`spare_relays`]: relays that are opened during an election.
//! - [`locality`]: how near this process is to the leader.
//! - [`status`]: a session's current leader, failovers and stalls.
//! - [`wire`]: the gRPC calls. [`links`]: their connections.
//!
//! A request holds its front end's byte budget until it is answered. A leader charges relayed
//! requests to a separate budget. With a single budget, two nodes that forward to each other could
//! deadlock.

mod follower;
mod links;
mod locality;
mod remote;
mod served;
mod session;
mod spare_relays;
mod splits;
mod status;
mod wire;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nbd_access::Principal;
use nbd_model::{FormatLevel, Outcome, Owner, ShardId, ShardOrigin, VolumeId, VolumeInfo, command};
use nbd_net::Backoff;
use nbd_planted::{Fault, is_planted};
use nbd_relay::Caller;
use nbd_service::Shutdown;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::info;

use self::spare_relays::SpareRelays;
use crate::finder::ShardStatus;
use crate::local::{
    Described, LocalReplica, SnapshotDescription, Subject, WriterReport, WriterState,
};
use crate::metrics::ShardMetrics;
use crate::route::{GroupStopped, LeaderAddress, Route, RunError};
use crate::time::unix_time_ms;

pub use links::NodeChannels;
pub use served::ServedShards;
pub use session::{SessionClient, SessionError, SessionEvent, Signal};

/// Timeout for a first attempt to reach a leader. A healthy leader answers within milliseconds, and
/// a leader without a majority steps down well before the timeout.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// Each attempt that times out doubles the timeout, up to this limit. An attempt may need a commit,
/// and slow disks would never finish one in time. A new leader ends the attempt at once.
const SLOW_ATTEMPT_MAX: Duration = Duration::from_secs(320);

/// Initial delay after a failed attempt, unless the route changes. Doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// Maximum delay between attempts. Bounds the extra failover time when a route update is late.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// How long a stopping process keeps trying to close a session. An open session costs memory until
/// it expires or its owner restarts.
const CLOSE_STOPPING_MAX: Duration = Duration::from_millis(500);

/// State shared by all shard clients of a process.
#[derive(Debug)]
pub struct ClusterAccess {
    /// Sent with every call, so that nodes of other clusters reject the call.
    pub cluster: nbd_rpc::KnownCluster,
    /// This incarnation of the process, recorded as the owner of its sessions.
    pub owner: Owner,
    /// The name of this node or load balancer. Shows operators which process serves a client.
    pub name: Arc<str>,
    /// The highest format level that this process supports. Leaders raise no shard above it while
    /// the process has clients.
    pub level_max: FormatLevel,
    /// Connections to the nodes.
    pub links: NodeChannels,
    pub shutdown: Shutdown,
}

/// Describes a session's client for operators, and for the revocation of access rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientInfo {
    /// The client's `host:port`, as seen by this process.
    pub address: String,
    /// The owner of the client's certificate, if the client uses TLS.
    pub certificate: Option<Principal>,
    /// When the client connected, in milliseconds since 1970.
    pub since_ms: u64,
}

impl ClientInfo {
    /// A client that has connected just now.
    #[must_use]
    pub fn now(address: &impl ToString) -> Self {
        Self { address: address.to_string(), certificate: None, since_ms: unix_time_ms() }
    }
}

/// The client of one shard. Its calls follow their subject through splits. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ShardClient {
    shard: ShardId,
    route: watch::Receiver<Route>,
    /// The replica in this process, if there is one.
    replica: Option<Arc<dyn LocalReplica>>,
    /// What the nodes report, in a process without a replica.
    status: Option<watch::Receiver<ShardStatus>>,
    access: Arc<ClusterAccess>,
    metrics: Arc<ShardMetrics>,
    spare_relays: Arc<SpareRelays>,
    /// The table that has handed this client out. Without it, no split can be followed.
    served: Option<ServedShards>,
}

impl ShardClient {
    /// Creates a client that follows `route` to the leader of `shard`. While the leader is local,
    /// the client calls `replica` directly.
    #[must_use]
    pub fn new(
        shard: ShardId,
        route: watch::Receiver<Route>,
        replica: Option<Arc<dyn LocalReplica>>,
        access: Arc<ClusterAccess>,
    ) -> Self {
        let metrics = Arc::new(ShardMetrics::new(shard));
        let spare_relays = Arc::default();
        Self { shard, route, replica, status: None, access, metrics, spare_relays, served: None }
    }

    /// Whether the shard is known to have no volume with `@` in its name. Needs no leader.
    pub(crate) fn excludes_at_names(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.excludes_at_names())
            || self.status.as_ref().is_some_and(|status| status.borrow().excludes_at_names)
    }

    pub(crate) const fn id(&self) -> ShardId {
        self.shard
    }

    pub(crate) const fn metrics(&self) -> &Arc<ShardMetrics> {
        &self.metrics
    }

    /// This process, as the owner of its sessions.
    pub(crate) fn owner(&self) -> Owner {
        self.access.owner
    }

    /// Runs a command at the leader and retries until there is an outcome. Use only for commands
    /// that are safe to apply twice. Waits indefinitely for a leader.
    ///
    /// # Errors
    /// The process is stopping.
    pub async fn run(&self, command: &Bytes) -> Result<Outcome, GroupStopped> {
        Ok(self.run_at_owner(command, Subject::Named).await?.1)
    }

    /// Like [`Self::run`], and also returns the shard that has run the command.
    pub(crate) async fn run_at_owner(
        &self,
        command: &Bytes,
        subject: Subject,
    ) -> Result<(Self, Outcome), GroupStopped> {
        self.at_owner(|shard, leader| async move { shard.run_at(leader, command, subject).await })
            .await
    }

    /// Like [`Self::run`], but asks `may_send` before each attempt. Gives `None` if it denies.
    pub(crate) async fn run_while(
        &self,
        command: &Bytes,
        may_send: impl Fn() -> bool,
    ) -> Result<Option<Outcome>, GroupStopped> {
        let answer = self.at_owner(|shard, leader| {
            let is_allowed = may_send();
            async move {
                if !is_allowed {
                    return Ok(None);
                }
                shard.run_at(leader, command, Subject::Named).await.map(Some)
            }
        });
        Ok(answer.await?.1)
    }

    async fn run_at(
        &self,
        leader: LeaderAddress,
        command: &Bytes,
        subject: Subject,
    ) -> Result<Outcome, RunError> {
        match self.replica_at(&leader) {
            Some(replica) => replica.run(command.clone(), subject).await,
            None => wire::run(self, &leader, command.clone(), subject).await,
        }
    }

    /// Looks up the current state of a volume by name, in the shard that owns `subject`. Also
    /// returns that shard. Waits indefinitely for a leader.
    ///
    /// # Errors
    /// The process is stopping.
    pub async fn describe(
        &self,
        name: &str,
        subject: Subject,
    ) -> Result<(Self, Described), GroupStopped> {
        self.at_owner(|shard, leader| async move { shard.describe_at(leader, name, subject).await })
            .await
    }

    /// Looks for a volume in this shard alone. Afterwards, the process knows the shards to which
    /// this one may have given the volume.
    pub(crate) async fn search(&self, name: &str) -> Result<Described, GroupStopped> {
        self.knowing_splits(|subject, leader| self.describe_at(leader, name, subject)).await
    }

    async fn describe_at(
        &self,
        leader: LeaderAddress,
        name: &str,
        subject: Subject,
    ) -> Result<Described, RunError> {
        match self.replica_at(&leader) {
            Some(replica) => replica.describe(name, subject).await,
            None => wire::describe(self, &leader, name, subject).await,
        }
    }

    /// See [`LocalReplica::describe_snapshot`]. Waits indefinitely for a leader.
    pub(crate) async fn describe_snapshot(
        &self,
        volume: VolumeId,
        name: &str,
    ) -> Result<Option<SnapshotDescription>, GroupStopped> {
        let answer = self.at_owner(|shard, leader| async move {
            match shard.replica_at(&leader) {
                Some(replica) => replica.describe_snapshot(volume, name).await,
                None => wire::describe_snapshot(&shard, &leader, volume, name).await,
            }
        });
        Ok(answer.await?.1)
    }

    /// See [`LocalReplica::writer`]. Waits indefinitely for a leader.
    pub(crate) async fn writer(&self, volume: VolumeId) -> Result<WriterState, GroupStopped> {
        let answer = self.at_owner(|shard, leader| async move {
            match shard.replica_at(&leader) {
                Some(replica) => replica.writer(volume).await,
                None => wire::writer(&shard, &leader, volume).await,
            }
        });
        Ok(answer.await?.1)
    }

    /// See [`LocalReplica::report_writer`]. Waits indefinitely for a leader.
    pub(crate) async fn report_writer(
        &self,
        report: WriterReport,
    ) -> Result<Option<Duration>, GroupStopped> {
        let answer = self.at_owner(|shard, leader| async move {
            match shard.replica_at(&leader) {
                Some(replica) => replica.report_writer(report).await,
                None => wire::report_writer(&shard, &leader, report).await,
            }
        });
        Ok(answer.await?.1)
    }

    /// Lists the shard's volumes, oldest first. Waits indefinitely for a leader.
    ///
    /// Afterwards, the process knows all shards that were split from this one. A volume that has
    /// moved meanwhile can be in both lists.
    ///
    /// # Errors
    /// The process is stopping.
    pub async fn volumes(&self) -> Result<Vec<VolumeInfo>, GroupStopped> {
        let mut volumes = Vec::<VolumeInfo>::new();
        loop {
            let after = volumes.last().map_or(VolumeId(0), |volume| volume.id);
            let (page, last) = self
                .knowing_splits(|subject, leader| async move {
                    if let Some(replica) = self.replica_at(&leader) {
                        // A local leader needs no paging.
                        let mut all = replica.volumes(subject).await?;
                        all.retain(|volume| volume.id > after);
                        return Ok((all, true));
                    }
                    let page = wire::list(self, &leader, after, subject).await?;
                    let last = page.is_empty();
                    Ok((page, last))
                })
                .await?;
            volumes.extend(page);
            if last {
                return Ok(volumes);
            }
        }
    }

    /// The description of `client` that is sent to the leader.
    fn caller(&self, client: &ClientInfo) -> Caller {
        let ClientInfo { address, certificate, since_ms } = client.clone();
        let certificate = certificate.as_ref().map(Principal::encode);
        let (via, level_max) = (self.access.name.to_string(), self.access.level_max);
        Caller { client: address, certificate, via, since_ms, level_max }.bounded()
    }

    /// The replica in this process, if it is the leader.
    fn replica_at(&self, leader: &LeaderAddress) -> Option<&dyn LocalReplica> {
        self.replica.as_deref().filter(|_| leader.local)
    }

    /// Retries `call` at the current leader until it succeeds, or names the shard of a split.
    async fn at_leader<T, F, Fut>(&self, call: F) -> Result<Result<T, ShardOrigin>, GroupStopped>
    where
        F: Fn(LeaderAddress) -> Fut,
        Fut: Future<Output = Result<T, RunError>>,
    {
        let mut route = self.route.clone();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut limit = ATTEMPT_MAX;
        loop {
            let leader = route.borrow_and_update().usable().cloned();
            let until = match leader {
                None => None,
                Some(leader) => tokio::select! {
                    result = timeout(limit, call(leader.clone())) => match result {
                        Ok(Ok(answer)) => return Ok(Ok(answer)),
                        Ok(Err(RunError::Moved(to))) if self.learn(to) => return Ok(Err(to)),
                        Ok(Err(RunError::Stopped(_))) => return Err(GroupStopped),
                        Ok(Err(_)) => Some(backoff.next_deadline()),
                        Err(_) => {
                            limit = after_timeout(limit);
                            Some(backoff.next_deadline())
                        }
                    },
                    moved = leader_changed(&mut route, &leader) => {
                        moved?;
                        continue;
                    }
                },
            };
            tokio::select! {
                changed = route.changed() => changed.map_err(|_| GroupStopped)?,
                () = sleep_until(until) => {}
            }
        }
    }
}

/// The timeout of the next attempt, after one that has exceeded `limit`.
fn after_timeout(limit: Duration) -> Duration {
    if is_planted(Fault::AttachTimeoutFixed) { limit } else { SLOW_ATTEMPT_MAX.min(2 * limit) }
}

/// Waits until the route names a leader other than `current`.
async fn leader_changed(
    route: &mut watch::Receiver<Route>,
    current: &LeaderAddress,
) -> Result<(), GroupStopped> {
    route.wait_for(|now| now.has_other_leader(current)).await.map(|_| ()).map_err(|_| GroupStopped)
}

/// Sleeps until `until`, or forever if it is `None`.
pub(crate) async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// Ends the sessions of this process's earlier incarnations, which fences their in-flight requests.
/// Waits for a leader, so spawn it once per shard at startup.
pub async fn end_earlier_sessions(shard: ShardClient) {
    let command = command::encode_end_sessions(shard.access.owner);
    let stop = shard.access.shutdown.started();
    tokio::select! {
        ended = shard.run(&command) => {
            if let Ok(outcome) = ended {
                info!(shard = %shard.shard, ?outcome, "ended earlier sessions");
            }
        }
        // The next incarnation will end them.
        () = stop => info!(shard = %shard.shard, "stopping before earlier sessions were ended"),
    }
}
