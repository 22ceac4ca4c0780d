//! The command that begins a move.
//!
//! ```text
//! body: | members u32 | members x u64 | the body of RegisterReplica |
//! ```

use bytes::Bytes;

use super::level::decode_prepared;
use super::{CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::ids::ReplicaId;
use crate::input::Input;
use crate::members::{ReplicaRegistration, decode_registration, encode_registration};
use crate::moves::{Move, MoveReason};

/// Registers a replica, and records whom it replaces. One command does both, because a registered
/// replica without that record would become an additional voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveOrder {
    /// The move to record.
    pub step: Move,
    /// The voters and learners for which the move was planned, ordered by id.
    pub members: Vec<ReplicaId>,
    /// The node of the new replica.
    pub target: ReplicaRegistration,
}

impl MoveOrder {
    /// Returns `None` if an address of the target is too long.
    #[must_use]
    pub fn encode(&self) -> Option<Bytes> {
        let Self { step, members, target } = self;
        let mut body = u32::try_from(members.len()).ok()?.to_le_bytes().to_vec();
        body.extend(members.iter().flat_map(|id| id.get().to_le_bytes()));
        body.extend(target.addresses.is_bounded().then(|| encode_registration(target))?);
        let header = metadata_header(CommandKind::BeginMove, step.new.get());
        let header = CommandHeader { seq: step.reason as u64, offset: step.old.get(), ..header };
        Some(encode_with_body(&header, &body))
    }

    pub(super) fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        let step = Move {
            old: ReplicaId::new(header.offset)?,
            new: ReplicaId::new(header.length)?,
            reason: MoveReason::from_number(u8::try_from(header.seq).ok()?)?,
        };
        let mut rest = Input(body);
        let count = rest.u32()? as usize;
        let members = decode_prepared(rest.take(count.checked_mul(8)?)?)?;
        Some(Self { step, members, target: decode_registration(rest.0)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, ReplicaAddresses, decode_all};

    #[test]
    fn an_order_has_the_documented_layout() {
        let id = |id| ReplicaId::new(id).unwrap();
        let (node, addresses) = ("d".parse().unwrap(), ReplicaAddresses::default());
        let order = MoveOrder {
            step: Move { old: id(2), new: id(4), reason: MoveReason::Balance },
            members: vec![id(2)],
            target: ReplicaRegistration { node, directory: 7, addresses },
        };
        let bytes = order.encode().unwrap();
        assert_eq!([4, 32, 48, 56, 64, 68, 76].map(|at| bytes[at]), [36, 5, 2, 4, 1, 2, 7]);
        let decoded = decode_all(&bytes).next().unwrap().unwrap();
        assert_eq!(decoded.parse(&bytes), Some(Command::BeginMove(order)));
        assert!(
            (64..bytes.len())
                .all(|end| MoveOrder::decode(&decoded.header, &bytes[64..end]).is_none())
        );
    }
}
