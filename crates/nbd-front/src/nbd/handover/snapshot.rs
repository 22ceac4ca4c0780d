//! The session state that is sent to the new process in a takeover.
//!
//! ```text
//! 0          16         20            28          36        44           45           46
//! +----------+----------+-------------+-----------+---------+------------+------------+--
//! | id u128  | epoch u32| next_seq u64| volume u64| size u64| read_only  | replies    |
//! +----------+----------+-------------+-----------+---------+------------+------------+--
//! 46                 47                   51             53            53 + n
//! +------------------+--------------------+--------------+-------------+---------------
//! | has a context u8 | context's id u32   | n u16        | export name | unread input
//! +------------------+--------------------+--------------+-------------+---------------
//! ```
//! Little-endian. `replies` is the reply style: 0 for simple, 1 for structured, 2 for extended.
//! If a split has created the session's shard, `replies` has its top bit set, and the shard's
//! origin follows the name. The next bit marks a writer that may wait. An earlier release refuses
//! that bit, so such a connection stays with the old process.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};
use nbd_model::{Epoch, SessionId, ShardOrigin, VolumeId};
use nbd_proto::limits::{EXPORT_BYTES_MAX, EXPORT_NAME_BYTES_MAX};
use nbd_proto::{ExportInfo, ExportName, Negotiated, ReplyStyle};

/// Maximum undecoded input in a snapshot, enough for several socket reads. A connection with more
/// must decode some input before its hand-off.
pub(crate) const UNREAD_BYTES_MAX: usize = 256 << 10;

const HAS_ORIGIN: u8 = 0x80;
const MAY_WAIT: u8 = 0x40;

/// A session between two requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionSnapshot {
    pub(crate) id: SessionId,
    /// The highest epoch requested so far.
    pub(crate) epoch: Epoch,
    /// The first unused sequence number.
    pub(crate) next_seq: u64,
    pub(crate) volume: VolumeId,
    /// Whether the first mutation needs a take-over.
    pub(crate) may_wait: bool,
    /// The session's shard, which the successor may not know yet. `None` for a shard that no split
    /// has created: such a shard has only volumes that it has created itself.
    pub(crate) origin: Option<ShardOrigin>,
    /// The result of the handshake. The export's description is no longer needed and is not sent.
    pub(crate) negotiated: Negotiated,
    /// Bytes received but not decoded yet.
    pub(crate) input: Bytes,
}

/// A snapshot that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a session's state is malformed: {0}")]
pub struct MalformedSnapshot(pub(super) &'static str);

impl From<TryGetError> for MalformedSnapshot {
    fn from(_: TryGetError) -> Self {
        Self("truncated")
    }
}

impl SessionSnapshot {
    pub(crate) fn encode(&self) -> Bytes {
        let Negotiated { export, replies, allocation_context } = &self.negotiated;
        let name = export.name.as_bytes();
        let mut out = BytesMut::with_capacity(64 + name.len() + self.input.len());
        out.put_u128_le(self.id.0);
        out.put_u32_le(self.epoch.0);
        out.put_u64_le(self.next_seq);
        out.put_u64_le(self.volume.0);
        out.put_u64_le(export.size);
        out.put_u8(export.read_only.into());
        let style = match replies {
            ReplyStyle::Simple => 0,
            ReplyStyle::Structured => 1,
            ReplyStyle::Extended => 2,
        };
        let style = if self.may_wait { style | MAY_WAIT } else { style };
        out.put_u8(if self.origin.is_some() { style | HAS_ORIGIN } else { style });
        out.put_u8(allocation_context.is_some().into());
        out.put_u32_le(allocation_context.unwrap_or_default());
        out.put_u16_le(u16::try_from(name.len()).expect("at most 4096 bytes"));
        out.put_slice(name);
        out.extend(self.origin.iter().flat_map(ShardOrigin::to_bytes));
        out.put_slice(&self.input);
        out.freeze()
    }

    pub(crate) fn decode(mut from: &[u8]) -> Result<Self, MalformedSnapshot> {
        let id = SessionId(from.try_get_u128_le()?);
        let epoch = Epoch(from.try_get_u32_le()?);
        let next_seq = from.try_get_u64_le()?;
        let volume = VolumeId(from.try_get_u64_le()?);
        let size = from.try_get_u64_le()?;
        let read_only = flag(from.try_get_u8()?)?;
        let style = from.try_get_u8()?;
        let may_wait = style & MAY_WAIT != 0;
        let replies = match style & !(HAS_ORIGIN | MAY_WAIT) {
            0 => ReplyStyle::Simple,
            1 => ReplyStyle::Structured,
            2 => ReplyStyle::Extended,
            _ => return Err(MalformedSnapshot("unknown reply style")),
        };
        let has_context = flag(from.try_get_u8()?)?;
        let context = from.try_get_u32_le()?;
        let allocation_context = has_context.then_some(context);
        let name_len = usize::from(from.try_get_u16_le()?);
        let (name, mut input) =
            from.split_at_checked(name_len).ok_or(MalformedSnapshot("truncated export name"))?;
        let name =
            ExportName::from_bytes(name).map_err(|_| MalformedSnapshot("invalid export name"))?;
        let mut origin = None;
        if style & HAS_ORIGIN != 0 {
            let invalid = MalformedSnapshot("invalid shard");
            origin = Some(ShardOrigin::from_bytes(input).ok_or(invalid)?);
            input.advance(ShardOrigin::BYTES);
        }
        let is_possible = id != SessionId::NONE
            && epoch >= Epoch::FIRST
            && next_seq >= 1
            && size <= EXPORT_BYTES_MAX
            && (replies != ReplyStyle::Simple || !has_context)
            && input.len() <= UNREAD_BYTES_MAX;
        if !is_possible {
            return Err(MalformedSnapshot("a field is out of range"));
        }
        let export = ExportInfo { name, description: String::new(), size, read_only };
        let negotiated = Negotiated { export, replies, allocation_context };
        let input = Bytes::copy_from_slice(input);
        Ok(Self { id, epoch, next_seq, volume, may_wait, origin, negotiated, input })
    }
}

const fn flag(byte: u8) -> Result<bool, MalformedSnapshot> {
    match byte {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(MalformedSnapshot("a flag is neither 0 nor 1")),
    }
}

/// Maximum size of an encoded session snapshot.
pub const SESSION_SNAPSHOT_BYTES_MAX: usize =
    53 + EXPORT_NAME_BYTES_MAX + ShardOrigin::BYTES + UNREAD_BYTES_MAX;

#[cfg(test)]
mod tests {
    use nbd_model::ShardId;

    use super::*;

    fn snapshot() -> SessionSnapshot {
        let export = ExportInfo {
            name: "v".parse().unwrap(),
            description: String::new(),
            size: 1 << 30,
            read_only: false,
        };
        SessionSnapshot {
            id: SessionId(0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100),
            epoch: Epoch(3),
            next_seq: 9,
            volume: VolumeId(1 << 32 | 2),
            may_wait: false,
            origin: None,
            negotiated: Negotiated {
                export,
                replies: ReplyStyle::Extended,
                allocation_context: Some(1),
            },
            input: Bytes::from_static(b"half a header"),
        }
    }

    // The encoding must not change, because two versions may run side by side in a takeover.
    #[test]
    fn the_layout_is_the_documented_one() {
        let bytes = snapshot().encode();
        let id: Vec<u8> = (0..16).collect();
        assert_eq!(bytes[..16], id[..]);
        let numbers = [3, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0];
        assert_eq!(bytes[16..36], numbers);
        assert_eq!(bytes[36..44], (1_u64 << 30).to_le_bytes());
        assert_eq!(bytes[44..53], [0, 2, 1, 1, 0, 0, 0, 1, 0]);
        assert_eq!(bytes[53..], *b"vhalf a header");
    }

    #[test]
    fn snapshots_round_trip() {
        let mut sent = snapshot();
        assert_eq!(SessionSnapshot::decode(&sent.encode()), Ok(sent.clone()));
        sent.negotiated.replies = ReplyStyle::Simple;
        sent.negotiated.allocation_context = None;
        sent.negotiated.export.read_only = true;
        sent.negotiated.export.name = "n".repeat(EXPORT_NAME_BYTES_MAX).parse().unwrap();
        let [shard, parent, root] = [4, 1, 1].map(ShardId);
        sent.origin = Some(ShardOrigin { shard, parent, root, first_hash: 7, last_hash: 9 });
        sent.may_wait = true;
        sent.input = vec![1; UNREAD_BYTES_MAX].into();
        let bytes = sent.encode();
        assert_eq!(bytes.len(), SESSION_SNAPSHOT_BYTES_MAX);
        assert_eq!(SessionSnapshot::decode(&bytes), Ok(sent));
    }

    #[test]
    fn invalid_snapshots_are_refused() {
        let bytes = snapshot().encode();
        for len in 0..bytes.len() - snapshot().input.len() {
            SessionSnapshot::decode(&bytes[..len]).unwrap_err();
        }
        let with = |offset: usize, byte: u8| {
            let mut bytes = bytes.to_vec();
            bytes[offset] = byte;
            SessionSnapshot::decode(&bytes)
        };
        with(44, 2).unwrap_err();
        with(45, 3).unwrap_err();
        with(45, 2 | HAS_ORIGIN).unwrap_err();
        with(45, 0).unwrap_err();
        with(43, 0xff).unwrap_err();
        with(16, 0).unwrap_err();
        with(53, 0).unwrap_err();
        let mut long = snapshot();
        long.input = vec![0; UNREAD_BYTES_MAX + 1].into();
        SessionSnapshot::decode(&long.encode()).unwrap_err();
    }
}
