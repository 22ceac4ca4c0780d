//! The gRPC service [`Map`].

use std::ops::RangeInclusive;
use std::time::Duration;

use nbd_front::check_default_size;
use nbd_map::WAIT_MAX;
use nbd_model::cluster_map::{
    COPY_RATE_MIN, KEEP_DELETED_MAX, MAP_BYTES_MAX, MapAccess, MapRecord, REPLICAS_MAX, RecordKind,
};
use nbd_model::{
    ClusterMap, FormatLevel, MapNode, NodeFlags, Placement, ReplicaRegistration, ShardId, Zone,
};
use nbd_rpc::identity::{check_level, node_name};
use nbd_rpc::known_cluster::id_to_wire;
use nbd_rpc::v1::map_client::MapClient;
use nbd_rpc::v1::map_server::{Map, MapServer};
use nbd_rpc::{CallRefusal, Credentials, reason, v1};
use nbd_service::{ByteSize, ClusterConfig, HumanDuration, NodeAddresses, VolumePolicy};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::info;

use super::admission::{Refusal, entry_for};
use super::census::Census;
use super::controls::Controls;
use super::editor::not_leader;
use super::restart::orders;
use super::{MapEditor, forward_to_leader, no_map, zones};
use crate::members::formation::registration_from_wire;

/// A shorter time would make each election look like a dead node.
const REPLACE_AFTER: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(365 * 24 * 3600);

/// How long a running node may take to answer the leader. A node that misses it loses its name.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
struct MapService {
    editor: MapEditor,
    /// A leaf lock.
    controls: Mutex<Controls>,
    /// Ends the waiting calls, which would delay the node's stop.
    stop: CancellationToken,
}

pub(crate) fn server(editor: MapEditor, stop: CancellationToken) -> MapServer {
    MapServer::new(MapService { editor, controls: Mutex::default(), stop })
        .max_decoding_message_size(MAP_BYTES_MAX)
}

impl MapService {
    /// Like [`MapEditor::update`]. With `ends_manual`, manual placement first turns to auto.
    async fn change(
        &self,
        ends_manual: bool,
        change: impl FnOnce(&mut ClusterMap) -> Result<(), Status>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let MapEditor { identity, live, .. } = &self.editor;
        let is_manual = live.map().is_none_or(|map| !map.placement.follows_map());
        let census =
            if ends_manual && is_manual { Some(Census::take(identity, live).await?) } else { None };
        let updated = self.editor.update(|map| {
            if let Some(census) = census.filter(|_| !map.placement.follows_map()) {
                census.apply(map);
                map.placement = Placement::Auto;
            }
            change(map)
        });
        Ok(Response::new(v1::MapChanged { version: updated.await? }))
    }

    /// Fails if another process than `instance` runs under the name of `new`.
    async fn check_name(
        &self,
        new: &ReplicaRegistration,
        old: &MapNode,
        instance: u64,
    ) -> Result<(), Refusal> {
        let grpc = &old.addresses.grpc;
        match self.editor.identity.probe(grpc, PROBE_TIMEOUT).await {
            Ok(other) if other.node == new.node.as_str() && other.instance != instance => {
                Err(Refusal::NameInUse(new.node.clone(), grpc.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Fails unless the process `instance` answers at `grpc`.
    async fn call_back(&self, grpc: &str, instance: u64) -> Result<(), Refusal> {
        let why = match self.editor.identity.probe(grpc, PROBE_TIMEOUT).await {
            Ok(reply) if reply.instance == instance => return Ok(()),
            Ok(reply) => format!("node {:.64} answers there", reply.node),
            Err(status) => reason(&status),
        };
        Err(Refusal::Unreachable(grpc.to_owned(), why))
    }
}

impl Map for MapService {
    async fn get_map(
        &self,
        request: Request<v1::GetMapRequest>,
    ) -> Result<Response<v1::GetMapReply>, Status> {
        let credentials = Credentials::of(&request);
        let v1::GetMapRequest { cluster: mut label, version, wait, caller } = request.into_inner();
        let MapEditor { identity, live, instance, .. } = &self.editor;
        let cluster = identity.cluster.name().to_string();
        if label.is_empty() || label.starts_with('/') {
            label.insert_str(0, &cluster);
        }
        identity.cluster.check_observer(&label)?;
        self.editor.publish();
        if let Some(caller) = caller.filter(|it| credentials.check_node(&it.node).is_ok()) {
            self.editor.follower.note_caller(&caller, version);
        }
        if wait && self.editor.is_current() {
            self.stop.run_until_cancelled(timeout(WAIT_MAX, live.map_after(version))).await;
        }
        let newer = live.map().filter(|map| map.version > version);
        Ok(Response::new(v1::GetMapReply {
            cluster,
            cluster_id: id_to_wire(identity.cluster.id()),
            node: identity.node.to_string(),
            instance: *instance,
            me: Some(identity.to_wire(None)),
            map: newer.and_then(|map| map.encode()).unwrap_or_default().into(),
            is_current: self.editor.is_current() && !self.stop.is_cancelled(),
            moved: live.moved_addresses(),
        }))
    }

    async fn register(
        &self,
        request: Request<v1::RegisterRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let caller = Credentials::of(&request);
        let v1::RegisterRequest { to, node, instance, zone, has_joined, check_only, file } =
            request.into_inner();
        let node = node.ok_or(CallRefusal::Malformed("the registration names no node"))?;
        caller.check_node(&node.node)?;
        self.editor.is_local(to.as_ref())?;
        let group = self.editor.leading().ok_or_else(not_leader)?;
        let (level_max, new) =
            (FormatLevel::reported(node.level_max), registration_from_wire(node)?);
        check_level(group.shard(), group.reader().format_level(), &new.node, level_max)?;
        NodeAddresses::parse(&new.addresses)
            .ok_or(CallRefusal::Malformed("an address that is not host:port"))?;
        let zone = (!zone.is_empty()).then(|| parse_zone(&zone)).transpose()?;
        let file = (!file.is_empty()).then(|| ClusterConfig::from_toml(&file, "file".as_ref()));
        let file = file.transpose().map_err(|_| CallRefusal::Malformed("invalid cluster.toml"))?;

        self.editor.publish();
        let (map, flags) =
            (self.editor.live.map().ok_or_else(no_map)?, NodeFlags { has_joined, zone });
        entry_for(&map, &new, &flags)?;
        let old = map.nodes.get(&new.node);
        if let Some(old) = old {
            self.check_name(&new, old, instance).await?;
        }
        if check_only {
            return Ok(Response::new(v1::MapChanged { version: map.version }));
        }
        // The file may lead to one of its nodes through a proxy.
        if has_joined || self.editor.live.file().node(&new.node).is_none() {
            self.call_back(&new.addresses.grpc, instance).await?;
        }
        let changed = self.change(has_joined, |map| {
            if map.nodes.get(&new.node).is_some_and(|now| Some(now) != old) {
                return Err(Status::unavailable("the node's entry has changed meanwhile"));
            }
            let entry = entry_for(map, &new, &flags)?;
            zones::insert(map, &new.node, entry);
            if let Some(file) = file {
                map.policy = file.policy();
            }
            Ok(())
        });
        let changed = changed.await?;
        if changed.get_ref().version > map.version {
            info!(node = %new.node, grpc = new.addresses.grpc, "node registered");
        }
        Ok(changed)
    }

    async fn set_cluster(
        &self,
        request: Request<v1::SetClusterRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let message = request.into_inner();
        let placement = parse_placement(message.placement)?;
        let replace_after = parse_replace_after(message.replace_after_ms)?;
        let replicas = message.replicas.map(parse_replicas).transpose()?;
        let keep_deleted = message.keep_deleted_ms.map(Duration::from_millis);
        if keep_deleted > Some(KEEP_DELETED_MAX) {
            return Err(Status::invalid_argument("keep-deleted is longer than a year"));
        }
        if message.copy_rate.is_some_and(|rate| (1..COPY_RATE_MIN).contains(&rate)) {
            return Err(Status::invalid_argument("copy-rate is below 1MiB"));
        }
        forward_to_leader!(self.editor, MapClient::set_cluster, message);
        let changed = self.change(placement.is_some_and(Placement::follows_map), |map| {
            if placement == Some(Placement::Manual) && map.placement.follows_map() {
                return Err(Status::failed_precondition(
                    "placement cannot return to manual, because cluster.toml no longer says where \
                     the replicas are: use `--placement paused`",
                ));
            }
            map.placement = placement.unwrap_or(map.placement);
            map.replace_after = replace_after.unwrap_or(map.replace_after);
            map.keep_deleted = keep_deleted.unwrap_or(map.keep_deleted);
            if let Some(replicas) = replicas {
                self.editor.require_level(FormatLevel::HEALING, "the setting replicas needs")?;
                map.set_replicas(replicas);
            }
            if let Some(rate) = message.copy_rate {
                let level = FormatLevel::ENDED_BRANCHES;
                self.editor.require_level(level, "the setting copy-rate needs")?;
                map.copy_rate = rate.try_into().ok();
            }
            set_volume_policy(map, &message)
        });
        changed.await
    }

    async fn reserve_recovery(
        &self,
        request: Request<v1::ReserveRecoveryRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let v1::ReserveRecoveryRequest { to, shard, recovery } = request.into_inner();
        self.editor.is_local(to.as_ref())?;
        let version = self.editor.commit_recovery(ShardId(shard), recovery).await?;
        Ok(Response::new(v1::MapChanged { version }))
    }

    async fn set_access(
        &self,
        request: Request<v1::SetAccessRequest>,
    ) -> Result<Response<v1::SetAccessReply>, Status> {
        // The record decides whom all processes trust, even where plain calls are allowed.
        if !Credentials::of(&request).is_verified() {
            return Err(Status::failed_precondition(
                "the access record changes only over TLS: set `nodes` in policy.toml to require",
            ));
        }
        let message = request.into_inner();
        forward_to_leader!(self.editor, MapClient::set_access, message);
        let v1::SetAccessRequest {
            expected,
            revision,
            ca_certificates,
            revocation_lists,
            record,
            ..
        } = message;
        let mut is_accepted = false;
        let updated = self.editor.update(|map| {
            let present = map.access.as_ref().map_or(0, |access| access.revision);
            if present == 0 {
                self.editor.require_level(FormatLevel::HEALING, "the access record needs")?;
            }
            is_accepted = present == expected || present == revision;
            if is_accepted && present != revision {
                map.access =
                    Some(MapAccess { revision, ca_certificates, revocation_lists, record }.into());
            }
            Ok(())
        });
        let version = updated.await?;
        Ok(Response::new(v1::SetAccessReply { version, is_accepted }))
    }

    async fn set_record(
        &self,
        request: Request<v1::SetRecordRequest>,
    ) -> Result<Response<v1::SetAccessReply>, Status> {
        let message = request.into_inner();
        forward_to_leader!(self.editor, MapClient::set_record, message);
        let v1::SetRecordRequest { kind, expected, revision, text, .. } = message;
        let kind = RecordKind::from_number(kind).ok_or(CallRefusal::Malformed("unknown record"))?;
        let mut is_accepted = false;
        let updated = self.editor.update(|map| {
            let present = map.records.get(&kind).map_or(0, |record| record.revision);
            if present == 0 {
                let what = format!("{} need", kind.as_str());
                self.editor.require_level(FormatLevel::HEALING, &what)?;
            }
            is_accepted = present == expected || present == revision;
            if is_accepted && present != revision {
                map.records.insert(kind, MapRecord { revision, text }.into());
            }
            Ok(())
        });
        let version = updated.await?;
        Ok(Response::new(v1::SetAccessReply { version, is_accepted }))
    }

    async fn report_control(
        &self,
        request: Request<v1::ReportControlRequest>,
    ) -> Result<Response<v1::ReportControlReply>, Status> {
        let message = request.into_inner();
        forward_to_leader!(self.editor, MapClient::report_control, message);
        let term = self.editor.leading().ok_or_else(not_leader)?.status().term;
        let reply = self.controls.lock().report(message, term, Instant::now())?;
        let map_version = self.editor.live.map_version();
        Ok(Response::new(v1::ReportControlReply { map_version, ..reply }))
    }

    async fn order_restart(
        &self,
        request: Request<v1::OrderRestartRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let message = request.into_inner();
        forward_to_leader!(self.editor, MapClient::order_restart, message);
        Ok(Response::new(v1::MapChanged { version: orders::place(&self.editor, message).await? }))
    }

    async fn answer_restart(
        &self,
        request: Request<v1::AnswerRestartRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        Credentials::of(&request).check_node(&request.get_ref().machine)?;
        let answer = request.into_inner();
        self.editor.is_local(answer.to.as_ref())?;
        self.change(false, |map| orders::record_answer(map, answer)).await
    }

    async fn set_quota(
        &self,
        request: Request<v1::SetQuotaRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let message = request.into_inner();
        forward_to_leader!(self.editor, MapClient::set_quota, message);
        Ok(Response::new(v1::MapChanged { version: self.editor.set_quota(message).await? }))
    }

    async fn set_node(
        &self,
        request: Request<v1::SetNodeRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let message = request.into_inner();
        let (node, zone) = (node_name(&message.node)?, parse_zone(&message.zone)?);
        forward_to_leader!(self.editor, MapClient::set_node, message);
        let unknown = || Status::not_found(format!("the cluster has no node {node}"));
        self.change(false, |map| zones::set(map, &node, &zone).ok_or_else(unknown)).await
    }
}

fn set_volume_policy(map: &mut ClusterMap, request: &v1::SetClusterRequest) -> Result<(), Status> {
    if request.auto_create.is_none() && request.default_size.is_none() {
        return Ok(());
    }
    // Such a node would ignore the change, and undo it at its next start.
    if let Some((name, _)) = map.nodes.iter().find(|(_, node)| !node.flags.has_joined) {
        return Err(Status::failed_precondition(format!(
            "node {name} takes auto-create and default-size from its cluster.toml: change \
             [volumes] in each file and reload the processes, or start all nodes with --join"
        )));
    }
    let auto_create = request.auto_create.unwrap_or(map.policy.auto_create);
    let bytes = request.default_size.unwrap_or(map.policy.default_size);
    check_default_size(VolumePolicy { auto_create, default_size: ByteSize::new(bytes) })
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    (map.policy.auto_create, map.policy.default_size) = (auto_create, bytes);
    Ok(())
}

fn parse_zone(text: &str) -> Result<Zone, CallRefusal> {
    Ok(text.parse()?)
}

fn parse_replicas(number: u32) -> Result<u8, Status> {
    let replicas = u8::try_from(number).ok().filter(|it| *it <= REPLICAS_MAX);
    replicas.ok_or_else(|| {
        Status::invalid_argument(format!("replicas is {number}: use 0 to {REPLICAS_MAX}"))
    })
}

fn parse_placement(number: i32) -> Result<Option<Placement>, CallRefusal> {
    Ok(match number.try_into().map_err(|_| CallRefusal::Malformed("an unknown placement"))? {
        v1::Placement::Unspecified => None,
        v1::Placement::Manual => Some(Placement::Manual),
        v1::Placement::Auto => Some(Placement::Auto),
        v1::Placement::Paused => Some(Placement::Paused),
    })
}

fn parse_replace_after(ms: u64) -> Result<Option<Duration>, Status> {
    let time = Duration::from_millis(ms);
    if ms != 0 && !REPLACE_AFTER.contains(&time) {
        let time = HumanDuration::new(time);
        return Err(Status::invalid_argument(format!("replace-after is {time}: use 1s to a year")));
    }
    Ok((ms != 0).then_some(time))
}
