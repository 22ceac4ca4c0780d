//! What a process is told of a client whose bytes it is to move from now on.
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
//! Little-endian. `since` is when bytes were moved last, in milliseconds of `CLOCK_BOOTTIME`.
//! `up` goes to the replica and `down` to the client, before anything else does.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nbd_model::NodeName;
use nbd_proto::ExportName;
use nbd_proto::limits::EXPORT_NAME_BYTES_MAX;
use nbd_splice::{UNSENT_BYTES_MAX, Unsent};
use nbd_store::VolumeId;

use super::parcel::MalformedSnapshot;
use crate::limits::INPUT_READ_BYTES;
use crate::route::NbdAt;

/// Bytes that may be under way in one direction: those of a pipe, or those that came right behind
/// the handshake.
const WAY_BYTES_MAX: usize = UNSENT_BYTES_MAX;

const _: () = assert!(WAY_BYTES_MAX >= 2 * INPUT_READ_BYTES, "what came behind a handshake fits");

/// Bytes of a replica's name, and of its address, that are told of.
const PLACE_BYTES_MAX: usize = 1 << 10;

/// Bytes of the largest parcel there is.
pub const SPLICED_BYTES_MAX: usize =
    26 + EXPORT_NAME_BYTES_MAX + 2 * PLACE_BYTES_MAX + 2 * WAY_BYTES_MAX;

/// A client whose bytes are moved, between two moves.
#[derive(Debug)]
pub(in super::super) struct SplicedParcel {
    pub(in super::super) volume: VolumeId,
    pub(in super::super) export: ExportName,
    /// The replica that it is attached to.
    pub(in super::super) at: NbdAt,
    pub(in super::super) unsent: Unsent,
}

impl SplicedParcel {
    /// The bytes of a parcel. `None`: it would be too large.
    pub(in super::super) fn encode(
        volume: VolumeId,
        export: &str,
        at: &NbdAt,
        unsent: &Unsent,
    ) -> Option<Bytes> {
        let Unsent { up, down, since_ms } = unsent;
        let fits = export.len() <= EXPORT_NAME_BYTES_MAX
            && at.node.as_str().len().max(at.nbd.len()) <= PLACE_BYTES_MAX
            && up.len().max(down.len()) <= WAY_BYTES_MAX;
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

    pub(super) fn decode(mut from: &[u8]) -> Result<Self, MalformedSnapshot> {
        let since_ms = from.try_get_u64_le()?;
        let volume = VolumeId(from.try_get_u64_le()?);
        let mut lens = [0; 3];
        for len in &mut lens {
            *len = usize::from(from.try_get_u16_le()?);
        }
        let up_len = from.try_get_u32_le()? as usize;
        let mut next = |len: usize| {
            let (next, rest) = from.split_at_checked(len).ok_or(MalformedSnapshot("cut short"))?;
            from = rest;
            Ok::<_, MalformedSnapshot>(next)
        };
        let [export, node, address] = lens;
        let export = ExportName::from_bytes(next(export)?);
        let export = export.map_err(|_| MalformedSnapshot("a bad name"))?;
        let text = |bytes| str::from_utf8(bytes).map_err(|_| MalformedSnapshot("a bad address"));
        let node: NodeName =
            text(next(node)?)?.parse().map_err(|_| MalformedSnapshot("a bad node"))?;
        let nbd = text(next(address)?)?.to_owned();
        let up = BytesMut::from(next(up_len)?);
        let down = BytesMut::from(from);
        if up.len().max(down.len()) > WAY_BYTES_MAX {
            return Err(MalformedSnapshot("too many bytes are under way"));
        }
        let unsent = Unsent { up, down, since_ms };
        Ok(Self { volume, export, at: NbdAt { node, nbd }, unsent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(unsent: &Unsent) -> Option<Bytes> {
        let at = NbdAt { node: "n1".parse().unwrap(), nbd: "h:1".to_owned() };
        SplicedParcel::encode(VolumeId(1 << 32 | 2), "v", &at, unsent)
    }

    // Two versions may run side by side during a takeover: the bytes stay.
    #[test]
    fn the_layout_is_the_documented_one() {
        let unsent = Unsent { up: "ask".into(), down: "answer".into(), since_ms: 7 };
        let bytes = encode(&unsent).unwrap();
        assert_eq!(bytes[..16], [7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(bytes[16..26], [1, 0, 2, 0, 3, 0, 3, 0, 0, 0]);
        assert_eq!(bytes[26..], *b"vn1h:1askanswer");
        let told = SplicedParcel::decode(&bytes).unwrap();
        assert_eq!((told.volume, told.export.as_str()), (VolumeId(1 << 32 | 2), "v"));
        assert_eq!((told.at.node.as_str(), &*told.at.nbd), ("n1", "h:1"));
        let Unsent { up, down, since_ms } = told.unsent;
        assert_eq!((&up[..], &down[..], since_ms), (&b"ask"[..], &b"answer"[..], 7));
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let bytes = encode(&Unsent { up: "ask".into(), ..Unsent::default() }).unwrap();
        for len in 0..bytes.len() {
            SplicedParcel::decode(&bytes[..len]).unwrap_err();
        }
        let most = BytesMut::zeroed(WAY_BYTES_MAX);
        let unsent = Unsent { up: most.clone(), down: most, since_ms: 0 };
        let bytes = encode(&unsent).unwrap();
        assert!(bytes.len() <= SPLICED_BYTES_MAX);
        SplicedParcel::decode(&bytes).unwrap();
        SplicedParcel::decode(&[&bytes[..], b"!"].concat()).unwrap_err();
        let more = Unsent { up: BytesMut::zeroed(WAY_BYTES_MAX + 1), ..Unsent::default() };
        assert!(encode(&more).is_none());
    }
}
