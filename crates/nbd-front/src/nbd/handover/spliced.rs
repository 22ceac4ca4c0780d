//! The state of a spliced connection that is sent to the new process in a takeover.
//!
//! ```text
//! 0            8            16            18             20                22             26
//! +------------+------------+-------------+--------------+-----------------+--------------+--
//! | since u64  | volume u64 | export's    | node's bytes | address's bytes | bytes up u32 |
//! |            |            | bytes u16   | u16          | u16             |              |
//! +------------+------------+-------------+--------------+-----------------+--------------+--
//! 26       26 + n    ...
//! +--------+------+---------+----+------
//! | export | node | address | up | down
//! +--------+------+---------+----+------
//! ```
//! Little-endian. `since` is when forwarding stopped, in milliseconds of `CLOCK_BOOTTIME`. The new
//! process first sends `up` to the replica and `down` to the client.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nbd_model::{NodeName, VolumeId};
use nbd_net::splice::{UNSENT_BYTES_MAX, Unsent};
use nbd_proto::ExportName;
use nbd_proto::limits::EXPORT_NAME_BYTES_MAX;

use super::snapshot::MalformedSnapshot;
use crate::limits::INPUT_READ_BYTES;
use crate::route::NbdAddress;

/// Maximum buffered bytes per direction: a full pipe, or the input received with the handshake.
const BUFFERED_BYTES_MAX: usize = UNSENT_BYTES_MAX;

const _: () = assert!(BUFFERED_BYTES_MAX >= 2 * INPUT_READ_BYTES, "handshake input must fit");

/// Maximum length of the node's name, and of its address.
const ADDRESS_BYTES_MAX: usize = 1 << 10;

/// Maximum size of the encoded snapshot of a spliced connection.
pub const SPLICED_SNAPSHOT_BYTES_MAX: usize =
    26 + EXPORT_NAME_BYTES_MAX + 2 * ADDRESS_BYTES_MAX + 2 * BUFFERED_BYTES_MAX;

/// A spliced connection whose forwarding is interrupted.
#[derive(Debug)]
pub(in super::super) struct SplicedSnapshot {
    pub(in super::super) volume: VolumeId,
    pub(in super::super) export: ExportName,
    /// The replica that serves the client.
    pub(in super::super) at: NbdAddress,
    pub(in super::super) unsent: Unsent,
}

impl SplicedSnapshot {
    /// Encodes a snapshot. Returns `None` if a field exceeds its limit.
    pub(in super::super) fn encode(
        volume: VolumeId,
        export: &str,
        at: &NbdAddress,
        unsent: &Unsent,
    ) -> Option<Bytes> {
        let Unsent { up, down, since_ms } = unsent;
        let fits = export.len() <= EXPORT_NAME_BYTES_MAX
            && at.node.as_str().len().max(at.nbd.len()) <= ADDRESS_BYTES_MAX
            && up.len().max(down.len()) <= BUFFERED_BYTES_MAX;
        if !fits {
            return None;
        }
        let texts = [export, at.node.as_str(), &at.nbd];
        let mut out = BytesMut::with_capacity(256 + up.len() + down.len());
        out.put_u64_le(*since_ms);
        out.put_u64_le(volume.0);
        for text in texts {
            out.put_u16_le(u16::try_from(text.len()).ok()?);
        }
        out.put_u32_le(u32::try_from(up.len()).ok()?);
        texts.iter().for_each(|text| out.put_slice(text.as_bytes()));
        out.put_slice(up);
        out.put_slice(down);
        Some(out.freeze())
    }

    pub(in super::super) fn decode(mut from: &[u8]) -> Result<Self, MalformedSnapshot> {
        let since_ms = from.try_get_u64_le()?;
        let volume = VolumeId(from.try_get_u64_le()?);
        let mut lens = [0; 3];
        for len in &mut lens {
            *len = usize::from(from.try_get_u16_le()?);
        }
        let up_len = from.try_get_u32_le()? as usize;
        let mut next = |len: usize| {
            let (next, rest) = from.split_at_checked(len).ok_or(MalformedSnapshot("truncated"))?;
            from = rest;
            Ok::<_, MalformedSnapshot>(next)
        };
        let [export, node, address] = lens;
        let export = ExportName::from_bytes(next(export)?);
        let export = export.map_err(|_| MalformedSnapshot("invalid name"))?;
        let text = |bytes| str::from_utf8(bytes).map_err(|_| MalformedSnapshot("invalid address"));
        let node: NodeName =
            text(next(node)?)?.parse().map_err(|_| MalformedSnapshot("invalid node"))?;
        let nbd = text(next(address)?)?.to_owned();
        let up = BytesMut::from(next(up_len)?);
        let down = BytesMut::from(from);
        if up.len().max(down.len()) > BUFFERED_BYTES_MAX {
            return Err(MalformedSnapshot("too many buffered bytes"));
        }
        let unsent = Unsent { up, down, since_ms };
        Ok(Self { volume, export, at: NbdAddress { node, nbd }, unsent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(unsent: &Unsent) -> Option<Bytes> {
        let at = NbdAddress { node: "n1".parse().unwrap(), nbd: "h:1".to_owned() };
        SplicedSnapshot::encode(VolumeId(1 << 32 | 2), "v", &at, unsent)
    }

    // The encoding must not change, because two versions may run side by side in a takeover.
    #[test]
    fn the_layout_is_the_documented_one() {
        let unsent = Unsent { up: "ask".into(), down: "answer".into(), since_ms: 7 };
        let bytes = encode(&unsent).unwrap();
        assert_eq!(bytes[..16], [7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(bytes[16..26], [1, 0, 2, 0, 3, 0, 3, 0, 0, 0]);
        assert_eq!(bytes[26..], *b"vn1h:1askanswer");
        let decoded = SplicedSnapshot::decode(&bytes).unwrap();
        assert_eq!((decoded.volume, decoded.export.as_str()), (VolumeId(1 << 32 | 2), "v"));
        assert_eq!((decoded.at.node.as_str(), &*decoded.at.nbd), ("n1", "h:1"));
        let Unsent { up, down, since_ms } = decoded.unsent;
        assert_eq!((&up[..], &down[..], since_ms), (&b"ask"[..], &b"answer"[..], 7));
    }

    #[test]
    fn invalid_snapshots_are_refused() {
        let bytes = encode(&Unsent { up: "ask".into(), ..Unsent::default() }).unwrap();
        for len in 0..bytes.len() {
            SplicedSnapshot::decode(&bytes[..len]).unwrap_err();
        }
        let most = BytesMut::zeroed(BUFFERED_BYTES_MAX);
        let unsent = Unsent { up: most.clone(), down: most, since_ms: 0 };
        let bytes = encode(&unsent).unwrap();
        assert!(bytes.len() <= SPLICED_SNAPSHOT_BYTES_MAX);
        SplicedSnapshot::decode(&bytes).unwrap();
        SplicedSnapshot::decode(&[&bytes[..], b"!"].concat()).unwrap_err();
        let more = Unsent { up: BytesMut::zeroed(BUFFERED_BYTES_MAX + 1), ..Unsent::default() };
        assert!(encode(&more).is_none());
    }
}
