//! Converts between the messages of the nodes and the types of [`nbd_api`].

use std::collections::{BTreeMap, HashMap};

use nbd_access::Principal;
use nbd_api::time::from_millis;
use nbd_api::{
    Fill, FillKind, IoCounts, Parent, RecentIo, RecentRequests, Snapshot, SnapshotUse, Volume,
};
use nbd_model::ShardId;
use nbd_rpc::v1;

/// A snapshot, and the shard that has it now.
pub(crate) type Found = (ShardId, v1::VolumeSnapshot);

/// Converts a volume from gRPC to the API type.
pub(crate) fn volume_view(shard: ShardId, volume: v1::Volume) -> Volume {
    let v1::Volume {
        id,
        name,
        size,
        description,
        labels,
        created_ms,
        modified_ms,
        snapshot_schedule,
        branch,
        iops_limit,
        bandwidth_limit,
        fill,
        ..
    } = volume;
    Volume {
        name,
        id: id_text(id),
        branch: (branch != 0).then(|| id_text(branch)),
        shard: shard.0,
        size,
        description,
        labels: labels.into_iter().collect(),
        created: from_millis(created_ms),
        modified: from_millis(modified_ms),
        snapshot_schedule: Some(snapshot_schedule).filter(|text| !text.is_empty()),
        iops_limit: (iops_limit != 0).then_some(iops_limit),
        bandwidth_limit: (bandwidth_limit != 0).then_some(bandwidth_limit),
        fill: fill.and_then(fill_view),
    }
}

fn fill_view(v1::Fill { kind, writer, source, snapshot }: v1::Fill) -> Option<Fill> {
    let snapshot = (snapshot != 0).then(|| id_text(snapshot));
    Some(Fill { kind: FillKind::from_number(kind)?, writer, source, snapshot })
}

/// Converts a parent from gRPC to the API type. One of another project looks like a deleted one.
pub(crate) fn parent_view(caller: &Principal, parent: v1::VolumeParent) -> Parent {
    let v1::VolumeParent { id, volume, snapshot, flatten, ancestors } = parent;
    let is_visible = caller.manages(&volume);
    let shown = |name: String| (is_visible && !name.is_empty()).then_some(name);
    Parent {
        id: id_text(id),
        volume: shown(volume),
        snapshot: shown(snapshot),
        flattening: flatten.is_some(),
        ancestors: (ancestors > 0).then_some(ancestors),
    }
}

pub(crate) fn snapshot_view(caller: &Principal, (shard, mut snapshot): Found) -> Snapshot {
    snapshot.clones.retain(|clone| caller.manages(clone));
    Snapshot {
        id: id_text(snapshot.id),
        export: format!("{}@{}", snapshot.volume_name, snapshot.name),
        name: snapshot.name,
        volume: snapshot.volume_name,
        shard: shard.0,
        size: snapshot.size,
        labels: snapshot.labels.into_iter().collect(),
        created: from_millis(snapshot.created_ms),
        automatic: snapshot.automatic,
        sessions: snapshot.sessions,
        clone_count: snapshot.clone_count,
        clones: snapshot.clones,
        group: (snapshot.group != 0).then(|| id_text(snapshot.group)),
    }
}

/// Converts what a volume's snapshots amount to. Earlier releases report nothing, and have none.
pub(crate) fn usage(used: Option<v1::SnapshotUse>) -> SnapshotUse {
    let v1::SnapshotUse { count, bytes, inherited_bytes, hidden } = used.unwrap_or_default();
    SnapshotUse { count, allocated: bytes, inherited: inherited_bytes, hidden }
}

/// Converts I/O counters from gRPC to the API type.
pub(crate) const fn counts(counts: v1::IoCounts) -> IoCounts {
    let v1::IoCounts { reads, read_bytes, writes, write_bytes, read_us, write_us } = counts;
    IoCounts { reads, read_bytes, writes, write_bytes, read_us, write_us }
}

/// Converts the counts of `span_ms` into rates. Returns `None` for a leader of an earlier release.
pub(crate) fn recent(span_ms: u64, io: Option<&v1::RecentIo>) -> Option<RecentIo> {
    #[expect(clippy::cast_precision_loss, reason = "a rate needs few digits")]
    let per_second = |amount: u64| amount as f64 * 1000.0 / span_ms as f64;
    let convert = |requests: Option<&v1::RecentRequests>| match requests {
        Some(requests) if requests.count > 0 => RecentRequests {
            per_second: per_second(requests.count),
            bytes_per_second: per_second(requests.bytes),
            p50_us: Some(requests.p50_us),
            p99_us: Some(requests.p99_us),
        },
        _ => RecentRequests::default(),
    };
    (span_ms > 0).then(|| RecentIo {
        reads: convert(io.and_then(|io| io.reads.as_ref())),
        writes: convert(io.and_then(|io| io.writes.as_ref())),
    })
}

/// A volume's id as the API shows it.
pub(crate) fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

pub(crate) fn id_of_bytes(bytes: &[u8]) -> u128 {
    // Replicas send 16 bytes. Any other length maps to 0, which matches no session.
    bytes.try_into().map_or(0, u128::from_be_bytes)
}

/// Splits the labels of a merge patch into those to set and the names of those to remove.
pub(crate) fn split_labels(
    changes: BTreeMap<String, Option<String>>,
) -> (HashMap<String, String>, Vec<String>) {
    let (mut set, mut removed) = (HashMap::new(), Vec::new());
    for (name, value) in changes {
        match value {
            Some(value) => _ = set.insert(name, value),
            None => removed.push(name),
        }
    }
    (set, removed)
}
