//! Commands: the operations in a log entry, and their encoding.
//!
//! [`decode_all`] splits an entry into commands and checks their headers. [`DecodedCommand::parse`]
//! then returns a [`Command`] with named fields.
//!
//! An entry's data is empty (a new leader's no-op) or one or more commands back to back. All
//! integers are little-endian.
//!
//! ```text
//!  0        4     5      6               8                              24       28          32
//!  +--------+-----+------+---------------+------------------------------+--------+-----------+
//!  | length | kind| flags| fragment count| session (u128)               | epoch  | rows, or 0|
//!  +--------+-----+------+---------------+--------------+---------------+--------+-----------+
//!  32                40                 48              56              64
//!  | seq (u64)       | volume (u64)     | offset (u64)  | length (u64)  | ...
//!  +-----------------+------------------+---------------+---------------+
//!  64: fragment count x u32 CRC32C (Write), then the payload (Write) or the body
//! ```
//!
//! The `length` at byte 0 is the size of the whole command. A write is split into fragments at
//! multiples of 4096, and each fragment has a checksum. A whole block therefore keeps the same
//! checksum from the client's write to the chunk metadata.
//!
//! | kind | session, epoch, seq | volume | offset, length | rest |
//! | --- | --- | --- | --- | --- |
//! | 1 Write | yes | yes | range | fragment CRCs, payload |
//! | 2 Trim | yes | yes | range | |
//! | 3 WriteZeroes (flag 1: NO_HOLE) | yes | yes | range | |
//! | 4 OpenSession | session, epoch | yes | owner: node, incarnation | |
//! | 5 CloseSession | session, epoch | 0 | 0 | |
//! | 6 CreateVolume (older releases) | 0 | 0 | length = size | see `catalogue` |
//! | 7 AddCounter | 0 | 0 | length = i64 to add | |
//! | 8 EndSessions | 0 | 0 | owner: node, incarnation | |
//! | 9 RegisterReplica | 0 | 0 | length = id | u128 directory, node name, addresses |
//! | 10 UpdateVolume | 0 | yes | offset = now in ms | see `catalogue` |
//! | 11 ResizeVolume (flag 2: FORCE) | seq = expected size or 0 | yes | now in ms, new size | |
//! | 12 DeleteVolume (flags 2: FORCE, 4: WITH_SNAPSHOTS) | 0 | yes | length = 1 to accept clones | |
//! | 13 CordonNode | 0 | 0 | length = 1, or 0 to uncordon | name of the node |
//! | 14 SetReplacement | 0 | 0 | old replica, new replica or 0 | |
//! | 15 NewVolume | 0 | 0 | length = size | see `catalogue` |
//! | 16 SetFormatLevel | 0 | 0 | length = level | see `level` |
//! | 17 SetClusterId | 0 | 0 | length = 1 if all shards have the ID, or 0 | u128 ID |
//! | 18 BarNode | 0 | 0 | length = 1, or 0 to admit the node again | name of the node |
//! | 19 OpenReader | session | yes | owner: node, incarnation | |
//! | 20 OpenWriter | session, seq = 1 to resume | yes | owner: node, incarnation | see `writer` |
//! | 21 HoldRight | session | yes | length = 1, or 0 to admit other writers | |
//! | 22 UpdateSnapshot | 0 | the snapshot | 0 | see `snapshot` |
//! | 23 ConfigureVolume | 0 | yes | offset = now in ms | see `schedule` |
//! | 24 CreateSnapshot | 0 | 0 | now in ms, 1 if automatic | see `snapshot` |
//! | 25 DeleteSnapshot (flag 2: FORCE) | 0 | the snapshot | length = 1 to accept clones | |
//! | 26 CloneVolume | 0 | the source | length = 1 if it needs a redirect | see `branch` |
//! | 27 RollbackVolume (flag 2: FORCE) | 0 | yes | now in ms, the snapshot | see `branch` |
//! | 28 CopyInherited | seq = branch | yes | first chunk, end chunk | see `branch` |
//! | 29 FlattenVolume | 0 | yes | 0 | |
//! | 30 SetRedirect, 31 RemoveRedirect | 0 | the clone | 0 | name of the clone |
//! | 32 ConfirmClone, 33 DiscardClone | 0 | the clone | 0 | name of the clone |
//! | 34 LimitVolume | 0 | yes | now in ms, setter | see `volume_limits` |
//! | 35 SetMap | 0 | 0 | length = expected version | the cluster map |
//! | 36 BeginMove | seq = reason | 0 | old replica, new replica | see `moves` |
//! | 37 SplitShard | seq = 1 if it was lost | 0 | first hash, new shard | see `split` |
//! | 38 FinishSplit | 0 | 0 | length = new shard | |
//! | 39 GuardedDelete (flags as 12) | seq = id of the name | yes | now in ms, options | see `naming` |
//! | 40 NameVolume | seq = id of the name | yes | now in ms, options | see `naming` |
//! | 41 BeginFill | seq = branch | yes | offset = now in ms | see `fill` |
//! | 42 NewFilledVolume | 0 | 0 | length = size | see `fill` |
//! | 43 EndFill (flag 2: FORCE) | 0 | yes | now in ms, the snapshot or 0 | see `fill` |
//! | 44 QueueWriter | session, seq = 1 if incoming | yes | owner: node, incarnation | as 20 |
//! | 45 TakeOver, 46 DropWriter | session | yes | 0 | |
//! | 47 TakeCut | 0 | 0 | now in ms, fingerprint | see `cut` |
//! | 48 CheckCut, 49 ConfirmCut | 0 | 0 | offset = cut | see `cut` |
//! | 50 DiscardCut | 0 | 0 | cut, 1 to keep checked snapshots | see `cut` |
//!
//! The kinds 2, 3 and 11 can have [`estimated_rows`]. In all others, that field is reserved.
//!
//! An unknown kind, an unknown flag and a reserved field that is not 0 belong to a later format
//! level. A replica must not apply such a command; see [`CommandError::is_unknown`].

mod branch;
mod catalogue;
mod cut;
mod fill;
mod identity;
mod kind;
mod level;
mod map;
mod moves;
mod naming;
mod redirect;
mod rows;
mod schedule;
mod snapshot;
mod split;
mod typed;
mod volume_limits;
mod writer;

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

pub use self::branch::{
    FlattenStep, NewClone, Rollback, encode_clone_volume, encode_copy_inherited,
    encode_delete_snapshot_when_unused, encode_delete_volume_when_unused, encode_flatten_volume,
    encode_rollback_volume,
};
pub use self::catalogue::{
    CreateVolumeBody, NewVolume, UpdateVolumeBody, VolumeUpdate, encode_cordon_node,
    encode_create_volume, encode_delete_volume, encode_new_volume, encode_resize_volume,
    encode_set_replacement, encode_update_volume,
};
pub use self::fill::{BeginFill, EndFill, encode_new_filled_volume};
pub use self::identity::{encode_bar_node, encode_set_cluster_id};
pub use self::kind::CommandKind;
pub use self::level::{encode_set_format_level, is_split, needs_own_entry};
pub use self::map::encode_set_map;
pub use self::moves::MoveOrder;
pub use self::naming::{GuardedDelete, NameVolume, SeenVolume};
pub use self::redirect::encode_redirect_step;
pub use self::rows::{estimated_rows, with_estimated_rows};
pub use self::schedule::encode_configure_volume;
pub use self::snapshot::{
    CreateSnapshotBody, NewSnapshot, UpdateSnapshotBody, encode_automatic_snapshot,
    encode_create_snapshot, encode_delete_snapshot, encode_delete_volume_with_snapshots,
    encode_update_snapshot,
};
pub use self::split::{SplitOrder, encode_finish_split};
pub use self::typed::{Command, Mutation, MutationKind, VolumeResize};
pub use self::volume_limits::{encode_limit_volume, encode_limit_volume_as};
pub use self::writer::{
    WriterClaim, encode_drop_writer, encode_fence, encode_hold_right, encode_open_reader,
    encode_open_writer, encode_queue_writer, encode_take_over,
};
use crate::checksum::crc32c;
use crate::ids::{Epoch, Owner, ReplicaId, SessionId, VolumeId};
use crate::level::FormatLevel;
use crate::limits::{BLOCK_BYTES, FRAGMENTS_MAX, MUTATION_BYTES_MAX, to_usize};
use crate::members::{ReplicaRegistration, encode_registration};

/// Bytes of a command before its checksums, payload or body.
pub const COMMAND_HEADER_BYTES: usize = 64;

/// Flag of [`CommandKind::WriteZeroes`]: the range stays allocated.
const FLAG_NO_HOLE: u8 = 1;
/// Flag of [`CommandKind::ResizeVolume`] and of deletions: allows shrinking, or deleting a volume
/// or snapshot that has sessions.
const FLAG_FORCE: u8 = 2;
/// Flag of [`CommandKind::DeleteVolume`]: the volume's snapshots are deleted too.
const FLAG_WITH_SNAPSHOTS: u8 = 4;

/// The header of a command, as stored. The field names describe a mutation. Other kinds reuse
/// `seq`, `offset` and `length`, so read those commands through [`DecodedCommand::parse`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandHeader {
    /// The operation, which determines the meaning of the other fields.
    pub kind: CommandKind,
    /// `WriteZeroes` must leave the range allocated.
    pub no_hole: bool,
    /// `ResizeVolume` may shrink the volume, and a deletion or rollback may end sessions.
    pub force: bool,
    /// `DeleteVolume` deletes the volume's snapshots too.
    pub with_snapshots: bool,
    /// The session that sent the command.
    pub session: SessionId,
    /// The epoch in which the command was sent.
    pub epoch: Epoch,
    /// For a mutation, the sequence number within its session.
    pub seq: u64,
    /// The target volume.
    pub volume: VolumeId,
    /// For a mutation, the first byte of the range.
    pub offset: u64,
    /// For a mutation, the length of the range in bytes.
    pub length: u64,
}

impl CommandHeader {
    /// Whether a shard or program at `level` has this command.
    ///
    /// The releases of levels 2 and 3 apply their commands at any level, and only their leaders
    /// check it. Replay must give the same result, so the check starts with level 4.
    #[must_use]
    pub const fn is_allowed_at(&self, level: FormatLevel) -> bool {
        let has_setter = matches!(self.kind, CommandKind::LimitVolume) && self.length != 0;
        if self.kind as u8 >= CommandKind::BeginFill as u8 || has_setter {
            return FormatLevel::HEALING.check(level).is_ok();
        }
        if self.kind as u8 >= CommandKind::LimitVolume as u8 {
            return FormatLevel::GROWTH.check(level).is_ok();
        }
        let is_of_snapshots = self.kind as u8 > CommandKind::HoldRight as u8 || self.with_snapshots;
        !is_of_snapshots || FormatLevel::SNAPSHOTS.check(level).is_ok()
    }
}

/// The header of a command, and the location of its other parts within the entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedCommand {
    /// The header, with validated flags and lengths.
    pub header: CommandHeader,
    /// The range of the entry's data that holds the fragment checksums, four bytes each.
    pub checksums: Range<usize>,
    /// The range of the entry's data that holds the payload or body.
    pub payload: Range<usize>,
}

/// Why a command cannot be encoded or decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The data is shorter than the header or the declared length.
    #[error("truncated command")]
    Truncated,
    /// A kind that this version does not know.
    #[error("unknown command kind {0}")]
    UnknownKind(u8),
    /// A flag that this version does not know is set, or a reserved field.
    #[error("unknown flag or reserved field")]
    ReservedBits,
    /// The range is empty, too long, or wraps.
    #[error("bad range")]
    BadRange,
    /// Fragment count, payload length and range disagree.
    #[error("command length does not fit its range")]
    BadLength,
    /// A name, description or address is too long or not UTF-8, or a volume name is empty.
    #[error("bad volume name or description")]
    BadName,
    /// The labels break the rules in [`crate::labels`].
    #[error("bad labels")]
    BadLabels,
    /// The name breaks the rules of [`crate::is_snapshot_name`].
    #[error(
        "bad snapshot name: use 1 to 128 characters of A-Z a-z 0-9 . _ : -, without \"..\"; \
         \"ro\", \"single\" and the prefix \"single:\" are reserved"
    )]
    BadSnapshotName,
    /// A request for snapshots names no volume, too many, or one twice.
    #[error("bad list of volumes: name 1 to 64 different volumes")]
    BadVolumeList,
}

impl CommandError {
    /// Whether a later release may understand the command. Rejecting such a command would make this
    /// replica differ from newer ones. All releases agree on the other errors.
    #[must_use]
    pub const fn is_unknown(self) -> bool {
        matches!(self, Self::UnknownKind(_) | Self::ReservedBits)
    }
}

/// Why a replica must not store an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryDefect {
    /// A header is malformed, or a payload does not match its checksums.
    Damaged,
    /// A command belongs to a later format level.
    Unknown(CommandError),
}

/// The number of blocks that `[offset, offset + len)` touches.
const fn fragment_count(offset: u64, len: u64) -> u64 {
    (offset % BLOCK_BYTES + len).div_ceil(BLOCK_BYTES)
}

/// The size of the header and checksums of a write of `len` bytes at `offset`.
#[must_use]
pub const fn write_command_prefix_len(offset: u64, len: u64) -> usize {
    COMMAND_HEADER_BYTES + 4 * to_usize(fragment_count(offset, len))
}

/// Iterates over the commands of one entry. Stops after the first error.
pub fn decode_all(data: &[u8]) -> CommandIter<'_> {
    CommandIter { data, at: 0 }
}

/// Iterator of [`decode_all`].
#[derive(Debug, Clone)]
pub struct CommandIter<'a> {
    data: &'a [u8],
    at: usize,
}

impl Iterator for CommandIter<'_> {
    type Item = Result<DecodedCommand, CommandError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.data.len() {
            return None;
        }
        let decoded = decode_one(self.data, self.at);
        self.at = match &decoded {
            Ok(command) => command.payload.end,
            Err(_) => self.data.len(),
        };
        Some(decoded)
    }
}

/// Checks all command headers of an entry, and the checksums of all payloads. Reads every payload
/// byte.
///
/// # Errors
/// The defect of the first invalid command.
pub fn verify_entry(data: &[u8]) -> Result<(), EntryDefect> {
    decode_all(data).try_for_each(|command| match command {
        Ok(command) if checksums_match(data, &command) => Ok(()),
        Err(error) if error.is_unknown() => Err(EntryDefect::Unknown(error)),
        Ok(_) | Err(_) => Err(EntryDefect::Damaged),
    })
}

/// Whether [`verify_entry`] finds no defect.
#[must_use]
pub fn is_intact(data: &[u8]) -> bool {
    verify_entry(data).is_ok()
}

fn checksums_match(data: &[u8], command: &DecodedCommand) -> bool {
    if command.header.kind != CommandKind::Write {
        return true;
    }
    let checksums = data[command.checksums.clone()].as_chunks::<4>().0;
    let mut rest = &data[command.payload.clone()];
    let mut piece = to_usize(BLOCK_BYTES - command.header.offset % BLOCK_BYTES);
    checksums.iter().all(|checksum| {
        let (fragment, after) = rest.split_at(piece.min(rest.len()));
        rest = after;
        piece = to_usize(BLOCK_BYTES);
        crc32c(fragment) == u32::from_le_bytes(*checksum)
    })
}

fn u32_at(data: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(data[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(data: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(data[at..at + 8].try_into().expect("eight bytes"))
}

fn decode_one(data: &[u8], start: usize) -> Result<DecodedCommand, CommandError> {
    let rest = &data[start..];
    if rest.len() < COMMAND_HEADER_BYTES {
        return Err(CommandError::Truncated);
    }
    let total = u32_at(rest, 0) as usize;
    if total < COMMAND_HEADER_BYTES || total > rest.len() {
        return Err(CommandError::Truncated);
    }
    let kind = CommandKind::from_u8(rest[4]).ok_or(CommandError::UnknownKind(rest[4]))?;
    let flags = rest[5];
    let fragments = u64::from(u16::from_le_bytes([rest[6], rest[7]]));
    let has_rows = u32_at(rest, rows::ROWS_AT) != 0;
    if flags & !kind.flags() != 0 || (has_rows && !rows::may_have_rows(kind)) {
        return Err(CommandError::ReservedBits);
    }
    let header = CommandHeader {
        kind,
        no_hole: flags & FLAG_NO_HOLE != 0,
        force: flags & FLAG_FORCE != 0,
        with_snapshots: flags & FLAG_WITH_SNAPSHOTS != 0,
        session: SessionId(u128::from_le_bytes(rest[8..24].try_into().expect("16 bytes"))),
        epoch: Epoch(u32_at(rest, 24)),
        seq: u64_at(rest, 32),
        volume: VolumeId(u64_at(rest, 40)),
        offset: u64_at(rest, 48),
        length: u64_at(rest, 56),
    };
    let body = (total - COMMAND_HEADER_BYTES) as u64;
    check_lengths(&header, fragments, body)?;
    let checksums_start = start + COMMAND_HEADER_BYTES;
    let payload_start = checksums_start + 4 * to_usize(fragments);
    Ok(DecodedCommand {
        header,
        checksums: checksums_start..payload_start,
        payload: payload_start..start + total,
    })
}

/// Checks that the range, the fragment count and the body length are consistent.
fn check_lengths(header: &CommandHeader, fragments: u64, body: u64) -> Result<(), CommandError> {
    let ranged =
        matches!(header.kind, CommandKind::Write | CommandKind::Trim | CommandKind::WriteZeroes);
    if ranged && (header.length == 0 || header.offset.checked_add(header.length).is_none()) {
        return Err(CommandError::BadRange);
    }
    if header.kind == CommandKind::Write {
        if header.length > MUTATION_BYTES_MAX {
            return Err(CommandError::BadRange);
        }
        let expected = fragment_count(header.offset, header.length);
        if fragments != expected || body != 4 * fragments + header.length {
            return Err(CommandError::BadLength);
        }
        return Ok(());
    }
    if fragments != 0 || (body != 0 && !header.kind.has_body()) {
        return Err(CommandError::BadLength);
    }
    Ok(())
}

/// Builds a write command in place. The caller receives the payload directly into the command's
/// buffer, which avoids a copy.
///
/// ```
/// use nbd_model::{Epoch, SessionId, VolumeId, WriteBuilder};
///
/// let mut write = WriteBuilder::new(SessionId(7), Epoch(1), 1, VolumeId(1), 8192, 4096);
/// write.payload_mut().fill(0xab);
/// let command: bytes::Bytes = write.finish();
/// assert_eq!(command.len(), 64 + 4 + 4096);
/// ```
#[derive(Debug)]
pub struct WriteBuilder {
    buffer: BytesMut,
    header: CommandHeader,
    prefix: usize,
}

impl WriteBuilder {
    /// Starts a write of `len` bytes at `offset`, with a zeroed payload.
    ///
    /// # Panics
    /// If `len` is 0 or more than [`MUTATION_BYTES_MAX`], or the range wraps: callers split longer
    /// requests.
    #[must_use]
    pub fn new(
        session: SessionId,
        epoch: Epoch,
        seq: u64,
        volume: VolumeId,
        offset: u64,
        len: u64,
    ) -> Self {
        assert!(len > 0 && len <= MUTATION_BYTES_MAX, "a write of {len} bytes is not one mutation");
        assert!(offset.checked_add(len).is_some(), "the range wraps");
        let prefix = write_command_prefix_len(offset, len);
        Self {
            buffer: BytesMut::zeroed(prefix + to_usize(len)),
            header: CommandHeader {
                kind: CommandKind::Write,
                no_hole: false,
                force: false,
                with_snapshots: false,
                session,
                epoch,
                seq,
                volume,
                offset,
                length: len,
            },
            prefix,
        }
    }

    /// The buffer for the payload.
    pub fn payload_mut(&mut self) -> &mut [u8] {
        &mut self.buffer[self.prefix..]
    }

    /// Writes the header and the checksums, and returns the encoded command.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        let fragments = fragment_count(self.header.offset, self.header.length);
        let (prefix, payload) = self.buffer.split_at_mut(self.prefix);
        let total = prefix.len() + payload.len();
        let (fixed, checksums) = prefix.split_at_mut(COMMAND_HEADER_BYTES);
        put_header(fixed, &self.header, fragments, total);
        let mut rest = &*payload;
        let mut piece = to_usize(BLOCK_BYTES - self.header.offset % BLOCK_BYTES);
        for checksum in checksums.chunks_exact_mut(4) {
            let (fragment, after) = rest.split_at(piece.min(rest.len()));
            checksum.copy_from_slice(&crc32c(fragment).to_le_bytes());
            rest = after;
            piece = to_usize(BLOCK_BYTES);
        }
        self.buffer.freeze()
    }
}

fn put_header(mut out: &mut [u8], header: &CommandHeader, fragments: u64, total: usize) {
    debug_assert!(fragments <= FRAGMENTS_MAX);
    out.put_u32_le(u32::try_from(total).expect("a command is far shorter than 4 GiB"));
    out.put_u8(header.kind as u8);
    let no_hole = if header.no_hole { FLAG_NO_HOLE } else { 0 };
    let with_snapshots = if header.with_snapshots { FLAG_WITH_SNAPSHOTS } else { 0 };
    out.put_u8(no_hole | with_snapshots | if header.force { FLAG_FORCE } else { 0 });
    out.put_u16_le(u16::try_from(fragments).expect("a mutation has at most 257 fragments"));
    out.put_u128_le(header.session.0);
    out.put_u32_le(header.epoch.0);
    out.put_u32_le(0);
    out.put_u64_le(header.seq);
    out.put_u64_le(header.volume.0);
    out.put_u64_le(header.offset);
    out.put_u64_le(header.length);
}

fn encode_header_only(header: &CommandHeader) -> Bytes {
    let mut out = BytesMut::zeroed(COMMAND_HEADER_BYTES);
    put_header(&mut out, header, 0, COMMAND_HEADER_BYTES);
    out.freeze()
}

fn encode_with_body(header: &CommandHeader, body: &[u8]) -> Bytes {
    let mut out = BytesMut::zeroed(COMMAND_HEADER_BYTES);
    put_header(&mut out, header, 0, COMMAND_HEADER_BYTES + body.len());
    out.put_slice(body);
    out.freeze()
}

/// Encodes a write by copying `payload`. [`WriteBuilder`] avoids the copy.
///
/// # Panics
/// As [`WriteBuilder::new`].
#[must_use]
pub fn encode_write(
    session: SessionId,
    epoch: Epoch,
    seq: u64,
    volume: VolumeId,
    offset: u64,
    payload: &[u8],
) -> Bytes {
    let mut builder = WriteBuilder::new(session, epoch, seq, volume, offset, payload.len() as u64);
    builder.payload_mut().copy_from_slice(payload);
    builder.finish()
}

/// Turns the whole blocks of `[offset, offset + length)` into holes.
#[must_use]
pub fn encode_trim(
    session: SessionId,
    epoch: Epoch,
    seq: u64,
    volume: VolumeId,
    offset: u64,
    length: u64,
) -> Bytes {
    let kind = CommandKind::Trim;
    let (no_hole, force, with_snapshots) = (false, false, false);
    let header = CommandHeader {
        kind,
        no_hole,
        force,
        with_snapshots,
        session,
        epoch,
        seq,
        volume,
        offset,
        length,
    };
    encode_header_only(&header)
}

/// Makes `[offset, offset + length)` read as zero; with `no_hole` it stays allocated.
#[must_use]
pub fn encode_write_zeroes(
    session: SessionId,
    epoch: Epoch,
    seq: u64,
    volume: VolumeId,
    offset: u64,
    length: u64,
    no_hole: bool,
) -> Bytes {
    let kind = CommandKind::WriteZeroes;
    let (force, with_snapshots) = (false, false);
    let header = CommandHeader {
        kind,
        no_hole,
        force,
        with_snapshots,
        session,
        epoch,
        seq,
        volume,
        offset,
        length,
    };
    encode_header_only(&header)
}

/// Opens `session` on `volume` when `epoch` is 1, else resumes it.
#[must_use]
pub fn encode_open_session(
    session: SessionId,
    epoch: Epoch,
    volume: VolumeId,
    owner: Owner,
) -> Bytes {
    encode_header_only(&CommandHeader {
        kind: CommandKind::OpenSession,
        no_hole: false,
        force: false,
        with_snapshots: false,
        session,
        epoch,
        seq: 0,
        volume,
        offset: owner.node,
        length: owner.incarnation,
    })
}

/// Ends `session`.
#[must_use]
pub fn encode_close_session(session: SessionId, epoch: Epoch) -> Bytes {
    encode_header_only(&CommandHeader {
        kind: CommandKind::CloseSession,
        no_hole: false,
        force: false,
        with_snapshots: false,
        session,
        epoch,
        seq: 0,
        volume: VolumeId(0),
        offset: 0,
        length: 0,
    })
}

/// Adds `addend` to the shard's counter.
#[must_use]
pub fn encode_add_counter(addend: i64) -> Bytes {
    encode_header_only(&metadata_header(CommandKind::AddCounter, addend.cast_unsigned()))
}

/// Closes all sessions of `owner.node` whose incarnation is below `owner.incarnation`.
#[must_use]
pub fn encode_end_sessions(owner: Owner) -> Bytes {
    let mut header = metadata_header(CommandKind::EndSessions, owner.incarnation);
    header.offset = owner.node;
    encode_header_only(&header)
}

/// Registers a replica under `id`, unless its directory already has an id. Take `id` from
/// [`crate::Formation::next_replica`]. The command is rejected if the id was assigned meanwhile.
///
/// The id is part of the command, so that all replicas assign the same one. A replica that joined
/// late applies old registrations to a state that already contains later ones.
///
/// # Errors
/// [`CommandError::BadName`] when an address is too long.
pub fn encode_register_replica(
    new: &ReplicaRegistration,
    id: ReplicaId,
) -> Result<Bytes, CommandError> {
    if !new.addresses.is_bounded() {
        return Err(CommandError::BadName);
    }
    let header = metadata_header(CommandKind::RegisterReplica, id.get());
    Ok(encode_with_body(&header, &encode_registration(new)))
}

const fn metadata_header(kind: CommandKind, length: u64) -> CommandHeader {
    CommandHeader {
        kind,
        no_hole: false,
        force: false,
        with_snapshots: false,
        session: SessionId::NONE,
        epoch: Epoch(0),
        seq: 0,
        volume: VolumeId(0),
        offset: 0,
        length,
    }
}

#[cfg(test)]
mod tests;
