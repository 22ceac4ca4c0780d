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
