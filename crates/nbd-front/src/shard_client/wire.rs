//! The gRPC calls that need no session, and the conversion of their replies.

use std::time::Duration;

use bytes::Bytes;
use nbd_model::outcome::shared_labels;
use nbd_model::{
    FormatLevel, Outcome, Rejection, SessionId, ShardId, VolumeId, VolumeInfo, WriteRight,
    WriterQueue,
};
use nbd_rpc::v1::session_client::SessionClient;
use nbd_rpc::{forward_if, origin_from_wire, reason, v1};
use tonic::Code;
use tonic::transport::Channel;
use tracing::debug;

use super::ShardClient;
use crate::local::{Described, SnapshotDescription, Subject, WriterReport, WriterState};
use crate::route::{LeaderAddress, RunError};

fn target(shard: &ShardClient, subject: Subject) -> v1::ShardTarget {
    let (volume, splits_known) = match subject {
        Subject::Named => (0, None),
        Subject::Volume(volume) => (volume.0, None),
        Subject::Shard { splits_known } => (0, Some(splits_known)),
    };
    let cluster = shard.access.cluster.label(shard.shard);
    v1::ShardTarget { cluster, shard: shard.shard.0, volume, splits_known }
}

fn connect(shard: &ShardClient, at: &LeaderAddress) -> Result<SessionClient<Channel>, RunError> {
    shard.access.links.client(at.callee(), &at.grpc).map_err(|_| RunError::NotLeader)
}

fn elsewhere(reply: &v1::NotLeader) -> RunError {
    reply.moved_to.and_then(origin_from_wire).map_or(RunError::NotLeader, RunError::Moved)
}

/// Logs a failed call, whose outcome is unknown.
fn failed_call(leader: &LeaderAddress, status: &tonic::Status) -> RunError {
    debug!(node = %leader.node, reason = %reason(status), "call to leader failed");
    RunError::Lost
}

pub(super) async fn run(
    shard: &ShardClient,
    leader: &LeaderAddress,
    command: Bytes,
    subject: Subject,
) -> Result<Outcome, RunError> {
    use v1::run_reply::Result as Reply;
    let mut client = connect(shard, leader)?;
    let request = v1::RunRequest { target: Some(target(shard, subject)), command };
    let request = forward_if(leader.forwarded, request);
    let reply = client.run(request).await.map_err(|status| failed_call(leader, &status))?;
    match reply.into_inner().result {
        Some(Reply::Outcome(outcome)) => outcome_from(outcome).ok_or(RunError::Lost),
        Some(Reply::NotLeader(reply)) => Err(elsewhere(&reply)),
        Some(Reply::Lost(_)) | None => Err(RunError::Lost),
    }
}

pub(super) async fn describe(
    shard: &ShardClient,
    leader: &LeaderAddress,
    name: &str,
    subject: Subject,
) -> Result<Described, RunError> {
    use v1::describe_reply::Result as Reply;
    let mut client = connect(shard, leader)?;
    let target = Some(target(shard, subject));
    let request = v1::DescribeRequest { target, name: name.to_owned() };
    let request = forward_if(leader.forwarded, request);
    let reply = client.describe(request).await.map_err(|status| failed_call(leader, &status))?;
    let v1::DescribeReply { result, redirect_shard } = reply.into_inner();
    match result {
        Some(Reply::Volume(volume)) => Ok(Described::Volume(volume_from(volume).into())),
        Some(Reply::Redirect(id)) => {
            let id = VolumeId(id);
            Ok(Described::Redirect(id, redirect_shard.map_or_else(|| id.creator(), ShardId)))
        }
        Some(Reply::Unknown(_)) => Ok(Described::Unknown),
        Some(Reply::NotLeader(reply)) => Err(elsewhere(&reply)),
        None => Err(RunError::Lost),
    }
}

pub(super) async fn describe_snapshot(
    shard: &ShardClient,
    leader: &LeaderAddress,
    volume: VolumeId,
    name: &str,
) -> Result<Option<SnapshotDescription>, RunError> {
    use v1::describe_snapshot_reply::Result as Reply;
    let mut client = connect(shard, leader)?;
    let target = Some(target(shard, Subject::Named));
    let request = v1::DescribeSnapshotRequest { target, volume: volume.0, name: name.to_owned() };
    let reply = match client.describe_snapshot(forward_if(leader.forwarded, request)).await {
        Ok(reply) => reply.into_inner(),
        // The shard of an earlier release has no snapshots.
        Err(status) if status.code() == Code::Unimplemented => return Ok(None),
        Err(status) => return Err(failed_call(leader, &status)),
    };
    match reply.result {
        Some(Reply::Snapshot(v1::SnapshotDescription { id, size })) => {
            Ok(Some(SnapshotDescription { id: VolumeId(id), size }))
        }
        Some(Reply::Unknown(_)) => Ok(None),
        Some(Reply::NotLeader(reply)) => Err(elsewhere(&reply)),
        None => Err(RunError::Lost),
    }
}

pub(super) async fn list(
    shard: &ShardClient,
    leader: &LeaderAddress,
    after: VolumeId,
    subject: Subject,
) -> Result<Vec<VolumeInfo>, RunError> {
    use v1::list_reply::Result as Reply;
    let mut client = connect(shard, leader)?;
    let request = v1::ListRequest { target: Some(target(shard, subject)), after: after.0 };
    let request = forward_if(leader.forwarded, request);
    let reply = client.list(request).await.map_err(|status| failed_call(leader, &status))?;
    match reply.into_inner().result {
        // A page that does not advance the cursor would be requested forever.
        Some(Reply::Page(page)) if page.volumes.iter().all(|volume| volume.id > after.0) => {
            Ok(page.volumes.into_iter().map(volume_from).collect())
        }
        Some(Reply::NotLeader(reply)) => Err(elsewhere(&reply)),
        Some(Reply::Page(_)) | None => Err(RunError::Lost),
    }
}

pub(super) async fn writer(
    shard: &ShardClient,
    leader: &LeaderAddress,
    volume: VolumeId,
) -> Result<WriterState, RunError> {
    use v1::get_writer_reply::Result as Reply;
    let mut client = connect(shard, leader)?;
    let request =
        v1::GetWriterRequest { target: Some(target(shard, Subject::Named)), volume: volume.0 };
    let reply = match client.get_writer(forward_if(leader.forwarded, request)).await {
        Ok(reply) => reply.into_inner(),
        // A member of an earlier release keeps its shard below the level of single writers.
        Err(status) if status.code() == Code::Unimplemented => {
            let (level, right, queue) =
                (FormatLevel::FIRST, WriteRight::NONE, WriterQueue::default());
            return Ok(WriterState {
                level,
                last_session: right.session,
                right,
                queue,
                absent_holder: None,
                branch: None,
            });
        }
        Err(status) => return Err(failed_call(leader, &status)),
    };
    match reply.result {
        Some(Reply::State(state)) => {
            let session = state.last_session[..].try_into().map_err(|_| RunError::Lost)?;
            let session = SessionId(u128::from_be_bytes(session));
            // A leader of an earlier release has no queue, and tells only the holder's session.
            let right = WriteRight::from_bytes(&state.right)
                .unwrap_or(WriteRight { session, ..WriteRight::NONE });
            let queue = WriterQueue::from_bytes(&state.queue).unwrap_or_default();
            let level = FormatLevel::reported(state.format_level);
            let absent_holder = Some(state.absent_holder).filter(|holder| !holder.is_empty());
            let branch = (state.branch != 0).then_some(VolumeId(state.branch));
            Ok(WriterState {
                level,
                last_session: right.session,
                right,
                queue,
                absent_holder,
                branch,
            })
        }
        Some(Reply::NotLeader(reply)) => Err(elsewhere(&reply)),
        None => Err(RunError::Lost),
    }
}

pub(super) async fn report_writer(
    shard: &ShardClient,
    leader: &LeaderAddress,
    report: WriterReport,
) -> Result<Option<Duration>, RunError> {
    use v1::report_writer_reply::Result as Reply;
    let mut client = connect(shard, leader)?;
    let request = v1::ReportWriterRequest {
        target: Some(target(shard, Subject::Named)),
        volume: report.volume.0,
        session: report.session.0.to_be_bytes().to_vec().into(),
        has_left: report.has_left,
    };
    let reply = match client.report_writer(forward_if(leader.forwarded, request)).await {
        Ok(reply) => reply.into_inner(),
        // The shard of an earlier release has no single writers.
        Err(status) if status.code() == Code::Unimplemented => return Ok(None),
        Err(status) => return Err(failed_call(leader, &status)),
    };
    match reply.result {
        Some(Reply::NextInMs(ms)) => Ok(Some(Duration::from_millis(ms))),
        Some(Reply::Done(_)) => Ok(None),
        Some(Reply::NotLeader(reply)) => Err(elsewhere(&reply)),
        None => Err(RunError::Lost),
    }
}

fn volume_from(volume: v1::VolumeDescription) -> VolumeInfo {
    let v1::VolumeDescription { id, name, size, description, rules, fill } = volume;
    let labels = shared_labels(rules.into_iter().collect());
    let fill = nbd_model::Fill::take(&mut nbd_model::input::Input(&fill)).map(Into::into);
    VolumeInfo { labels, fill, ..VolumeInfo::new(VolumeId(id), &name, size, &description) }
}

fn rejection_from(rejection: i32) -> Option<Rejection> {
    Some(match v1::CommandRejection::try_from(rejection).ok()? {
        v1::CommandRejection::Unspecified => return None,
        v1::CommandRejection::UnknownSession => Rejection::UnknownSession,
        v1::CommandRejection::StaleEpoch => Rejection::StaleEpoch,
        v1::CommandRejection::UnknownVolume => Rejection::UnknownVolume,
        v1::CommandRejection::PastEnd => Rejection::PastEnd,
        v1::CommandRejection::LimitReached => Rejection::LimitReached,
        v1::CommandRejection::BadCommand => Rejection::BadCommand,
        v1::CommandRejection::KeyReused => Rejection::KeyReused,
        v1::CommandRejection::Attached => Rejection::Attached,
        v1::CommandRejection::Shrinks => Rejection::Shrinks,
        v1::CommandRejection::Changed => Rejection::SizeMismatch,
        v1::CommandRejection::ReadOnly => Rejection::ReadOnly,
        v1::CommandRejection::SharedWriters => Rejection::SharedWriters,
        v1::CommandRejection::RightLost => Rejection::RightLost,
        v1::CommandRejection::RightChanged => Rejection::RightChanged,
        v1::CommandRejection::Standby => Rejection::Standby,
        v1::CommandRejection::Unfinished => Rejection::Unfinished,
        v1::CommandRejection::Redirected => Rejection::Redirected,
        v1::CommandRejection::OverQuota => Rejection::OverQuota,
        v1::CommandRejection::QuotaUnchecked => Rejection::QuotaUnchecked,
    })
}

fn outcome_from(outcome: v1::CommandOutcome) -> Option<Outcome> {
    use v1::command_outcome::Outcome as Wire;
    Some(match outcome.outcome? {
        Wire::VolumeCreated(volume) => Outcome::VolumeCreated(Box::new(volume_from(volume))),
        Wire::VolumeExists(volume) => Outcome::VolumeExists(Box::new(volume_from(volume))),
        Wire::SessionOpened(_) => Outcome::SessionOpened,
        Wire::SessionClosed(_) => Outcome::SessionClosed,
        Wire::SessionsEnded(count) => Outcome::SessionsEnded(count),
        Wire::Counter(value) => Outcome::Counter(value),
        Wire::Rejected(rejection) => Outcome::Rejected(rejection_from(rejection)?),
    })
}
