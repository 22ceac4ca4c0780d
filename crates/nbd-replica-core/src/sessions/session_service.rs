//! The gRPC service `Session`, for calls from other front ends that need no attachment. Requests of
//! an attachment use `relay_service` instead.
//!
//! The service checks the cluster and the shard of every call, and accepts only certain commands.
//! A caller that cannot reach the leader may ask a follower to forward its calls.
//!
//! `watch` streams the state of a shard, and `wire` converts types to gRPC messages.

mod watch;
mod wire;

use std::sync::Arc;

use nbd_front::{Described, NodeChannels, RunError, SnapshotDescription, Subject, WriterReport};
use nbd_model::{CommandKind, SessionId, ShardId, VolumeId, VolumeInfo, decode_all};
use nbd_rpc::v1::session_client::SessionClient;
use nbd_rpc::v1::session_server::{Session, SessionServer};
use nbd_rpc::{CallRefusal, KnownCluster, MESSAGE_BYTES_MAX, asks_to_forward, v1};
use prost::Message as _;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use self::watch::{VIEWS_MAX, WATCHERS_MAX, Watcher};
use crate::group::peers::Addresses;
use crate::running::RunningReplicas;
use crate::sessions::hosted::HostedShard;

/// Maximum size of a page of volumes.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of volumes in a page. With 1 KiB of text per volume, the size limit applies
/// first.
const PAGE_VOLUMES_MAX: usize = 1024;

/// Upper bound for the bytes that frame one volume in a page.
const PAGE_ITEM_BYTES: usize = 64;

/// Serves the shards of this node to the other nodes.
#[derive(Debug, Clone)]
pub struct SessionService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    cluster: KnownCluster,
    shards: RunningReplicas,
    watchers: Arc<Semaphore>,
    /// Resolves node addresses. With `None`, the registered addresses are used.
    addresses: Option<Addresses>,
    /// Connections for forwarded calls.
    leaders: NodeChannels,
}

/// Creates the service for the node's gRPC server.
///
/// Watchers get node addresses from `addresses`, or the registered addresses if it is `None`.
pub fn service(
    cluster: KnownCluster,
    shards: RunningReplicas,
    addresses: Option<Addresses>,
) -> SessionServer {
    SessionServer::new(SessionService::new(cluster, shards, addresses, WATCHERS_MAX))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl SessionService {
    /// Like [`service`], without the server and with another limit.
    pub fn new(
        cluster: KnownCluster,
        shards: RunningReplicas,
        addresses: Option<Addresses>,
        watchers_max: usize,
    ) -> Self {
        let watchers = Arc::new(Semaphore::new(watchers_max));
        let leaders = NodeChannels::new(cluster.security());
        Self { shared: Arc::new(Shared { cluster, shards, watchers, addresses, leaders }) }
    }
}

impl Shared {
    /// Finds the addressed shard.
    fn shard(&self, target: Option<&v1::ShardTarget>) -> Result<HostedShard, CallRefusal> {
        let target = target.ok_or(CallRefusal::Malformed("no shard is named"))?;
        let shard = ShardId(target.shard);
        // Check the cluster first, because a wrong cluster also explains an unknown shard.
        self.cluster.check(&target.cluster, shard)?;
        Ok(self.shards.get(shard).ok_or(CallRefusal::Shard(shard))?.hosted.clone())
    }

    /// Returns a client for the leader if the caller asks for forwarding and another node leads.
    fn forward_target(
        &self,
        shard: &HostedShard,
        is_asked: bool,
    ) -> Result<Option<SessionClient<Channel>>, Status> {
        if !is_asked {
            return Ok(None);
        }
        match shard.remote_leader().map(|leader| self.leaders.client(leader.callee(), &leader.grpc))
        {
            Some(client) => client.map(Some).map_err(|error| Status::internal(error.to_string())),
            None if shard.group.route().borrow().serving => Ok(None),
            None => Err(Status::unavailable("cannot forward the call: no leader is known")),
        }
    }
}

fn subject(target: Option<&v1::ShardTarget>) -> Subject {
    match target.map(|target| (target.volume, target.splits_known)) {
        Some((_, Some(splits_known))) => Subject::Shard { splits_known },
        Some((volume @ 1.., None)) => Subject::Volume(VolumeId(volume)),
        _ => Subject::Named,
    }
}

fn forward_failed(status: &Status) -> Status {
    Status::unavailable(format!("cannot forward the call: {}", nbd_rpc::reason(status)))
}

/// Builds a redirect to the leader, if one is known.
fn not_leader(shard: &HostedShard) -> v1::NotLeader {
    let route = shard.group.route();
    let route = route.borrow();
    // Never redirect to this replica, which may lead but does not serve yet.
    let leader = route.leader.as_ref().filter(|leader| !leader.local);
    v1::NotLeader {
        moved_to: None,
        term: route.term.0,
        node: leader.map(|leader| leader.node.to_string()).unwrap_or_default(),
        grpc: leader.map(|leader| leader.grpc.clone()).unwrap_or_default(),
    }
}

fn stopping() -> Status {
    Status::unavailable("this node is stopping")
}

/// Converts the error of a look-up to a redirect, or to a status if the node is stopping.
fn redirect(shard: &HostedShard, error: &RunError) -> Result<v1::NotLeader, Status> {
    match error {
        RunError::NotLeader | RunError::Lost => Ok(not_leader(shard)),
        RunError::Moved(to) => {
            Ok(v1::NotLeader { moved_to: Some((*to).into()), ..v1::NotLeader::default() })
        }
        RunError::Stopped(_) => Err(stopping()),
    }
}

/// Rejects malformed commands, and commands that front ends may not run through this service.
fn check_run(command: &[u8]) -> Result<(), CallRefusal> {
    let mut commands = decode_all(command);
    let Some(Ok(decoded)) = commands.next() else {
        return Err(CallRefusal::Malformed("the command is malformed"));
    };
    // All other commands go through services that check their preconditions.
    let may_run = matches!(
        decoded.header.kind,
        CommandKind::CreateVolume
            | CommandKind::NewVolume
            | CommandKind::OpenReader
            | CommandKind::OpenWriter
            | CommandKind::QueueWriter
            | CommandKind::TakeOver
            | CommandKind::CloseSession
            | CommandKind::EndSessions
            | CommandKind::AddCounter
    );
    if !may_run || commands.next().is_some() {
        return Err(CallRefusal::Malformed("expected one command that needs no attachment"));
    }
    Ok(())
}

/// Builds a page from as many volumes as fit.
fn page(volumes: &[VolumeInfo]) -> v1::VolumePage {
    let mut bytes = 0;
    let fitting = volumes.iter().map(wire::volume_to_wire).take_while(|volume| {
        bytes += volume.encoded_len() + PAGE_ITEM_BYTES;
        bytes <= PAGE_BYTES_MAX
    });
    v1::VolumePage { volumes: fitting.collect() }
}

impl Session for SessionService {
    async fn run(
        &self,
        request: Request<v1::RunRequest>,
    ) -> Result<Response<v1::RunReply>, Status> {
        use v1::run_reply::Result as Reply;
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let request = request.into_inner();
        if let Some(mut leader) = leader {
            return leader.run(request).await.map_err(|status| forward_failed(&status));
        }
        check_run(&request.command)?;
        let result = if shard.group.route().borrow().serving {
            match shard.run(request.command, subject(request.target.as_ref())).await {
                Ok(outcome) => wire::outcome_to_wire(&outcome).map_or_else(
                    || Err(Status::internal("the outcome has no gRPC encoding")),
                    |outcome| Ok(Reply::Outcome(outcome)),
                )?,
                Err(RunError::Lost) => Reply::Lost(v1::Empty {}),
                Err(error) => Reply::NotLeader(redirect(shard, &error)?),
            }
        } else {
            Reply::NotLeader(not_leader(shard))
        };
        Ok(Response::new(v1::RunReply { result: Some(result) }))
    }

    async fn describe(
        &self,
        request: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeReply>, Status> {
        use v1::describe_reply::Result as Reply;
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let request = request.into_inner();
        if let Some(mut leader) = leader {
            return leader.describe(request).await.map_err(|status| forward_failed(&status));
        }
        let mut redirect_shard = None;
        let result = match shard.describe(&request.name, subject(request.target.as_ref())).await {
            Ok(Described::Volume(volume)) => Reply::Volume(wire::volume_to_wire(&volume)),
            Ok(Described::Redirect(id, to)) => {
                redirect_shard = (to != id.creator()).then_some(to.0);
                Reply::Redirect(id.0)
            }
            Ok(Described::Unknown) => Reply::Unknown(v1::Empty {}),
            Err(error) => Reply::NotLeader(redirect(shard, &error)?),
        };
        Ok(Response::new(v1::DescribeReply { result: Some(result), redirect_shard }))
    }

    async fn describe_snapshot(
        &self,
        request: Request<v1::DescribeSnapshotRequest>,
    ) -> Result<Response<v1::DescribeSnapshotReply>, Status> {
        use v1::describe_snapshot_reply::Result as Reply;
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let request = request.into_inner();
        if let Some(mut leader) = leader {
            let reply = leader.describe_snapshot(request).await;
            return reply.map_err(|status| forward_failed(&status));
        }
        let result = match shard.describe_snapshot(VolumeId(request.volume), &request.name).await {
            Ok(Some(SnapshotDescription { id, size })) => {
                Reply::Snapshot(v1::SnapshotDescription { id: id.0, size })
            }
            Ok(None) => Reply::Unknown(v1::Empty {}),
            Err(error) => Reply::NotLeader(redirect(shard, &error)?),
        };
        Ok(Response::new(v1::DescribeSnapshotReply { result: Some(result) }))
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListReply>, Status> {
        use v1::list_reply::Result as Reply;
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let request = request.into_inner();
        if let Some(mut leader) = leader {
            return leader.list(request).await.map_err(|status| forward_failed(&status));
        }
        let after = VolumeId(request.after);
        let read = || shard.group.reader().volumes_after(after, PAGE_VOLUMES_MAX).0;
        let result = match shard.read_about(subject(request.target.as_ref()), read).await {
            Ok(volumes) => Reply::Page(page(&volumes)),
            Err(error) => Reply::NotLeader(redirect(shard, &error)?),
        };
        Ok(Response::new(v1::ListReply { result: Some(result) }))
    }

    async fn get_writer(
        &self,
        request: Request<v1::GetWriterRequest>,
    ) -> Result<Response<v1::GetWriterReply>, Status> {
        use v1::get_writer_reply::Result as Reply;
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let request = request.into_inner();
        if let Some(mut leader) = leader {
            return leader.get_writer(request).await.map_err(|status| forward_failed(&status));
        }
        let result = match shard.writer(VolumeId(request.volume)).await {
            Ok(state) => Reply::State(v1::WriterState {
                format_level: state.level.get(),
                last_session: state.last_session.0.to_be_bytes().to_vec().into(),
                absent_holder: state.absent_holder.unwrap_or_default(),
                branch: state.branch.map_or(0, |branch| branch.0),
                right: state.right.to_bytes().into(),
                queue: state.queue.to_bytes().into(),
            }),
            Err(error) => Reply::NotLeader(redirect(shard, &error)?),
        };
        Ok(Response::new(v1::GetWriterReply { result: Some(result) }))
    }

    async fn report_writer(
        &self,
        request: Request<v1::ReportWriterRequest>,
    ) -> Result<Response<v1::ReportWriterReply>, Status> {
        use v1::report_writer_reply::Result as Reply;
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let request = request.into_inner();
        if let Some(mut leader) = leader {
            return leader.report_writer(request).await.map_err(|status| forward_failed(&status));
        }
        let session = request.session[..].try_into().map(u128::from_be_bytes).map(SessionId);
        let session = session.map_err(|_| CallRefusal::Malformed("a session id has 16 bytes"))?;
        let (volume, has_left) = (VolumeId(request.volume), request.has_left);
        let result = match shard.report_writer(WriterReport { volume, session, has_left }).await {
            Ok(Some(time)) => Reply::NextInMs(time.as_millis().try_into().unwrap_or(u64::MAX)),
            Ok(None) => Reply::Done(v1::Empty {}),
            Err(error) => Reply::NotLeader(redirect(shard, &error)?),
        };
        Ok(Response::new(v1::ReportWriterReply { result: Some(result) }))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<nbd_rpc::Replies<v1::ShardView>>, Status> {
        let shard = &self.shared.shard(request.get_ref().target.as_ref())?;
        let leader = self.shared.forward_target(shard, asks_to_forward(&request))?;
        let Ok(permit) = Arc::clone(&self.shared.watchers).try_acquire_owned() else {
            let what = "watchers of its shards";
            return Err(CallRefusal::TooMany { what, limit: WATCHERS_MAX }.into());
        };
        let is_padded = !request.get_ref().padding.is_empty();
        let forwarded = match leader {
            Some(mut leader) => {
                let reply = leader.watch(request.into_inner()).await;
                Some(reply.map_err(|status| forward_failed(&status))?.into_inner())
            }
            None => None,
        };
        let (views, outgoing) = mpsc::channel(VIEWS_MAX);
        let shutdown = &shard.hosting.shutdown;
        let watcher = Watcher {
            group: shard.group.clone(),
            addresses: self.shared.addresses.clone(),
            is_padded,
            stop: shard.stopping.child_token(),
        };
        shutdown.spawn(async move {
            match forwarded {
                Some(forwarded) => watcher.forward(forwarded, views).await,
                None => watcher.run(views).await,
            }
            drop(permit);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }
}
