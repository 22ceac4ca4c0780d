//! The seal (checksum) of database values, and the formats of volume and shard records.
//!
//! redb verifies page checksums only during a repair. Each value therefore ends with a CRC32C of
//! its key and body. A read then detects a flipped bit, or a value that belongs to another key.
//!
//! ```text
//! sealed value:  | body | CRC32C of (key, body) u32 |
//!
//! volume (key: volume u64)
//! 0          8              10                    12     12 + name
//! +----------+--------------+---------------------+------+-------------+
//! | size u64 | name len u16 | description len u16 | name | description | ...
//! +----------+--------------+---------------------+------+-------------+
//! then, unless all of it is 0 or none:
//! +-------------+--------------+----------+-----------------+--------+
//! | created u64 | modified u64 | key u128 | fingerprint u64 | labels |   labels: see `labels`
//! +-------------+--------------+----------+-----------------+--------+
//! then a tagged tail; tag 1 is the right of the last single writer:
//! +--------------+----------------------+---------+
//! | session u128 | writer ID u128, or 0 | held u8 |
//! +--------------+----------------------+---------+
//! tag 2 is the schedule: | hourly u8 | daily u8 | weekly u8 | monthly u8 |
//! tag 3, if the branch began with a parent:
//!     | branch u64 | parent u64, or 0 | next chunk of a flatten u64, if one is running |
//! tag 4 has the last 16 rollbacks with a key, oldest first:
//!     | key u128 | snapshot u64 | snapshot of the previous content u64, or 0 |
//! tag 5 is an empty value, if the volume is a clone that waits for its redirect
//! tag 6 has the limits, each 0 for none: | iops u64 | bandwidth u64 |
//! tag 7, after a rename or undelete: | id of the name u64 |
//! tag 8, while one of them waits for its redirect: | id of the new name u64 | new name |
//! tag 9, if the volume was deleted: | kept until, ms u64 |
//! tag 10, if the volume is a standby or unfinished: | fill |
//! tag 11, after the end of a fill: | its writer ID u128 |
//! tag 12 has the ceilings of the limits, as tag 6
//! tag 13, after a counted claim: | queue |
//!
//! shard (key: shard u32)
//! 0             8              16       24       32         40            48               52
//! +-------------+--------------+--------+--------+----------+-------------+----------------+---+
//! | applied u64 | its term u64 | term   | vote   | commit   | counter i64 | volumes so far | 0 |
//! +-------------+--------------+--------+--------+----------+-------------+----------------+---+
//!                               Raft's hard state, u64 each                 u32              u32
//! 56            64                  72
//! +-------------+-------------------+
//! | replica u64 | log floor u64     |   replica: own id, 0 before the shard is formed; floor: log
//! +-------------+-------------------+   position, entries at or before it are obsolete
//! ```

use nbd_log::log::{HardState, LogPosition};
use nbd_model::checksum::Crc32c;
use nbd_model::input::Input;
use nbd_model::labels::{put_labels, take_labels};
use nbd_model::limits::{DESCRIPTION_BYTES_MAX, VOLUME_NAME_BYTES_MAX};
use nbd_model::outcome::shared_labels;
use nbd_model::tail::{put_field, take_field};
use nbd_model::{
    ChunkIndex, Fill, KnownRollback, LogIndex, ReplicaId, Schedule, Term, VolumeId, VolumeInfo,
    VolumeLimits, WriteRight, WriterId, WriterQueue,
};

/// Bytes of a sealed value's checksum.
pub(crate) const SEAL_BYTES: usize = 4;

const SHARD_BYTES: usize = 72;

const TAG_RIGHT: u8 = 1;
const TAG_SCHEDULE: u8 = 2;
const TAG_BRANCH: u8 = 3;
const TAG_ROLLBACKS: u8 = 4;
const TAG_PENDING: u8 = 5;
const TAG_LIMITS: u8 = 6;
const TAG_NAME_ID: u8 = 7;
const TAG_WANTED: u8 = 8;
const TAG_KEPT: u8 = 9;
const TAG_FILL: u8 = 10;
const TAG_LAST_FILLER: u8 = 11;
const TAG_CEILINGS: u8 = 12;
const TAG_QUEUE: u8 = 13;

fn seal_of(key: &[u8], body: &[u8]) -> [u8; SEAL_BYTES] {
    let mut crc = Crc32c::new();
    crc.update(key);
    crc.update(body);
    crc.finish().to_le_bytes()
}

/// Appends the checksum of `key` and `body`.
pub(crate) fn seal(key: &[u8], mut body: Vec<u8>) -> Vec<u8> {
    let seal = seal_of(key, &body);
    body.extend(seal);
    body
}

/// The body of a sealed value, or `None` if it is damaged.
pub(crate) fn unseal<'a>(key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    let (body, seal) = value.split_last_chunk::<SEAL_BYTES>()?;
    (seal_of(key, body) == *seal).then_some(body)
}

/// The state of a shard at the last checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardRecord {
    /// The last entry that the checkpoint covers.
    pub(crate) applied: LogIndex,
    /// Term of the entry at `applied`.
    pub(crate) applied_term: Term,
    /// Raft's hard state when the checkpoint was made, `commit >= applied`.
    pub(crate) hard_state: HardState,
    /// The replicated counter.
    pub(crate) counter: i64,
    /// Number of volumes ever created.
    pub(crate) volumes_created: u32,
    /// This replica's id; `None` before the shard is formed.
    pub(crate) replica: Option<ReplicaId>,
    /// The shard's records up to this log position are obsolete, after a snapshot or a deletion.
    pub(crate) log_floor: LogPosition,
}

impl ShardRecord {
    /// The record of a shard that has applied no entry.
    pub(crate) const fn empty() -> Self {
        Self {
            applied: LogIndex::ZERO,
            applied_term: Term::ZERO,
            hard_state: HardState { term: Term::ZERO, vote: 0, commit: LogIndex::ZERO },
            counter: 0,
            volumes_created: 0,
            replica: None,
            log_floor: LogPosition(0),
        }
    }

    /// Encodes the record without its seal.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(SHARD_BYTES + SEAL_BYTES);
        let hard_state = &self.hard_state;
        for value in [
            self.applied.0,
            self.applied_term.0,
            hard_state.term.0,
            hard_state.vote,
            hard_state.commit.0,
            self.counter.cast_unsigned(),
            u64::from(self.volumes_created),
            self.replica.map_or(0, ReplicaId::get),
            self.log_floor.0,
        ] {
            out.extend(value.to_le_bytes());
        }
        out
    }

    /// Returns `None` if `body` is malformed.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let body: &[u8; SHARD_BYTES] = body.try_into().ok()?;
        let [applied, applied_term, term, vote, commit, counter, volumes, replica, floor] =
            std::array::from_fn(|n| u64::from_le_bytes(body.as_chunks().0[n]));
        Some(Self {
            applied: LogIndex(applied),
            applied_term: Term(applied_term),
            hard_state: HardState { term: Term(term), vote, commit: LogIndex(commit) },
            counter: counter.cast_signed(),
            volumes_created: u32::try_from(volumes).ok()?,
            replica: ReplicaId::new(replica),
            log_floor: LogPosition(floor),
        })
    }
}

/// Encodes a volume record without its seal.
pub(crate) fn encode_volume(info: &VolumeInfo) -> Vec<u8> {
    let len = |text: &str| u16::try_from(text.len()).expect("names are bounded when created");
    let mut out = Vec::with_capacity(12 + info.name.len() + info.description.len() + SEAL_BYTES);
    out.extend(info.size.to_le_bytes());
    out.extend(len(&info.name).to_le_bytes());
    out.extend(len(&info.description).to_le_bytes());
    out.extend(info.name.as_bytes());
    out.extend(info.description.as_bytes());
    let VolumeInfo { created_ms, modified_ms, key, fingerprint, labels, .. } = info;
    let has_numbers = (*created_ms, *modified_ms, *key, *fingerprint) != (0, 0, 0, 0);
    let has_right = info.right != WriteRight::NONE;
    let mut later = [encode_naming(info), encode_fill(info)].concat();
    if info.ceilings != VolumeLimits::NONE {
        put_field(&mut later, TAG_CEILINGS, &info.ceilings.to_bytes());
    }
    if info.queue != WriterQueue::default() {
        put_field(&mut later, TAG_QUEUE, &info.queue.to_bytes());
    }
    if has_numbers
        || !labels.is_empty()
        || has_right
        || !info.schedule.is_none()
        || info.has_inherited
        || info.limits != VolumeLimits::NONE
        || !later.is_empty()
    {
        out.extend(created_ms.to_le_bytes());
        out.extend(modified_ms.to_le_bytes());
        out.extend(key.to_le_bytes());
        out.extend(fingerprint.to_le_bytes());
        put_labels(&mut out, labels);
    }
    if has_right {
        put_field(&mut out, TAG_RIGHT, &info.right.to_bytes());
    }
    if !info.schedule.is_none() {
        put_field(&mut out, TAG_SCHEDULE, &info.schedule.to_bytes());
    }
    if info.has_inherited {
        let fields = [info.branch.0, info.parent.map_or(0, |parent| parent.0)];
        let fields = fields.into_iter().chain(info.flatten_next.map(|next| next.0));
        put_field(&mut out, TAG_BRANCH, &Vec::from_iter(fields.flat_map(u64::to_le_bytes)));
    }
    if !info.rollbacks.is_empty() {
        put_field(&mut out, TAG_ROLLBACKS, &encode_rollbacks(&info.rollbacks));
    }
    if info.needs_redirect {
        put_field(&mut out, TAG_PENDING, &[]);
    }
    if info.limits != VolumeLimits::NONE {
        put_field(&mut out, TAG_LIMITS, &info.limits.to_bytes());
    }
    out.extend(later);
    out
}

fn encode_naming(info: &VolumeInfo) -> Vec<u8> {
    let mut out = Vec::new();
    if info.name_id != info.id {
        put_field(&mut out, TAG_NAME_ID, &info.name_id.0.to_le_bytes());
    }
    if let Some((name, id)) = &info.wanted {
        put_field(&mut out, TAG_WANTED, &[&id.0.to_le_bytes(), name.as_bytes()].concat());
    }
    if info.is_deleted() {
        put_field(&mut out, TAG_KEPT, &info.kept_until_ms.to_le_bytes());
    }
    out
}

/// Reads the fields about the volume's name into `info`. Returns `None` if they are malformed.
fn decode_naming(rest: &mut Input<'_>, info: &mut VolumeInfo) -> Option<()> {
    let number = |value: &[u8]| value.try_into().ok().map(u64::from_le_bytes);
    if let Some(value) = take_field(rest, TAG_NAME_ID) {
        info.name_id = VolumeId(number(value)?);
    }
    if let Some(value) = take_field(rest, TAG_WANTED) {
        let (id, name) = value.split_at_checked(size_of::<u64>())?;
        let name = str::from_utf8(name).ok().filter(|name| name.len() <= VOLUME_NAME_BYTES_MAX)?;
        info.wanted = Some((name.into(), VolumeId(number(id)?)));
    }
    if let Some(value) = take_field(rest, TAG_KEPT) {
        info.kept_until_ms = number(value)?;
    }
    Some(())
}

fn encode_fill(info: &VolumeInfo) -> Vec<u8> {
    let mut out = Vec::new();
    if let Some(fill) = &info.fill {
        put_field(&mut out, TAG_FILL, &fill.to_bytes());
    }
    if info.last_filler.is_some() {
        put_field(&mut out, TAG_LAST_FILLER, &WriterId::bits(info.last_filler).to_le_bytes());
    }
    out
}

/// Reads the fields about the volume's fills into `info`. Returns `None` if they are malformed.
fn decode_fill(rest: &mut Input<'_>, info: &mut VolumeInfo) -> Option<()> {
    if let Some(mut value) = take_field(rest, TAG_FILL).map(Input) {
        info.fill = Some(Fill::take(&mut value).filter(|_| value.0.is_empty())?.into());
    }
    if let Some(value) = take_field(rest, TAG_LAST_FILLER) {
        info.last_filler = WriterId::new(u128::from_le_bytes(value.try_into().ok()?));
    }
    Some(())
}

/// Reads the fields about the volume's branch into `info`. Returns `None` if they are malformed.
fn decode_branch(rest: &mut Input<'_>, info: &mut VolumeInfo) -> Option<()> {
    let Some(mut value) = take_field(rest, TAG_BRANCH).map(Input) else { return Some(()) };
    (info.has_inherited, info.branch) = (true, VolumeId(value.u64()?));
    info.parent = Some(VolumeId(value.u64()?)).filter(|parent| parent.0 != 0);
    if info.parent.is_some() && !value.0.is_empty() {
        info.flatten_next = Some(ChunkIndex(value.u64()?));
    }
    if let Some(rollbacks) = take_field(rest, TAG_ROLLBACKS) {
        info.rollbacks = decode_rollbacks(rollbacks)?;
    }
    let pending = take_field(rest, TAG_PENDING);
    info.needs_redirect = pending.is_some();
    (value.0.is_empty() && pending.is_none_or(<[u8]>::is_empty)).then_some(())
}

fn encode_rollbacks(rollbacks: &[KnownRollback]) -> Vec<u8> {
    let mut out = Vec::new();
    for KnownRollback { key, snapshot, saved } in rollbacks {
        out.extend(key.to_le_bytes());
        out.extend(snapshot.0.to_le_bytes());
        out.extend(saved.map_or(0, |saved| saved.0).to_le_bytes());
    }
    out
}

fn decode_rollbacks(value: &[u8]) -> Option<Vec<KnownRollback>> {
    let (mut rest, mut rollbacks) = (Input(value), Vec::new());
    while !rest.0.is_empty() {
        let (key, snapshot) = (rest.u128()?, VolumeId(rest.u64()?));
        let saved = Some(VolumeId(rest.u64()?)).filter(|saved| saved.0 != 0);
        rollbacks.push(KnownRollback { key, snapshot, saved });
    }
    Some(rollbacks)
}

/// Returns `None` if `body` is malformed.
pub(crate) fn decode_volume(id: VolumeId, body: &[u8]) -> Option<VolumeInfo> {
    let mut rest = Input(body);
    let size = rest.u64()?;
    let (name_len, description_len) = (usize::from(rest.u16()?), usize::from(rest.u16()?));
    if name_len > VOLUME_NAME_BYTES_MAX || description_len > DESCRIPTION_BYTES_MAX {
        return None;
    }
    let (name, description) = (rest.take(name_len)?, rest.take(description_len)?);
    let text = |bytes| std::str::from_utf8(bytes).ok();
    let mut info = VolumeInfo::new(id, text(name)?, size, text(description)?);
    if !rest.0.is_empty() {
        (info.created_ms, info.modified_ms) = (rest.u64()?, rest.u64()?);
        (info.key, info.fingerprint) = (rest.u128()?, rest.u64()?);
        info.labels = shared_labels(take_labels(&mut rest)?);
    }
    if let Some(right) = take_field(&mut rest, TAG_RIGHT) {
        info.right = WriteRight::from_bytes(right)?;
    }
    if let Some(schedule) = take_field(&mut rest, TAG_SCHEDULE) {
        info.schedule = Schedule::from_bytes(schedule)?;
    }
    decode_branch(&mut rest, &mut info)?;
    if let Some(limits) = take_field(&mut rest, TAG_LIMITS) {
        info.limits = VolumeLimits::from_bytes(limits)?;
    }
    decode_naming(&mut rest, &mut info)?;
    decode_fill(&mut rest, &mut info)?;
    if let Some(ceilings) = take_field(&mut rest, TAG_CEILINGS) {
        info.ceilings = VolumeLimits::from_bytes(ceilings)?;
    }
    if let Some(queue) = take_field(&mut rest, TAG_QUEUE) {
        info.queue = WriterQueue::from_bytes(queue)?;
    }
    rest.0.is_empty().then_some(info)
}

#[cfg(test)]
mod tests {
    use nbd_model::SessionId;

    use super::*;
    use crate::golden;

    const GOLDEN: &str = include_str!("../../tests/golden/records.txt");

    #[test]
    fn golden_bytes() {
        let info = VolumeInfo::new(VolumeId(0x3_0000_0001), "vol-é", 1 << 30, "a disk");
        let key = info.id.0.to_le_bytes();
        let sealed = seal(&key, encode_volume(&info));
        assert_eq!(sealed, golden::bytes(GOLDEN, "volume"));
        assert_eq!(decode_volume(info.id, unseal(&key, &sealed).unwrap()), Some(info));

        let label = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let info = VolumeInfo {
            labels: shared_labels([label("env", "prod"), label("app/tier", "é")].into()),
            created_ms: 0x0a0b,
            modified_ms: 0x0c0d,
            key: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10,
            fingerprint: 0x1122_3344_5566_7788,
            ..VolumeInfo::new(VolumeId(0x3_0000_0001), "vol-é", 1 << 30, "a disk")
        };
        let sealed = seal(&key, encode_volume(&info));
        assert_eq!(sealed, golden::bytes(GOLDEN, "labelled_volume"));
        assert_eq!(decode_volume(info.id, unseal(&key, &sealed).unwrap()), Some(info));

        let record = ShardRecord {
            applied: LogIndex(100),
            applied_term: Term(4),
            hard_state: HardState { term: Term(5), vote: 2, commit: LogIndex(101) },
            counter: -6,
            volumes_created: 9,
            replica: ReplicaId::new(7),
            log_floor: LogPosition(0x0011_2233_4455),
        };
        let key = 3_u32.to_le_bytes();
        let sealed = seal(&key, record.encode());
        assert_eq!(sealed, golden::bytes(GOLDEN, "shard"));
        assert_eq!(ShardRecord::decode(unseal(&key, &sealed).unwrap()), Some(record));
    }

    #[test]
    fn the_right_is_a_tagged_tail() {
        let plain = VolumeInfo { created_ms: 1, ..VolumeInfo::new(VolumeId(1), "n", 4096, "d") };
        let right = WriteRight { session: SessionId(5), writer: WriterId::new(7), is_held: true };
        let info = VolumeInfo { right, ..plain.clone() };
        let tail = [&[1, 33, 0, 5][..], &[0; 15], &[7], &[0; 15], &[1]].concat();
        assert_eq!(encode_volume(&info), [encode_volume(&plain), tail].concat());
        for info in [VolumeInfo { created_ms: 0, ..info.clone() }, info] {
            assert_eq!(decode_volume(info.id, &encode_volume(&info)), Some(info));
        }
    }

    #[test]
    fn the_schedule_is_a_tagged_tail() {
        let schedule = "hourly:24 weekly:8".parse().unwrap();
        let info = VolumeInfo { schedule, ..VolumeInfo::new(VolumeId(1), "n", 4096, "d") };
        assert!(encode_volume(&info).ends_with(&[2, 4, 0, 24, 0, 8, 0]));
        assert_eq!(decode_volume(info.id, &encode_volume(&info)), Some(info));
    }

    #[test]
    fn the_limits_are_a_tagged_tail() {
        let limits = VolumeLimits { iops: 10, bandwidth: 1 << 24 };
        let info = VolumeInfo { limits, ..VolumeInfo::new(VolumeId(1), "n", 4096, "d") };
        let tail = [6, 16, 0, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
        assert!(encode_volume(&info).ends_with(&tail));
        assert_eq!(decode_volume(info.id, &encode_volume(&info)), Some(info));
    }

    #[test]
    fn the_branch_is_a_tagged_tail() {
        let info = VolumeInfo {
            branch: VolumeId(3),
            parent: Some(VolumeId(2)),
            has_inherited: true,
            flatten_next: Some(ChunkIndex(9)),
            rollbacks: vec![
                KnownRollback { key: 7, snapshot: VolumeId(2), saved: None },
                KnownRollback { key: 8, snapshot: VolumeId(2), saved: Some(VolumeId(4)) },
            ],
            ..VolumeInfo::new(VolumeId(1), "n", 4096, "d")
        };
        let branch = [3, 2, 9].map(u64::to_le_bytes).concat();
        let rollbacks = [7, 0, 2, 0, 8, 0, 2, 4].map(u64::to_le_bytes).concat();
        let tail = [&[3, 24, 0][..], &branch, &[4, 64, 0], &rollbacks].concat();
        assert!(encode_volume(&info).ends_with(&tail));
        for info in [VolumeInfo { parent: None, flatten_next: None, ..info.clone() }, info] {
            assert_eq!(decode_volume(info.id, &encode_volume(&info)), Some(info));
        }
    }

    #[test]
    fn damage_is_detected() {
        let sealed = seal(b"key", b"body".to_vec());
        assert_eq!(unseal(b"key", &sealed), Some(&b"body"[..]));
        assert_eq!(unseal(b"kex", &sealed), None);
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert_eq!(unseal(b"key", &bad), None);
            assert_eq!(unseal(b"key", &sealed[..at]), None);
        }
    }

    #[test]
    fn volume_records_of_the_wrong_length_are_rejected() {
        let info = VolumeInfo::new(VolumeId(1), "n", 4096, "d");
        let body = encode_volume(&info);
        for len in 0..body.len() {
            assert_eq!(decode_volume(info.id, &body[..len]), None);
        }
        let with_tail = encode_volume(&VolumeInfo { modified_ms: 5, ..info.clone() });
        for len in body.len() + 1..with_tail.len() {
            assert_eq!(decode_volume(info.id, &with_tail[..len]), None);
        }
        let longer = [&with_tail[..], &[0]].concat();
        assert_eq!(decode_volume(info.id, &longer), None);
    }
}
