//! One method of [`Cluster`] for each gRPC call.

use std::convert::identity;
use std::time::Duration;

use nbd_model::ShardId;
use nbd_rpc::identity::node_name;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::v1::map_client::MapClient;
use nbd_rpc::v1::planner_client::PlannerClient;
use nbd_rpc::{MESSAGE_BYTES_MAX, reason, v1, with_timeout};
use nbd_service::trace::{Span, TRACEPARENT, client_span};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use super::error::{Denial, require_upgrade};
use super::retry::RetryPolicy;
use super::{CallError, Cluster, Route};
use crate::limits::{DIAGNOSTICS_DEADLINE, NODE_DEADLINE};

fn control(channel: Channel) -> ControlClient<Channel> {
    ControlClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn admin(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn map(channel: Channel) -> MapClient<Channel> {
    MapClient::new(channel)
}

fn planner(channel: Channel) -> PlannerClient<Channel> {
    PlannerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// The client span of a call, if the HTTP request is traced.
struct CallSpan(Option<Span>);

impl CallSpan {
    fn begin(name: &'static str, shard: ShardId) -> Self {
        let span = client_span(name);
        Self(span.map(|span| span.with("cinderblock.shard", i64::from(shard.0))))
    }

    /// Builds the request for one attempt, with the timeout `left` and the trace context.
    fn request<T>(&self, left: Duration, message: T) -> Request<T> {
        let mut request = with_timeout(left, message);
        let parent = self.0.as_ref().map(|span| span.context().traceparent());
        if let Some(Ok(parent)) = parent.as_deref().map(str::parse::<AsciiMetadataValue>) {
            request.metadata_mut().insert(TRACEPARENT, parent);
        }
        request
    }

    fn end<T>(mut self, answer: Result<T, CallError>) -> Result<T, CallError> {
        if let (Some(span), Err(error)) = (&mut self.0, &answer) {
            span.error(error.to_string());
        }
        answer
    }
}

/// The result of a call: its reply, with or without the shard that has answered.
trait FromReply<T> {
    fn from_reply(answer: (ShardId, T)) -> Self;
}

impl<T> FromReply<T> for T {
    fn from_reply((_, reply): (ShardId, T)) -> Self {
        reply
    }
}

impl<T> FromReply<T> for (ShardId, T) {
    fn from_reply(answer: Self) -> Self {
        answer
    }
}

/// Generates methods that send `message` to a shard through one of the gRPC services. Each
/// entry starts with its [`RetryPolicy`]. `on_error` converts the status of each failed attempt.
macro_rules! calls {
    ($service:ident, $client:ident, $field:ident, $address:ident, $on_error:ident: $(
        $(#[$doc:meta])* $policy:ident $name:ident($request:ident) -> $reply:ty;
    )*) => {
        impl Cluster {$(
            $(#[$doc])*
            pub async fn $name(
                &self,
                route: impl Into<Route>,
                time: Duration,
                message: v1::$request,
            ) -> Result<$reply, CallError> {
                let route = route.into();
                let time = self.ensure_id(route.shard, time).await?;
                let name = concat!(stringify!($service), "/", stringify!($name));
                let traced = CallSpan::begin(name, route.shard);
                let policy = RetryPolicy::$policy;
                let answer = self.call_shard(policy, route, time, |route, channel, left| {
                    let mut message = message.clone();
                    message.$field = Some(self.$address(route));
                    let request = traced.request(left, message);
                    async move {
                        let reply = $client(channel).$name(request).await.map_err($on_error)?;
                        Ok(reply.into_inner())
                    }
                })
                .await;
                traced.end(answer).map(FromReply::from_reply)
            }
        )*}
    };
}

calls! { Control, control, target, target, identity:
    Idempotent create_volume(CreateVolumeRequest) -> (ShardId, v1::CreateVolumeReply);
    ReadOnly get_volume(GetVolumeRequest) -> (ShardId, v1::GetVolumeReply);
    ReadOnly list_volumes(ListVolumesRequest) -> v1::ListVolumesReply;
    Idempotent update_volume(UpdateVolumeRequest) -> v1::UpdateVolumeReply;
    Idempotent resize_volume(ResizeVolumeRequest) -> v1::ResizeVolumeReply;
    Idempotent delete_volume(DeleteVolumeRequest) -> v1::DeleteVolumeReply;
    ReadOnly list_sessions(ListSessionsRequest) -> (ShardId, v1::ListSessionsReply);
    Idempotent end_session(EndSessionRequest) -> v1::EndSessionReply;
    Idempotent trace_volume(TraceVolumeRequest) -> v1::TraceVolumeReply;
    ReadOnly activity(ActivityRequest) -> v1::ActivityReply;
    ReadOnly get_shard(GetShardRequest) -> v1::GetShardReply;
    /// A cordon can start an election, which a second attempt would have to wait for.
    AfterRead cordon_node(CordonNodeRequest) -> v1::CordonNodeReply;
}

calls! { Control, control, target, target, require_upgrade:
    Idempotent clone_volume(CloneVolumeRequest) -> v1::CreateVolumeReply;
    Idempotent rollback_volume(RollbackVolumeRequest) -> v1::RollbackVolumeReply;
    Idempotent create_filled_volume(CreateFilledVolumeRequest) -> (ShardId, v1::CreateVolumeReply);
    Idempotent begin_fill(BeginFillRequest) -> v1::FillReply;
    Idempotent end_fill(EndFillRequest) -> v1::FillReply;
    Idempotent flatten_volume(FlattenVolumeRequest) -> v1::FlattenVolumeReply;
    Idempotent configure_volume(ConfigureVolumeRequest) -> v1::ConfigureVolumeReply;
    Idempotent limit_volume(LimitVolumeRequest) -> v1::LimitVolumeReply;
    Idempotent name_volume(NameVolumeRequest) -> v1::NameVolumeReply;
    Idempotent create_snapshot(CreateSnapshotRequest) -> (ShardId, v1::CreateSnapshotReply);
    Idempotent create_snapshot_group(CreateSnapshotGroupRequest) -> v1::CreateSnapshotGroupReply;
    ReadOnly get_snapshot(GetSnapshotRequest) -> (ShardId, v1::GetSnapshotReply);
    ReadOnly list_snapshots(ListSnapshotsRequest) -> (ShardId, v1::ListSnapshotsReply);
    ReadOnly list_projects(ListProjectsRequest) -> v1::ListProjectsReply;
    ReadOnly list_changes(ListChangesRequest) -> v1::ListChangesReply;
    Idempotent update_snapshot(UpdateSnapshotRequest) -> (ShardId, v1::UpdateSnapshotReply);
    Idempotent delete_snapshot(DeleteSnapshotRequest) -> v1::DeleteSnapshotReply;
    ReadOnly look_up_names(LookUpNamesRequest) -> (ShardId, v1::LookUpNamesReply);
    Idempotent step_redirect(StepRedirectRequest) -> v1::StepRedirectReply;
    ReadOnly list_writers(ListWritersRequest) -> v1::ListWritersReply;
    Idempotent fence_writer(FenceWriterRequest) -> v1::FenceVolumeReply;
    /// A delayed duplicate could fence the next writer.
    AtMostOnce fence_volume(FenceVolumeRequest) -> v1::FenceVolumeReply;
}

calls! { Admin, admin, to, address, identity:
    Idempotent add_replica(AddReplicaRequest) -> v1::AddReplicaReply;
    Idempotent remove_replica(RemoveReplicaRequest) -> v1::RemoveReplicaReply;
    Idempotent replace_replica(ReplaceReplicaRequest) -> v1::ReplaceReplicaReply;
    Idempotent transfer_leadership(TransferLeadershipRequest) -> v1::TransferLeadershipReply;
    Idempotent raise_format_level(RaiseFormatLevelRequest) -> v1::RaiseFormatLevelReply;
}

calls! { Map, map, to, address, require_upgrade:
    Idempotent order_restart(OrderRestartRequest) -> v1::MapChanged;
    Idempotent set_cluster(SetClusterRequest) -> v1::MapChanged;
    Idempotent set_access(SetAccessRequest) -> v1::SetAccessReply;
    Idempotent set_record(SetRecordRequest) -> v1::SetAccessReply;
    /// The next report corrects one that arrives late.
    ReadOnly report_control(ReportControlRequest) -> v1::ReportControlReply;
    Idempotent set_node(SetNodeRequest) -> v1::MapChanged;
    Idempotent set_quota(SetQuotaRequest) -> v1::MapChanged;
}

calls! { Planner, planner, to, address, require_upgrade:
    ReadOnly get_plan(GetPlanRequest) -> v1::Plan;
    Idempotent remove_node(RemoveNodeRequest) -> v1::MapChanged;
    /// A duplicate would split the shard again.
    Lengthy split_shard(SplitShardRequest) -> v1::SplitShardReply;
}

impl Cluster {
    /// Like [`resize_volume`](Self::resize_volume), but sent at most once. A delayed duplicate
    /// could destroy data after the volume has grown again.
    pub async fn shrink_volume(
        &self,
        shard: ShardId,
        time: Duration,
        message: v1::ResizeVolumeRequest,
    ) -> Result<v1::ResizeVolumeReply, CallError> {
        let time = self.ensure_id(shard, time).await?;
        let traced = CallSpan::begin("Control/resize_volume", shard);
        // A step may wait for a checkpoint.
        let policy = if message.in_steps { RetryPolicy::Lengthy } else { RetryPolicy::AtMostOnce };
        let answer = self.call_shard(policy, shard.into(), time, |to, channel, left| {
            let target = Some(self.target(to));
            let request =
                traced.request(left, v1::ResizeVolumeRequest { target, ..message.clone() });
            async move { Ok(control(channel).resize_volume(request).await?.into_inner()) }
        });
        let answer = answer.await.map(|(_, reply)| reply);
        traced.end(answer)
    }

    /// Asks the node `name` at `grpc` to form a lost shard anew, without retries.
    pub async fn give_up(
        &self,
        (name, grpc): (&str, &str),
        shard: ShardId,
        time: Duration,
        message: v1::GiveUpRequest,
    ) -> Result<(), CallError> {
        let unavailable = |why| CallError::Unavailable { shard, reason: format!("{name}: {why}") };
        let mut client = admin(self.channel_to(name, grpc).map_err(unavailable)?);
        let request = v1::GiveUpRequest { to: Some(self.address(&shard.into())), ..message };
        let answer = client.give_up(with_timeout(time, request)).await.map_err(require_upgrade);
        answer.map(drop).map_err(|status| {
            CallError::from_status(&status, false).unwrap_or_else(|| unavailable(reason(&status)))
        })
    }

    fn channel_to(&self, name: &str, grpc: &str) -> Result<Channel, String> {
        let name = node_name(name).map_err(|error| error.to_string())?;
        self.inner.channels.to(Some(&name), grpc).map_err(|error| error.to_string())
    }

    fn target(&self, route: &Route) -> v1::ShardTarget {
        v1::ShardTarget {
            cluster: self.id_search().cluster().label(route.shard),
            shard: route.shard.0,
            volume: route.volume.map_or(0, |volume| volume.0),
            splits_known: route.splits_known,
        }
    }

    fn address(&self, &Route { shard, .. }: &Route) -> v1::ShardAddress {
        let cluster = self.id_search().cluster().label(shard);
        v1::ShardAddress { cluster, shard: shard.0, forwarded: false }
    }

    /// Fetches the shard's status and caches the addresses of its members.
    pub async fn shard(
        &self,
        route: impl Into<Route>,
        time: Duration,
    ) -> Result<v1::GetShardReply, CallError> {
        self.shard_with(route.into(), time, v1::GetShardRequest::default()).await
    }

    /// Like [`shard`](Self::shard), with a choice of fields.
    pub(crate) async fn shard_with(
        &self,
        route: Route,
        time: Duration,
        request: v1::GetShardRequest,
    ) -> Result<v1::GetShardReply, CallError> {
        let shard = route.shard;
        let reply = self.get_shard(route, time, request).await?;
        match &reply.members {
            Some(members) => self.update_contacts(shard, members),
            None => {
                let reason = "the reply has no member list".to_owned();
                return Err(CallError::Unavailable { shard, reason });
            }
        }
        Ok(reply)
    }

    /// Fetches the diagnostics of the node `name` at `grpc`, without retries.
    ///
    /// # Errors
    /// A message that explains why there are none.
    pub async fn diagnostics(
        &self,
        name: &str,
        grpc: &str,
    ) -> Result<v1::GetDiagnosticsReply, String> {
        let channel = self.channel_to(name, grpc)?;
        let request =
            v1::GetDiagnosticsRequest { cluster: self.id_search().cluster().node_label() };
        let mut client = control(channel);
        let call = client.get_diagnostics(with_timeout(DIAGNOSTICS_DEADLINE, request));
        match tokio::time::timeout(DIAGNOSTICS_DEADLINE, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                Err("it runs an earlier release".to_owned())
            }
            Ok(Err(status)) => Err(reason(&status)),
            Err(_) => Err(format!("no answer within {} s", DIAGNOSTICS_DEADLINE.as_secs())),
        }
    }

    /// Fetches the status of the node `name` at `grpc`, without retries.
    ///
    /// # Errors
    /// A message that explains why the node is unreachable.
    pub async fn node(
        &self,
        name: &str,
        grpc: &str,
        with_space: bool,
    ) -> Result<v1::GetNodeReply, String> {
        self.node_or_denial(name, grpc, with_space).await.0
    }

    /// Like [`Self::node`]. Also returns how the call has failed because of a certificate.
    pub(crate) async fn node_or_denial(
        &self,
        name: &str,
        grpc: &str,
        with_space: bool,
    ) -> (Result<v1::GetNodeReply, String>, Option<Denial>) {
        let request = v1::GetNodeRequest { cluster: self.config().name().to_string(), with_space };
        let mut denial = None;
        let call = async {
            let channel = self.channel_to(name, grpc)?;
            let reply = control(channel).get_node(with_timeout(NODE_DEADLINE, request)).await;
            denial = reply.as_ref().err().and_then(Denial::of);
            reply.map(tonic::Response::into_inner).map_err(|status| reason(&status))
        };
        let late = |_| Err(format!("no answer within {} s", NODE_DEADLINE.as_secs()));
        let reply = tokio::time::timeout(NODE_DEADLINE, call).await.unwrap_or_else(late);
        (reply.and_then(|reply| self.check_id(grpc, &reply).map(|()| reply)), denial)
    }
}
