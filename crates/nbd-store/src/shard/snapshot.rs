//! The encoding of a [`ShardSnapshot`]: the state of a shard without its chunks.
//!
//! Integers are little-endian. All records have the same format as in the metadata database,
//! without the seals:
//!
//! ```text
//! 0            4          8            16           24           32                   36
//! +------------+----------+------------+------------+------------+--------------------+
//! | version u32| shard u32| applied u64| its term   | counter i64| volumes so far u32 | ...
//! +------------+----------+------------+------------+------------+--------------------+
//! 36: counts of u32: bytes of members, volumes, sessions
//! 48: members
//!     each volume:  | id u64  | bytes u32 | body |
//!     each session: | id u128 | bytes u32 | body |
//!     only if snapshots or redirects follow: the count of snapshots u32, then each as a volume
//!     only if there are redirects: their count u32,
//!         then each: | name bytes u32 | name | bytes u32 | body |
//!     CRC32C of all before, u32
//! ```

use bytes::Bytes;
use nbd_model::checksum::crc32c;
use nbd_model::input::Input;
use nbd_model::limits::{
    CHAIN_BRANCHES_MAX, CHUNKS_PER_VOLUME_MAX, REDIRECTS_MAX, SESSIONS_MAX, SNAPSHOTS_MAX,
    VOLUMES_MAX,
};
use nbd_model::{
    FormatLevel, LogIndex, SessionId, ShardId, SnapshotInfo, Term, VolumeId, VolumeInfo,
};

use super::state::{Metadata, is_volume_size};
use crate::chunk::database::DatabaseContents;
use crate::chunk::record::{ShardRecord, decode_volume, encode_volume};
use crate::members::Members;
use crate::tables::redirects::{decode_redirect, encode_redirect};
use crate::tables::session::Session;
use crate::tables::snapshots::SnapshotRecord;
use crate::transfer::ShardSnapshot;

/// Version 2 belongs to format level 1, and each further level adds one.
const fn version_of(level: FormatLevel) -> u32 {
    level.next().get()
}

/// The format level that a snapshot needs. Returns `None` if the snapshot is damaged.
///
/// Version 1 counts as level 1. Its volumes have no labels or timestamps, and the same decoder
/// reads it.
pub(crate) fn level_of(snapshot: &ShardSnapshot) -> Option<FormatLevel> {
    let (body, crc) = snapshot.body.split_last_chunk::<4>()?;
    let level = Input(body).u32()?.checked_sub(1)?;
    (crc32c(body) == u32::from_le_bytes(*crc)).then(|| FormatLevel::reported(level))
}

/// Encodes a snapshot. Returns `None` unless `contents` has exactly one shard.
pub(crate) fn encode(contents: &DatabaseContents) -> Option<ShardSnapshot> {
    let [(shard, record)] = contents.shards[..] else { return None };
    let [(_, members)] = &contents.members[..] else { return None };
    let count = |count: usize| u32::try_from(count).expect("bounded when applied").to_le_bytes();
    let encoded_members = members.encode();
    let mut out = Vec::new();
    out.extend(version_of(members.level).to_le_bytes());
    out.extend(shard.0.to_le_bytes());
    out.extend(record.applied.0.to_le_bytes());
    out.extend(record.applied_term.0.to_le_bytes());
    out.extend(record.counter.to_le_bytes());
    out.extend(record.volumes_created.to_le_bytes());
    out.extend(count(encoded_members.len()));
    out.extend(count(contents.volumes.len()));
    out.extend(count(contents.sessions.len()));
    out.extend(encoded_members);
    for info in &contents.volumes {
        let body = encode_volume(info);
        out.extend(info.id.0.to_le_bytes());
        out.extend(count(body.len()));
        out.extend(body);
    }
    for (_, id, session) in &contents.sessions {
        let body = session.encode();
        out.extend(id.0.to_le_bytes());
        out.extend(count(body.len()));
        out.extend(body);
    }
    if !contents.snapshots.is_empty() || !contents.redirects.is_empty() {
        out.extend(count(contents.snapshots.len()));
    }
    for record in &contents.snapshots {
        let body = record.encode();
        out.extend(record.info.id.0.to_le_bytes());
        out.extend(count(body.len()));
        out.extend(body);
    }
    if !contents.redirects.is_empty() {
        out.extend(count(contents.redirects.len()));
    }
    for (_, redirect) in &contents.redirects {
        for part in [redirect.name.as_bytes(), &encode_redirect(redirect)] {
            out.extend(count(part.len()));
            out.extend(part);
        }
    }
    let crc = crc32c(&out);
    out.extend(crc.to_le_bytes());
    Some(ShardSnapshot {
        applied: record.applied,
        applied_term: record.applied_term,
        membership: members.membership.clone(),
        body: Bytes::from(out),
    })
}

/// Decodes an untrusted snapshot. Returns `None` if it is invalid or belongs to another shard.
pub(crate) fn decode(shard: ShardId, snapshot: &ShardSnapshot) -> Option<Metadata> {
    let level = level_of(snapshot)?;
    let mut rest = Input(snapshot.body.get(4..snapshot.body.len() - 4)?);
    if rest.u32()? != shard.0 {
        return None;
    }
    let record = ShardRecord {
        applied: LogIndex(rest.u64()?),
        applied_term: Term(rest.u64()?),
        counter: rest.u64()?.cast_signed(),
        volumes_created: rest.u32()?,
        ..ShardRecord::empty()
    };
    let counts = [rest.u32()?, rest.u32()?, rest.u32()?];
    let [member_bytes, volumes, sessions] = counts.map(|count| count as usize);
    if volumes > VOLUMES_MAX || sessions > SESSIONS_MAX {
        return None;
    }
    let members = Members::decode(rest.take(member_bytes)?)?;
    let mut contents = DatabaseContents {
        shards: vec![(shard, record)],
        members: vec![(shard, members)],
        ..DatabaseContents::default()
    };
    for _ in 0..volumes {
        let id = VolumeId(rest.u64()?);
        let len = rest.u32()? as usize;
        let info = decode_volume(id, rest.take(len)?)?;
        contents.volumes.push(is_valid_volume(&info).then_some(info)?);
    }
    for _ in 0..sessions {
        let id = SessionId(rest.u128()?);
        let len = rest.u32()? as usize;
        contents.sessions.push((shard, id, Session::decode(rest.take(len)?)?));
    }
    for _ in 0..optional_count(&mut rest, SNAPSHOTS_MAX)? {
        let id = VolumeId(rest.u64()?);
        let len = rest.u32()? as usize;
        contents.snapshots.push(SnapshotRecord::decode(id, rest.take(len)?)?);
    }
    for _ in 0..optional_count(&mut rest, REDIRECTS_MAX)? {
        let mut part = || rest.u32().and_then(|len| rest.take(len as usize));
        contents.redirects.push((shard, decode_redirect(part()?, part()?)?));
    }
    let metadata = Metadata::of_shard(shard, contents).ok()?;
    let is_consistent = metadata.applied == snapshot.applied
        && metadata.applied_term == snapshot.applied_term
        && metadata.members.membership == snapshot.membership
        && metadata.members.level == level
        && metadata.snapshots.records().all(|it| is_valid_snapshot(shard, &metadata, &it.info))
        && metadata
            .volumes
            .iter()
            .all(|it| is_valid_branch(shard, &metadata, it.id, it.branch, it.parent))
        && (metadata.redirects.is_empty() || level >= FormatLevel::SNAPSHOTS)
        && metadata.sessions.len() == sessions;
    (rest.0.is_empty() && is_consistent).then_some(metadata)
}

/// Reads the count of a section. Empty sections at the end must be left out.
fn optional_count(rest: &mut Input<'_>, max: usize) -> Option<usize> {
    if rest.0.is_empty() {
        return Some(0);
    }
    let count = rest.u32()? as usize;
    (count <= max && !rest.0.is_empty()).then_some(count)
}

/// Whether the shard owns `id`, and a shard has assigned it.
fn is_valid_id(shard: ShardId, metadata: &Metadata, id: VolumeId) -> bool {
    let assigned = VolumeId::new(id.creator(), 1)..=VolumeId::new(shard, metadata.volumes_created);
    assigned.contains(&id) && metadata.members.lineage.owns_id(shard, id)
}

/// Whether a shard could have created such a volume.
fn is_valid_volume(info: &VolumeInfo) -> bool {
    is_volume_size(info.size)
        && !info.name.is_empty()
        && info.flatten_next.is_none_or(|next| next.0 < CHUNKS_PER_VOLUME_MAX)
}

/// Whether the shard could have taken such a snapshot of a volume.
fn is_valid_snapshot(shard: ShardId, metadata: &Metadata, info: &SnapshotInfo) -> bool {
    is_valid_id(shard, metadata, info.id)
        && metadata.volumes.get(info.id).is_none()
        && (info.is_hidden || metadata.volumes.get(info.volume).is_some())
        && is_valid_branch(shard, metadata, info.volume, info.branch, info.parent)
        && info.index <= metadata.applied
        && is_volume_size(info.size)
}

/// Whether `volume` could have had this branch and parent. Reads rely on a chain that ends.
fn is_valid_branch(
    shard: ShardId,
    metadata: &Metadata,
    volume: VolumeId,
    branch: VolumeId,
    parent: Option<VolumeId>,
) -> bool {
    let is_older = metadata.parent(parent).is_some_and(|parent| parent.branch < branch);
    volume <= branch
        && [volume, branch].into_iter().all(|id| is_valid_id(shard, metadata, id))
        && (parent.is_none() || is_older)
        && metadata.chain(parent).nth(CHAIN_BRANCHES_MAX - 1).is_none()
}

#[cfg(test)]
mod tests;
