//! The commands of a cut. They need format level 7.
//!
//! ```text
//! TakeCut:    | cut u64 | size u8 | first u64 | first shard u32 | the body of CreateSnapshot |
//! the others: 1 to 64 times | volume u64 | snapshot u64 |, with ascending volumes
//! ```

use bytes::Bytes;

use super::snapshot::is_volume_list;
use super::{
    COMMAND_HEADER_BYTES, Command, CommandError, CommandHeader, CommandKind, CreateSnapshotBody,
    NewSnapshot, decode_all, encode_create_snapshot, encode_with_body, metadata_header,
};
use crate::cut::{Cut, CutId, CutOrder, CutStep, TakeCut};
use crate::ids::VolumeId;
use crate::input::Input;
use crate::limits::SNAPSHOT_VOLUMES_MAX;

impl TakeCut {
    /// Encodes the command. It must be alone in its log entry; see [`super::needs_own_entry`].
    ///
    /// # Errors
    /// As [`encode_create_snapshot`].
    pub fn encode(&self) -> Result<Bytes, CommandError> {
        let Self { cut, volumes, name, labels, .. } = self;
        let new = NewSnapshot { volumes, name, labels, key: Some(self.key), now_ms: 0 };
        let mut body = cut.to_bytes();
        body.extend_from_slice(&encode_create_snapshot(&new)?[COMMAND_HEADER_BYTES..]);
        let header = metadata_header(CommandKind::TakeCut, self.fingerprint);
        Ok(encode_with_body(&CommandHeader { offset: self.now_ms, ..header }, &body))
    }

    /// Reads what [`Self::encode`] has written. Returns `None` for anything else.
    #[must_use]
    pub fn from_command(data: &[u8]) -> Option<Self> {
        let Command::TakeCut(take) = parse_single(data)? else { return None };
        Some(*take)
    }

    pub(super) fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        let mut rest = Input(body);
        let cut = Cut::decode(&mut rest)?;
        let CreateSnapshotBody { volumes, name, labels, key, .. } =
            CreateSnapshotBody::decode(rest.0)?;
        let (name, now_ms, fingerprint) = (name.to_owned(), header.offset, header.length);
        // A record stores the fingerprint only together with a key.
        let is_valid = volumes.len() <= usize::from(cut.size) && (key == 0) == (fingerprint == 0);
        is_valid.then_some(Self { cut, volumes, name, labels, key, fingerprint, now_ms })
    }
}

impl CutOrder {
    /// Encodes the command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let header = match self.step {
            CutStep::Check => metadata_header(CommandKind::CheckCut, 0),
            CutStep::Confirm => metadata_header(CommandKind::ConfirmCut, 0),
            CutStep::Discard => metadata_header(CommandKind::DiscardCut, 0),
            CutStep::DiscardUnchecked => metadata_header(CommandKind::DiscardCut, 1),
        };
        let ids = self.snapshots.iter().flat_map(|(volume, snapshot)| [volume.0, snapshot.0]);
        let body: Vec<u8> = ids.flat_map(u64::to_le_bytes).collect();
        encode_with_body(&CommandHeader { offset: self.cut.get(), ..header }, &body)
    }

    /// Reads what [`Self::encode`] has written. Returns `None` for anything else.
    #[must_use]
    pub fn from_command(data: &[u8]) -> Option<Self> {
        let Command::CutStep(order) = parse_single(data)? else { return None };
        Some(order)
    }

    pub(super) fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        let step = match (header.kind, header.length) {
            (CommandKind::CheckCut, 0) => CutStep::Check,
            (CommandKind::ConfirmCut, 0) => CutStep::Confirm,
            (CommandKind::DiscardCut, 0) => CutStep::Discard,
            (CommandKind::DiscardCut, 1) => CutStep::DiscardUnchecked,
            _ => return None,
        };
        let (mut rest, mut snapshots) = (Input(body), Vec::new());
        while !rest.0.is_empty() && snapshots.len() <= SNAPSHOT_VOLUMES_MAX {
            snapshots.push((VolumeId(rest.u64()?), VolumeId(rest.u64()?)));
        }
        let volumes: Vec<_> = snapshots.iter().map(|(volume, _)| *volume).collect();
        let cut = CutId::new(header.offset)?;
        is_volume_list(&volumes).then_some(Self { step, cut, snapshots })
    }
}

fn parse_single(data: &[u8]) -> Option<Command<'_>> {
    decode_all(data).next()?.ok().filter(|it| it.payload.end == data.len())?.parse(data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::needs_own_entry;
    use crate::{Labels, ShardId};

    const GOLDEN: &str = include_str!("../../tests/golden/cut_commands.txt");

    fn take() -> TakeCut {
        let id = CutId::new(0x0c0d).unwrap();
        TakeCut {
            cut: Cut { id, size: 3, first: VolumeId(4), first_shard: ShardId(2) },
            volumes: vec![VolumeId(5), VolumeId(7)],
            name: "mo".to_owned(),
            labels: Labels::from([("a".to_owned(), "b".to_owned())]),
            key: 0x0102,
            fingerprint: 0x0304,
            now_ms: 0x0a0b,
        }
    }

    fn order(step: CutStep, volumes: &[u64]) -> CutOrder {
        let snapshots = volumes.iter().map(|id| (VolumeId(*id), VolumeId(9))).collect();
        CutOrder { step, cut: take().cut.id, snapshots }
    }

    #[test]
    fn the_commands_keep_their_bytes() {
        let entry = take().encode().unwrap();
        assert_eq!(entry[..], crate::golden::bytes(GOLDEN, "take"));
        assert_eq!(TakeCut::from_command(&entry), Some(take()));
        assert!(needs_own_entry(&entry));
        for (name, step) in [
            ("check", CutStep::Check),
            ("confirm", CutStep::Confirm),
            ("discard_all", CutStep::Discard),
            ("discard_unchecked", CutStep::DiscardUnchecked),
        ] {
            let entry = order(step, &[5]).encode();
            assert_eq!(entry[..], crate::golden::bytes(GOLDEN, name));
            assert_eq!(CutOrder::from_command(&entry), Some(order(step, &[5])));
        }
    }

    #[test]
    fn malformed_commands_are_refused() {
        let sized = |size| TakeCut { cut: Cut { size, ..take().cut }, ..take() };
        for bad in [sized(0), sized(1), sized(65), TakeCut { key: 0, ..take() }] {
            assert_eq!(TakeCut::from_command(&bad.encode().unwrap()), None);
        }
        let many: Vec<u64> = (1..=65).collect();
        let largest = order(CutStep::Check, &many[..64]).encode();
        assert!(CutOrder::from_command(&largest).is_some());
        assert_eq!(CutOrder::from_command(&largest.repeat(2)), None);
        for volumes in [&[][..], &[1, 1], &[2, 1], &many] {
            assert_eq!(CutOrder::from_command(&order(CutStep::Check, volumes).encode()), None);
        }
    }

    #[test]
    fn an_id_has_16_hex_digits() {
        assert_eq!(take().cut.id.to_string(), "0000000000000c0d");
        assert_eq!("0000000000000c0d".parse(), Ok(take().cut.id));
        for text in ["", "c0d", "0000000000000000", "+000000000000c0d"] {
            assert!(text.parse::<CutId>().is_err(), "{text}");
        }
    }
}
