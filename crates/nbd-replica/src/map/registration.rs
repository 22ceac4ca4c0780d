//! Keeps this node's entry in the map current.

use std::time::Duration;

use nbd_map::JOIN_TIMEOUT;
use nbd_model::{ClusterMap, MapPolicy, NodeFlags, Zone};
use nbd_rpc::v1::map_client::MapClient;
use nbd_rpc::{conflict_kind, is_refusal, reason, v1};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};
use tracing::{debug, info, warn};

use super::MapEditor;
use super::admission::entry_for;
use crate::StartError;
use crate::members::formation::NodeIdentity;

/// Interval between attempts, and between looks at a file that may have been reloaded.
const INTERVAL: Duration = Duration::from_secs(1);

/// Interval between the attempts of a node that is starting.
const RETRY_WAIT: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Registration {
    editor: MapEditor,
    flags: NodeFlags,
    /// The file's policy is sent once, so that nodes with different files do not take turns.
    sent: Option<MapPolicy>,
}

impl Registration {
    pub(crate) const fn new(editor: MapEditor, flags: NodeFlags) -> Self {
        Self { editor, flags, sent: None }
    }

    /// Registers a node that has `--join`, and is new to the cluster. The node must serve gRPC.
    pub(crate) async fn join(&self) -> Result<(), StartError> {
        let version = tokio::select! {
            version = insist(|| self.send(String::new())) => version?,
            // The leader can fail between the registration and its answer.
            version = self.listed() => version,
        };
        let joined = self.editor.live.map_after(version.saturating_sub(1));
        // The node is a member now, even if the new map is late.
        let _ = timeout(JOIN_TIMEOUT, joined).await;
        info!(cluster = %self.editor.identity.cluster.name(), "joined the cluster");
        Ok(())
    }

    /// Waits for a map that has this data directory, and returns its version.
    async fn listed(&self) -> u64 {
        let (me, mut version) = (&self.editor.identity, 0);
        loop {
            let map = self.editor.live.map_after(version).await;
            version = map.version;
            if map.nodes.get(&me.node).is_some_and(|node| node.directory == me.directory) {
                return version;
            }
        }
    }

    /// Registers whenever the map differs from this process. Never returns.
    pub(super) async fn run(mut self) {
        let mut logged = None;
        loop {
            let map = self.editor.live.map_after(0).await;
            match self.renew(&map).await {
                Ok(()) => logged = None,
                Err(status) if is_refusal(&status) && self.editor.live.follows_map() => {
                    let why = reason(&status);
                    if logged.replace(why.clone()).as_ref() != Some(&why) {
                        warn!(why, "this node cannot register: it gets no replicas");
                    }
                }
                Err(status) => debug!(why = reason(&status), "cannot register yet"),
            }
            sleep(INTERVAL).await;
        }
    }

    async fn renew(&mut self, map: &ClusterMap) -> Result<(), Status> {
        let (me, file) = (self.editor.identity.registration(), self.editor.live.file());
        let (entry, policy) = (entry_for(map, &me, &self.flags)?, file.policy());
        // The node may lead shard 0, and must then reach itself.
        self.editor.live.learn_addresses(&me.node, &me.addresses);
        if !file.has_joined() && map.policy != policy && self.sent.as_ref() != Some(&policy) {
            self.send(file.to_toml()).await?;
        } else if map.nodes.get(&me.node) != Some(&entry) {
            self.send(String::new()).await?;
        }
        self.sent = Some(policy);
        Ok(())
    }

    async fn send(&self, file: String) -> Result<Response<v1::MapChanged>, Status> {
        let MapEditor { identity, instance, .. } = &self.editor;
        let request =
            v1::RegisterRequest { instance: *instance, file, ..request(identity, &self.flags) };
        self.editor.call_leader(|channel, to| register(channel, to, request.clone())).await
    }
}

pub(super) fn request(identity: &NodeIdentity, flags: &NodeFlags) -> v1::RegisterRequest {
    v1::RegisterRequest {
        node: Some(identity.to_wire(None)),
        zone: flags.zone.as_ref().map(Zone::to_string).unwrap_or_default(),
        has_joined: flags.has_joined,
        ..Default::default()
    }
}

pub(super) async fn register(
    channel: Channel,
    to: v1::ShardAddress,
    request: v1::RegisterRequest,
) -> Result<Response<v1::MapChanged>, Status> {
    MapClient::new(channel).register(v1::RegisterRequest { to: Some(to), ..request }).await
}

/// Repeats `attempt` until the leader decides, or [`JOIN_TIMEOUT`] has passed. Returns the version
/// of the map.
pub(super) async fn insist<F: Future<Output = Result<Response<v1::MapChanged>, Status>>>(
    attempt: impl Fn() -> F,
) -> Result<u64, StartError> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(reply) => return Ok(reply.into_inner().version),
            Err(status) if conflict_kind(&status).is_some() => {
                return Err(StartError::NotAdmitted(reason(&status)));
            }
            Err(status) if is_refusal(&status) || began.elapsed() >= JOIN_TIMEOUT => {
                return Err(StartError::Refused(reason(&status)));
            }
            Err(_) => sleep(RETRY_WAIT).await,
        }
    }
}
