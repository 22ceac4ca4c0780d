//! Raises the format level of a shard.
//!
//! ```text
//!  1 check     every member and every attached front end supports the level
//!  2 prepare   every member makes earlier programs refuse its data directory
//!  3 commit    `SetFormatLevel`, which the log rejects if another member has joined meanwhile
//! ```
//!
//! Step 1 changes nothing, so one outdated node locks no other node out. A failure after step 2
//! leaves prepared nodes at the old level, and a repeated call completes the raise.

use nbd_front::RunError;
use nbd_model::{FormatLevel, Outcome, ReplicaId, ReplicaInfo, ShardId, encode_set_format_level};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::JobError;
use nbd_rpc::error::CallRefusal;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::{conflicting, v1, with_timeout};
use nbd_store::FormError;
use tonic::Status;
use tonic::transport::Channel;
use tracing::info;

use super::{AdminLeader, AdminService, CALL_TIMEOUT, FORWARD_DEADLINE, not_leader};
use crate::registry::HostedReplica;

pub(super) fn parse_level(level: u32) -> Result<FormatLevel, CallRefusal> {
    FormatLevel::new(level).ok_or(CallRefusal::Malformed("a format level is at least 1"))
}

fn too_old(process: &str, level: FormatLevel, level_max: FormatLevel) -> Status {
    let text = format!(
        "{process} supports only format levels up to {level_max}, not {level}: upgrade it first"
    );
    conflicting(v1::Conflict::EarlierRelease, text)
}

/// The error for a member that failed a call. The operator may repeat the request.
fn not_ready(member: &ReplicaInfo, status: &Status) -> Status {
    Status::unavailable(format!("node {} is not ready: {}", member.node, nbd_rpc::reason(status)))
}

impl AdminService {
    /// Raises the level of a shard that this node leads. With `only_new_nodes`, fails if the node
    /// of a member had data when it started.
    pub(super) async fn raise(
        &self,
        leader: &AdminLeader,
        level: FormatLevel,
        only_new_nodes: bool,
    ) -> Result<(), Status> {
        // Confirms leadership, so that the state below is not stale.
        leader.members(&self.parts.addresses).await?;
        let (shard, reader) = (leader.group.shard(), leader.group.reader());
        let current = reader.format_level();
        if level <= current {
            return Ok(());
        }
        if level != current.next() {
            return Err(Status::failed_precondition(format!(
                "shard {shard} has format level {current}: raise it to {} first",
                current.next()
            )));
        }
        let membership = reader.membership();
        let mut members = self.parts.addresses.resolve(reader.replicas());
        members.retain(|member| membership.contains(member.id));
        let hosted = &self.hosted(shard)?.hosted;
        if let Some((name, level_max)) = hosted.attached.front_ends_below(level).pop_first() {
            return Err(too_old(&format!("front end {name}"), level, level_max));
        }
        for member in &members {
            let is_new_node = self.check_member(shard, member, level).await?;
            if only_new_nodes && !is_new_node {
                let text =
                    format!("node {} has data that an earlier release may need", member.node);
                return Err(conflicting(v1::Conflict::EarlierRelease, text));
            }
        }
        if !is_planted(Fault::RaiseUnprepared) {
            for member in &members {
                self.prepare_member(shard, member, level).await?;
            }
        }
        let prepared: Vec<ReplicaId> = members.iter().map(|member| member.id).collect();
        match leader.group.run(encode_set_format_level(level, &prepared)).await {
            Ok(Outcome::Done) => {
                info!(%shard, %level, "format level raised");
                Ok(())
            }
            Ok(_) => Err(Status::unavailable("a replica has joined meanwhile: ask again")),
            Err(RunError::NotLeader) => Err(not_leader()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Prepares this node's data directory, if the node holds `replica`.
    pub(super) async fn prepare(
        &self,
        shard: &HostedReplica,
        replica: ReplicaId,
        level: FormatLevel,
    ) -> Result<(), Status> {
        let id = shard.group.shard();
        let Some(formation) = shard.group.reader().formation() else {
            return Err(Status::unavailable(format!("shard {id} is not formed here yet")));
        };
        if formation.replica != replica {
            let (found, expected) = (replica.get(), formation.replica);
            return Err(CallRefusal::Replica { shard: id, found, expected }.into());
        }
        match self.parts.checkpoints.prepare(level).await {
            Ok(()) => {
                info!(%level, "data directory prepared: earlier releases now refuse it");
                Ok(())
            }
            Err(JobError::Refused(FormError::Level(unsupported))) => {
                Err(Status::failed_precondition(unsupported.to_string()))
            }
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    pub(super) fn client_of(&self, member: &ReplicaInfo) -> Result<AdminClient<Channel>, Status> {
        let client = self.parts.peers.client(Some(&member.node), &member.addresses.grpc);
        client.map_err(|error| Status::internal(error.to_string()))
    }

    /// Checks that a member is ready for `level`, and returns whether its node is new.
    async fn check_member(
        &self,
        shard: ShardId,
        member: &ReplicaInfo,
        level: FormatLevel,
    ) -> Result<bool, Status> {
        let request =
            v1::StatusRequest { to: self.parts.identity.address(shard), with_timeline: false };
        let reply = self.client_of(member)?.status(with_timeout(CALL_TIMEOUT, request)).await;
        let reply = reply.map_err(|status| not_ready(member, &status))?.into_inner();
        let me = reply.me.ok_or(CallRefusal::Malformed("a node's reply lacks its identity"))?;
        let level_max = FormatLevel::reported(me.level_max);
        if level_max < level {
            return Err(too_old(&format!("node {}", member.node), level, level_max));
        }
        if me.id != member.id.get() {
            let reason = format!("the node does not hold replica {}", member.id);
            return Err(not_ready(member, &Status::unavailable(reason)));
        }
        Ok(reply.is_new_node)
    }

    async fn prepare_member(
        &self,
        shard: ShardId,
        member: &ReplicaInfo,
        level: FormatLevel,
    ) -> Result<(), Status> {
        let (to, replica) = (self.parts.identity.address(shard), member.id.get());
        let request = v1::PrepareFormatLevelRequest { to, replica, level: level.get() };
        // The preparation waits for a running checkpoint.
        let request = with_timeout(FORWARD_DEADLINE, request);
        let reply = self.client_of(member)?.prepare_format_level(request).await;
        reply.map(drop).map_err(|status| not_ready(member, &status))
    }
}
