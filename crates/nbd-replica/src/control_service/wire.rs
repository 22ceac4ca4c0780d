//! Converts between internal types and the messages of the control service.

use std::sync::Arc;
use std::time::Duration;

use nbd_model::{Access, SessionInfo, VolumeInfo};
use nbd_replica_core::group::attachment::{Attachment, IoTotals};
use nbd_replica_core::group::recent::{RecentTotals, Requests};
use nbd_rpc::v1;
use nbd_store::{ListPosition, VolumeOrder};

use super::check::InvalidArgument;

/// Upper bound for the encoded size of a volume and its usage, without name, description or labels.
const VOLUME_BYTES: usize = 336;

/// Upper bound for the encoded size of a fill, without its source.
const FILL_BYTES: usize = 56;

/// Encoded size of a label, excluding its name and value.
const LABEL_BYTES: usize = 8;

pub(super) fn volume(info: &VolumeInfo) -> v1::Volume {
    let labels = info.labels.iter().map(|(name, value)| (name.clone(), value.clone()));
    v1::Volume {
        id: info.id.0,
        name: info.name.to_string(),
        size: info.size,
        description: info.description.to_string(),
        labels: labels.collect(),
        created_ms: info.created_ms,
        modified_ms: info.modified_ms,
        branch: if info.branch == info.id { 0 } else { info.branch.0 },
        snapshot_schedule: schedule(info),
        iops_limit: info.limits.iops,
        bandwidth_limit: info.limits.bandwidth,
        name_id: if info.name_id == info.id { 0 } else { info.name_id.0 },
        kept_until_ms: info.kept_until_ms,
        fill: info.fill.as_ref().map(|fill| v1::Fill {
            kind: fill.kind as i32,
            writer: fill.writer.to_string(),
            source: fill.source.clone(),
            snapshot: fill.snapshot.map_or(0, |(id, _)| id.0),
        }),
    }
}

fn schedule(info: &VolumeInfo) -> String {
    if info.schedule.is_none() { String::new() } else { info.schedule.to_string() }
}

/// Upper bound for the encoded size of a volume.
pub(super) fn volume_bytes(info: &VolumeInfo) -> usize {
    let labels = info.labels.iter().map(|(name, value)| name.len() + value.len() + LABEL_BYTES);
    let fill = info.fill.as_ref().map_or(0, |fill| fill.source.len() + FILL_BYTES);
    info.name.len() + info.description.len() + VOLUME_BYTES + fill + labels.sum::<usize>()
}

pub(super) fn order(order: i32) -> Result<VolumeOrder, InvalidArgument> {
    let wire = v1::VolumeOrder::try_from(order).map_err(|_| InvalidArgument::Order(order))?;
    Ok(match wire {
        v1::VolumeOrder::Unspecified | v1::VolumeOrder::Name => VolumeOrder::Name,
        v1::VolumeOrder::Size => VolumeOrder::Size,
        v1::VolumeOrder::Created => VolumeOrder::Created,
        v1::VolumeOrder::Modified => VolumeOrder::Modified,
        v1::VolumeOrder::Allocated => VolumeOrder::Allocated,
    })
}

pub(super) fn position(position: v1::VolumePosition) -> ListPosition {
    ListPosition { name: position.name, value: position.value }
}

/// Converts I/O totals. The message uses microseconds.
pub(super) const fn counts(totals: &IoTotals) -> v1::IoCounts {
    v1::IoCounts {
        reads: totals.reads,
        read_bytes: totals.read_bytes,
        writes: totals.writes,
        write_bytes: totals.write_bytes,
        read_us: totals.read_ns / 1000,
        write_us: totals.write_ns / 1000,
    }
}

/// Converts recent requests. Only a shard needs its histograms, for the sum over all shards.
pub(super) fn recent(totals: &RecentTotals, with_buckets: bool) -> v1::RecentIo {
    let convert = |Requests { latencies, bytes }: &Requests| {
        let buckets = if with_buckets { latencies.0.to_vec() } else { Vec::new() };
        Some(v1::RecentRequests { buckets, ..latencies.summary(*bytes) })
    };
    v1::RecentIo { reads: convert(&totals.reads), writes: convert(&totals.writes) }
}

pub(super) fn session(
    info: &SessionInfo,
    name: String,
    attachment: Option<Arc<Attachment>>,
    lost_expires_in: Option<Duration>,
    waiting: bool,
) -> v1::SessionView {
    let attachment = attachment.map(|attachment| v1::SessionAttachment {
        client: attachment.caller.client.clone(),
        via: attachment.caller.via.clone(),
        since_ms: attachment.caller.since_ms,
        attached_ms: attachment.attached_ms,
        counts: Some(counts(&attachment.totals())),
        pending: attachment.pending(),
        local_reads: attachment.local_reads(),
        tls: attachment.caller.certificate.is_some(),
        certificate: attachment.caller.certificate.clone().unwrap_or_default(),
    });
    v1::SessionView {
        id: info.id.0.to_be_bytes().to_vec().into(),
        epoch: info.epoch.0,
        volume: info.volume.0,
        name,
        attachment,
        lost_expires_in_ms: lost_expires_in
            .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
        waiting,
        read_only: info.access == Access::ReadOnly,
        single_writer: matches!(info.access, Access::Single(_)),
        writer_id: match info.access {
            Access::Single(Some(id)) => id.to_string(),
            _ => String::new(),
        },
    }
}
