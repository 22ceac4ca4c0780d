//! The gRPC service [`Control`], through which the control API manages volumes, sessions and nodes.
//!
//! The leader of a shard answers calls about that shard. Other replicas forward a call at most
//! once, and mark it with [`FORWARDED_KEY`].
//!
//! This file routes the calls. [`leader`], [`snapshots`], [`clones`] and [`writers`] execute them,
//! [`check`] validates their arguments, and [`wire`] converts their results. [`moved`] sends a
//! caller on after a split.

mod changes;
mod check;
mod clones;
mod fills;
mod groups;
mod leader;
mod limits;
mod moved;
mod naming;
mod projects;
mod redirects;
mod snapshots;
mod wire;
mod writers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::ShardId;
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::identity::{check_cluster, node_name};
use nbd_rpc::known_cluster::id_to_wire;
use nbd_rpc::v1::NotBegun;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::v1::control_server::{Control, ControlServer};
use nbd_rpc::{CallRefusal, Channels, MESSAGE_BYTES_MAX, not_begun, v1, with_timeout};
use nbd_service::LiveCluster;
use nbd_service::trace::{Incoming, Span, TRACEPARENT, Tracer};
use nbd_service::workers::spawn_blocking;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use self::leader::ControlLeader;
pub(crate) use self::leader::{encode_error, quote, refused, run_error};
use self::moved::Subject;
pub(crate) use self::snapshots::view as snapshot_view;
use crate::balancer_reports::BalancerReports;
use crate::cuts::Coordinator;
use crate::diagnostics::Diagnostics;
use crate::members::admin_service::{AdminService, find_leader};
use crate::members::cluster_id::FIRST_SHARD;
use crate::members::formation::NodeIdentity;
use crate::members::new_shard::RAISE_MAX;
use crate::registry::{HostedReplica, Replicas};
use crate::usage::UsageMeter;

/// Metadata key that marks a forwarded call, so that it is not forwarded again.
const FORWARDED_KEY: &str = "cinderblock-passed-on";

/// Timeout for the leader's reply. A leader without a majority steps down much sooner.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct ControlParts {
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) shards: Replicas,
    pub(crate) coordinator: Coordinator,
    pub(crate) meter: UsageMeter,
    pub(crate) disk_id: u64,
    /// As found at the start. `None` if unknown.
    pub(crate) disk_encrypted: Option<bool>,
    pub(crate) tracer: Tracer,
    /// Provides the status of the node's replicas.
    pub(crate) admin: AdminService,
    pub(crate) cluster: LiveCluster,
    pub(crate) data_dir: PathBuf,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) balancers: BalancerReports,
    /// Start time of the process, in milliseconds since 1970.
    pub(crate) started_ms: u64,
    /// Identifies this run of the process.
    pub(crate) incarnation: u64,
    /// 0 unless the node obeys orders to restart.
    pub(crate) restart_instance: u64,
}

/// Serves [`Control`].
#[derive(Debug, Clone)]
pub(crate) struct ControlService {
    parts: Arc<ControlParts>,
    channels: Channels,
    tracer: Tracer,
}

/// Where a call is answered.
enum ControlCallTarget {
    Local(Arc<HostedReplica>),
    Remote(ControlClient<Channel>),
}

/// Creates the service for the node's gRPC server.
pub(crate) fn service(parts: ControlParts) -> ControlServer {
    let channels = Channels::new(parts.identity.cluster.security());
    let parts = Arc::new(parts);
    let tracer = parts.tracer.clone();
    ControlServer::new(ControlService { parts, channels, tracer })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn majority_timeout() -> Status {
    Status::unavailable("the shard's leader timed out waiting for a majority: try again")
}

impl ControlService {
    /// Finds the leader of the addressed shard.
    async fn call_target(
        &self,
        target: Option<&v1::ShardTarget>,
        metadata: &MetadataMap,
    ) -> Result<ControlCallTarget, Status> {
        let target = target.ok_or(CallRefusal::Malformed("no shard is named"))?;
        let id = ShardId(target.shard);
        self.parts.identity.cluster.check(&target.cluster, id)?;
        let shard = self.parts.shards.get(id).ok_or(CallRefusal::Shard(id))?;
        let leader = find_leader(&shard.hosted.group).await?;
        if leader.local {
            if shard.hosted.lacks_split() {
                let text = format!("shard {id} has yet to apply a split: ask again");
                return Err(not_begun(NotBegun::NoLeader, text));
            }
            return Ok(ControlCallTarget::Local(shard));
        }
        let (node, grpc) = (&leader.node, &leader.grpc);
        if metadata.contains_key(FORWARDED_KEY) {
            // Leadership is changing. The forwarding node will know the new leader shortly.
            let text = format!("shard {id} is led by {node}, at {grpc}: ask again");
            return Err(not_begun(NotBegun::NotLeader, text));
        }
        let channel = self.channels.to(Some(node), grpc);
        let channel = channel.map_err(|error| Status::internal(error.to_string()))?;
        let client = ControlClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(ControlCallTarget::Remote(client))
    }

    /// Starts the span of a call, if the call is traced.
    fn span(&self, metadata: &MetadataMap, method: &'static str) -> Option<Span> {
        if !self.tracer.is_on() {
            return None;
        }
        let incoming = Incoming::read(|name| metadata.get(name)?.to_str().ok());
        let span = self.tracer.server_span(incoming, None, format!("Control/{method}"))?;
        Some(span.with("rpc.system", "grpc").with("rpc.method", method))
    }

    fn leader<'a>(&'a self, shard: &'a HostedReplica) -> ControlLeader<'a> {
        let ControlParts { admin, diagnostics, identity, incarnation, cluster, .. } = &*self.parts;
        let is_young = admin.is_new_node() && diagnostics.serving_since.elapsed() < RAISE_MAX;
        let rising_to = is_young.then_some(identity.level_max);
        ControlLeader { shard: &shard.hosted, cluster, incarnation: *incarnation, rising_to }
    }
}

/// Builds the request that forwards a call to the leader.
fn forwarded_request<T>(message: T, span: Option<&Span>) -> Request<T> {
    let mut request = with_timeout(REPLY_TIMEOUT, message);
    request.metadata_mut().insert(FORWARDED_KEY, AsciiMetadataValue::from_static("1"));
    if let Some(Ok(parent)) =
        span.map(|span| span.context().traceparent().parse::<AsciiMetadataValue>())
    {
        request.metadata_mut().insert(TRACEPARENT, parent);
    }
    request
}

/// Converts the reply to a forwarded call. All transport errors become `UNAVAILABLE`, which asks
/// the caller to retry. The leader may have executed the call nevertheless.
fn forwarded_reply<T>(answer: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    answer.map_err(|status| {
        if nbd_rpc::is_refusal(&status) || status.code() == tonic::Code::Internal {
            // The rest of the status applies only to the connection to the leader.
            let details = status.details().to_vec().into();
            return Status::with_details(status.code(), status.message(), details);
        }
        match nbd_rpc::why_not_begun(&status) {
            Some(reason) => not_begun(reason, status.message()),
            None => Status::unavailable(nbd_rpc::reason(&status)),
        }
    })
}

/// Executes a call if this replica leads, and forwards it to the leader otherwise. `$subject` is
/// the [`Subject`] of the call.
macro_rules! at_leader {
    ($self:ident, $request:ident, $method:ident, $subject:expr,
     |$leader:ident, $message:ident, $shard:ident| $here:expr) => {{
        let (metadata, _, $message) = $request.into_parts();
        let mut span = $self.span(&metadata, stringify!($method));
        let answered: Result<_, Status> = async {
            match $self.call_target($message.target.as_ref(), &metadata).await? {
                ControlCallTarget::Local($shard) => {
                    let $leader = $self.leader(&$shard);
                    let subject = $subject.within($message.target.as_ref());
                    let answer = async { Ok::<_, Status>($here) };
                    let answered = tokio::time::timeout(REPLY_TIMEOUT, answer).await;
                    let result = answered.map_err(|_| majority_timeout())?;
                    let reader = $leader.reader();
                    subject.check(reader.shard(), &reader.lineage(), result).map(Response::new)
                }
                ControlCallTarget::Remote(mut client) => forwarded_reply(
                    client.$method(forwarded_request($message, span.as_ref())).await,
                ),
            }
        }
        .await;
        if let (Some(span), Err(status)) = (&mut span, &answered) {
            span.error(status.message().to_owned());
        }
        answered
    }};
}

impl Control for ControlService {
    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeReply>, Status> {
        let subject = Subject::change().name(&request.get_ref().name);
        at_leader!(self, request, create_volume, subject, |leader, message, _shard| {
            leader.create(message, None).await?
        })
    }

    async fn clone_volume(
        &self,
        request: Request<v1::CloneVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeReply>, Status> {
        let subject = clones::subject(request.get_ref());
        at_leader!(self, request, clone_volume, subject, |leader, message, _shard| {
            leader.clone_volume(&message).await?
        })
    }

    async fn rollback_volume(
        &self,
        request: Request<v1::RollbackVolumeRequest>,
    ) -> Result<Response<v1::RollbackVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, rollback_volume, subject, |leader, message, _shard| {
            leader.rollback_volume(&message).await?
        })
    }

    async fn create_filled_volume(
        &self,
        request: Request<v1::CreateFilledVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeReply>, Status> {
        let name = request.get_ref().volume.as_ref().map_or("", |volume| &volume.name);
        let subject = Subject::change().name(name);
        at_leader!(self, request, create_filled_volume, subject, |leader, message, _shard| {
            leader.create_filled(message).await?
        })
    }

    async fn begin_fill(
        &self,
        request: Request<v1::BeginFillRequest>,
    ) -> Result<Response<v1::FillReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, begin_fill, subject, |leader, message, _shard| {
            leader.begin_fill(&message).await?
        })
    }

    async fn end_fill(
        &self,
        request: Request<v1::EndFillRequest>,
    ) -> Result<Response<v1::FillReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, end_fill, subject, |leader, message, _shard| {
            leader.end_fill(&message).await?
        })
    }

    async fn flatten_volume(
        &self,
        request: Request<v1::FlattenVolumeRequest>,
    ) -> Result<Response<v1::FlattenVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, flatten_volume, subject, |leader, message, _shard| {
            leader.flatten_volume(&message).await?
        })
    }

    async fn get_volume(
        &self,
        request: Request<v1::GetVolumeRequest>,
    ) -> Result<Response<v1::GetVolumeReply>, Status> {
        let subject = Subject::read().name(&request.get_ref().name).id(request.get_ref().deleted);
        at_leader!(self, request, get_volume, subject, |leader, message, _shard| {
            leader.get(message).await?
        })
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListVolumesReply>, Status> {
        let subject = Subject::list(0);
        at_leader!(self, request, list_volumes, subject, |leader, message, _shard| {
            leader.list(message).await?
        })
    }

    async fn update_volume(
        &self,
        request: Request<v1::UpdateVolumeRequest>,
    ) -> Result<Response<v1::UpdateVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, update_volume, subject, |leader, message, _shard| {
            leader.update(message).await?
        })
    }

    async fn resize_volume(
        &self,
        request: Request<v1::ResizeVolumeRequest>,
    ) -> Result<Response<v1::ResizeVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, resize_volume, subject, |leader, message, _shard| {
            leader.resize(message).await?
        })
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> Result<Response<v1::DeleteVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, delete_volume, subject, |leader, message, _shard| {
            leader.delete(&message).await?
        })
    }

    async fn name_volume(
        &self,
        request: Request<v1::NameVolumeRequest>,
    ) -> Result<Response<v1::NameVolumeReply>, Status> {
        let subject = naming::subject(request.get_ref());
        at_leader!(self, request, name_volume, subject, |leader, message, _shard| {
            leader.name_volume(&message).await?
        })
    }

    async fn configure_volume(
        &self,
        request: Request<v1::ConfigureVolumeRequest>,
    ) -> Result<Response<v1::ConfigureVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, configure_volume, subject, |leader, message, _shard| {
            leader.configure_volume(&message).await?
        })
    }

    async fn limit_volume(
        &self,
        request: Request<v1::LimitVolumeRequest>,
    ) -> Result<Response<v1::LimitVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume());
        at_leader!(self, request, limit_volume, subject, |leader, message, _shard| {
            leader.limit_volume(&message).await?
        })
    }

    async fn create_snapshot(
        &self,
        request: Request<v1::CreateSnapshotRequest>,
    ) -> Result<Response<v1::CreateSnapshotReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, create_snapshot, subject, |leader, message, _shard| {
            leader.create_snapshot(message).await?
        })
    }

    async fn create_snapshot_group(
        &self,
        request: Request<v1::CreateSnapshotGroupRequest>,
    ) -> Result<Response<v1::CreateSnapshotGroupReply>, Status> {
        // A cut follows each of its volumes through splits by itself.
        let subject = Subject::change();
        at_leader!(self, request, create_snapshot_group, subject, |leader, message, _shard| {
            leader.create_snapshot_group(&self.parts.coordinator, message).await?
        })
    }

    async fn step_cut(
        &self,
        request: Request<v1::StepCutRequest>,
    ) -> Result<Response<v1::StepCutReply>, Status> {
        let subject = Subject::change();
        at_leader!(self, request, step_cut, subject, |leader, message, _shard| {
            leader.step_cut(&self.parts.identity.node, &message).await?
        })
    }

    async fn get_snapshot(
        &self,
        request: Request<v1::GetSnapshotRequest>,
    ) -> Result<Response<v1::GetSnapshotReply>, Status> {
        let subject = Subject::read().id(request.get_ref().snapshot);
        at_leader!(self, request, get_snapshot, subject, |leader, message, _shard| {
            leader.get_snapshot(&message).await?
        })
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Result<Response<v1::ListSnapshotsReply>, Status> {
        let subject = Subject::list(request.get_ref().volume);
        at_leader!(self, request, list_snapshots, subject, |leader, message, _shard| {
            leader.list_snapshots(message).await?
        })
    }

    async fn list_changes(
        &self,
        request: Request<v1::ListChangesRequest>,
    ) -> Result<Response<v1::ListChangesReply>, Status> {
        let subject = Subject::read().id(request.get_ref().snapshot);
        at_leader!(self, request, list_changes, subject, |leader, message, _shard| {
            leader.list_changes(&message).await?
        })
    }

    async fn update_snapshot(
        &self,
        request: Request<v1::UpdateSnapshotRequest>,
    ) -> Result<Response<v1::UpdateSnapshotReply>, Status> {
        let subject = Subject::change().id(request.get_ref().snapshot);
        at_leader!(self, request, update_snapshot, subject, |leader, message, _shard| {
            leader.update_snapshot(message).await?
        })
    }

    async fn delete_snapshot(
        &self,
        request: Request<v1::DeleteSnapshotRequest>,
    ) -> Result<Response<v1::DeleteSnapshotReply>, Status> {
        let subject = Subject::change().id(request.get_ref().snapshot);
        at_leader!(self, request, delete_snapshot, subject, |leader, message, _shard| {
            leader.delete_snapshot(&message).await?
        })
    }

    async fn look_up_names(
        &self,
        request: Request<v1::LookUpNamesRequest>,
    ) -> Result<Response<v1::LookUpNamesReply>, Status> {
        let subject = Subject::read();
        at_leader!(self, request, look_up_names, subject, |leader, message, _shard| {
            leader.look_up_names(&message).await?
        })
    }

    async fn step_redirect(
        &self,
        request: Request<v1::StepRedirectRequest>,
    ) -> Result<Response<v1::StepRedirectReply>, Status> {
        let subject = redirects::subject(request.get_ref());
        at_leader!(self, request, step_redirect, subject, |leader, message, _shard| {
            leader.step_redirect(&message).await?
        })
    }

    async fn get_project(
        &self,
        request: Request<v1::GetProjectRequest>,
    ) -> Result<Response<v1::GetProjectReply>, Status> {
        let subject = Subject::read();
        at_leader!(self, request, get_project, subject, |leader, message, _shard| {
            leader.get_project(&message.project).await?
        })
    }

    async fn list_projects(
        &self,
        request: Request<v1::ListProjectsRequest>,
    ) -> Result<Response<v1::ListProjectsReply>, Status> {
        let subject = Subject::list(0);
        at_leader!(self, request, list_projects, subject, |leader, message, _shard| {
            leader.list_projects(message).await?
        })
    }

    async fn list_sessions(
        &self,
        request: Request<v1::ListSessionsRequest>,
    ) -> Result<Response<v1::ListSessionsReply>, Status> {
        let subject = Subject::read().id(request.get_ref().volume);
        at_leader!(self, request, list_sessions, subject, |leader, message, _shard| {
            leader.sessions(&message).await?
        })
    }

    async fn end_session(
        &self,
        request: Request<v1::EndSessionRequest>,
    ) -> Result<Response<v1::EndSessionReply>, Status> {
        let subject = Subject::change();
        at_leader!(self, request, end_session, subject, |leader, message, _shard| {
            v1::EndSessionReply { name: leader.end(&message).await? }
        })
    }

    async fn list_writers(
        &self,
        request: Request<v1::ListWritersRequest>,
    ) -> Result<Response<v1::ListWritersReply>, Status> {
        let subject = Subject::read().id(request.get_ref().volume);
        at_leader!(self, request, list_writers, subject, |leader, message, _shard| {
            leader.list_writers(&message).await?
        })
    }

    async fn fence_writer(
        &self,
        request: Request<v1::FenceWriterRequest>,
    ) -> Result<Response<v1::FenceVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, fence_writer, subject, |leader, message, _shard| {
            leader.fence(message.volume, Some(&message.writer_id)).await?
        })
    }

    async fn fence_volume(
        &self,
        request: Request<v1::FenceVolumeRequest>,
    ) -> Result<Response<v1::FenceVolumeReply>, Status> {
        let subject = Subject::change().id(request.get_ref().volume);
        at_leader!(self, request, fence_volume, subject, |leader, message, _shard| {
            leader.fence(message.volume, None).await?
        })
    }

    async fn trace_volume(
        &self,
        request: Request<v1::TraceVolumeRequest>,
    ) -> Result<Response<v1::TraceVolumeReply>, Status> {
        let subject = Subject::read().name(&request.get_ref().name);
        at_leader!(self, request, trace_volume, subject, |leader, message, _shard| {
            leader.trace(&message).await?
        })
    }

    async fn activity(
        &self,
        request: Request<v1::ActivityRequest>,
    ) -> Result<Response<v1::ActivityReply>, Status> {
        let subject = Subject::read().name(&request.get_ref().only_volume);
        at_leader!(self, request, activity, subject, |leader, message, _shard| {
            leader.activity(message).await?
        })
    }

    async fn get_shard(
        &self,
        request: Request<v1::GetShardRequest>,
    ) -> Result<Response<v1::GetShardReply>, Status> {
        let subject = Subject::read();
        at_leader!(self, request, get_shard, subject, |leader, message, _shard| {
            let (admin, level_max) = (&self.parts.admin, self.parts.identity.level_max);
            let mut reply = leader.shard(admin, level_max, message.of_jobs).await?;
            if !message.without_allocated {
                reply.allocated = leader.allocated_total().await?;
            }
            if message.with_largest_family {
                reply.largest_family = leader.largest_family().await?;
            }
            reply
        })
    }

    async fn cordon_node(
        &self,
        request: Request<v1::CordonNodeRequest>,
    ) -> Result<Response<v1::CordonNodeReply>, Status> {
        // The new shard of an unknown split may lack the change, and a repetition does no harm.
        let subject = Subject::read();
        at_leader!(self, request, cordon_node, subject, |leader, message, shard| {
            leader.cordon(&node_name(&message.node)?, message.cordoned).await?;
            shard.controller.wake();
            v1::CordonNodeReply {}
        })
    }

    async fn get_diagnostics(
        &self,
        request: Request<v1::GetDiagnosticsRequest>,
    ) -> Result<Response<v1::GetDiagnosticsReply>, Status> {
        self.parts.identity.cluster.check_observer(&request.into_inner().cluster)?;
        Ok(Response::new(self.parts.diagnostics.report()))
    }

    async fn get_node(
        &self,
        request: Request<v1::GetNodeRequest>,
    ) -> Result<Response<v1::GetNodeReply>, Status> {
        let parts = &self.parts;
        // Callers learn the ID from this reply, so only the name counts.
        let known = &parts.identity.cluster;
        let v1::GetNodeRequest { cluster: label, with_space } = request.into_inner();
        let (name, caller_id) = label.split_once('/').unwrap_or((&label, ""));
        check_cluster(name, known.name())?;
        // All processes of a copy have the key. Any other caller may belong to the original.
        let offers_id = !known.is_copy() || !caller_id.is_empty();
        let path = parts.data_dir.clone();
        let result = spawn_blocking(move || rustix::fs::statvfs(&path)).await;
        let disk = match result {
            Ok(Ok(disk)) => disk,
            Ok(Err(error)) => {
                return Err(Status::internal(format!(
                    "cannot read the disk usage of the data directory: {error}"
                )));
            }
            Err(error) => return Err(Status::internal(error.to_string())),
        };
        let cluster = parts.cluster.current();
        let shard = |replica: &Arc<HostedReplica>| {
            let HostedShard { group, hosting, .. } = &replica.hosted;
            let id = group.shard();
            let preferred = cluster.preferred_leaders(id).iter();
            v1::NodeShard {
                shard: id.0,
                status: parts.admin.replica_status(id),
                has_cluster_id: offers_id && known.replica_has_id(id),
                preferred_leaders: preferred.map(ToString::to_string).collect(),
                declines_leadership: group.status().is_disk_suspect
                    || hosting.shutdown.has_started(),
            }
        };
        let (disk_bytes, free_max) = match parts.meter.capacity {
            Some(capacity) => {
                (capacity.bytes(), parts.meter.measure(&parts.shards.all()).await?.free)
            }
            None => (disk.f_blocks.saturating_mul(disk.f_frsize), u64::MAX),
        };
        let disk_free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize).min(free_max);
        let file = parts.meter.space.file_limit();
        let first = parts.shards.reader(FIRST_SHARD);
        let space = match with_space {
            true => {
                let log = parts.diagnostics.log_files.upgrade().map_or(0, |it| it.file_bytes());
                Some(v1::NodeSpace { log, ..parts.meter.by_kind(&parts.shards.all()).await? })
            }
            false => None,
        };
        Ok(Response::new(v1::GetNodeReply {
            node: parts.identity.node.to_string(),
            version: nbd_service::version::as_word(),
            started_ms: parts.started_ms,
            facts: Some(parts.diagnostics.facts()),
            disk_bytes: disk_bytes.min(file.bytes_max),
            disk_id: if parts.meter.capacity.is_some() { 0 } else { parts.disk_id },
            disk_encrypted: parts.disk_encrypted,
            requires_encrypted_disk: parts.diagnostics.config.requires_encrypted_disk,
            restart_instance: parts.restart_instance,
            machine_id: *crate::diagnostics::MACHINE_ID,
            disk_free_bytes: disk_free_bytes.min(file.unallocated_bytes),
            is_limited_by_file_size: file.unallocated_bytes < disk_free_bytes,
            writable_bytes: parts.meter.space.available_bytes().min(free_max),
            has_spare_file: parts.meter.space.has_spare_file(),
            shards: parts.shards.all().iter().map(shard).collect(),
            level_max: parts.identity.level_max.get(),
            shard_count: cluster.shard_count().get(),
            config_digest: cluster.digest(),
            reload_error: parts.cluster.reload_error().unwrap_or_default(),
            cluster_id: id_to_wire(known.id()),
            id_in_all_shards: first.is_some_and(|reader| reader.is_id_in_all_shards()),
            tls: known.security().status(),
            balancers: parts.balancers.with_tls(Instant::now()),
            known_balancers: parts.balancers.known(Instant::now()),
            space,
        }))
    }
}
