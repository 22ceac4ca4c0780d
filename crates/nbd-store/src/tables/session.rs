//! The state of one session. Its result window ensures that each mutation is applied exactly once.
//!
//! Record in the metadata database, little-endian, sealed as in [`crate::chunk::record`]:
//!
//! ```text
//! 0          4              8            16         24            40                72
//! +----------+--------------+------------+----------+-------------+-----------------+
//! | epoch u32| rejected u32 | volume u64 | low u64  | owner 2xu64 | applied: 256 b. | ...
//! +----------+--------------+------------+----------+-------------+-----------------+
//! 72: rejected x 16 bytes, then a tagged tail
//! ```
//!
//! Bit `seq % 256` of `applied` (byte `n / 8`, bit `n % 8`) stands for `seq` in `[low, low + 256)`.
//! A rejected mutation counts as applied and is listed as `seq u64 | code u8 | 7 x 0`.
//!
//! The [tail](nbd_model::tail) of a shared writer is empty. A reader has tag 1 without a value. A
//! single writer has tag 2 with its writer ID as a u128, or 0 if it has none.

use nbd_model::input::Input;
use nbd_model::limits::{SESSION_WINDOW, to_usize};
use nbd_model::tail::{put_field, take_field};
use nbd_model::{
    Access, Epoch, Outcome, Owner, Rejection, SessionId, SessionInfo, VolumeId, WriterId,
};

const WORDS: usize = to_usize(SESSION_WINDOW / 64);
const APPLIED_AT: usize = 40;
const FIXED_BYTES: usize = APPLIED_AT + 8 * WORDS;
const REJECTED_BYTES: usize = 16;

const TAG_READ_ONLY: u8 = 1;
const TAG_SINGLE: u8 = 2;

/// One open session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    /// The highest epoch so far.
    pub(crate) epoch: Epoch,
    pub(crate) volume: VolumeId,
    /// The process that last opened or resumed the session.
    pub(crate) owner: Owner,
    pub(crate) access: Access,
    /// First sequence number of the window.
    low: u64,
    applied: [u64; WORDS],
    /// The rejected sequence numbers within the window.
    rejected: Vec<(u64, Rejection)>,
}

/// The state of a sequence number in the result window.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SeqStatus {
    /// Not applied before.
    New,
    /// Applied before, with this outcome.
    Applied(Outcome),
    /// Older than the window, so the outcome is unknown.
    TooOld,
}

impl Session {
    /// A session that has applied nothing.
    pub(crate) const fn new(epoch: Epoch, volume: VolumeId, owner: Owner) -> Self {
        let access = Access::Shared;
        Self { epoch, volume, owner, access, low: 0, applied: [0; WORDS], rejected: Vec::new() }
    }

    pub(crate) const fn with_access(mut self, access: Access) -> Self {
        self.access = access;
        self
    }

    pub(crate) const fn info(&self, id: SessionId) -> SessionInfo {
        let Self { epoch, volume, owner, access, .. } = *self;
        SessionInfo { id, epoch, volume, owner, access }
    }

    const fn bit_of(seq: u64) -> (usize, u64) {
        let at = seq % SESSION_WINDOW;
        (to_usize(at / 64), 1 << (at % 64))
    }

    /// Whether `seq` was applied.
    pub(crate) fn status(&self, seq: u64) -> SeqStatus {
        if seq < self.low {
            return SeqStatus::TooOld;
        }
        let (word, bit) = Self::bit_of(seq);
        if seq - self.low >= SESSION_WINDOW || self.applied[word] & bit == 0 {
            return SeqStatus::New;
        }
        let rejection = self.rejected.iter().find(|(rejected, _)| *rejected == seq);
        SeqStatus::Applied(match rejection {
            Some((_, rejection)) => Outcome::Rejected(*rejection),
            None => Outcome::Done,
        })
    }

    /// Records the outcome of a new sequence number.
    pub(crate) fn record(&mut self, seq: u64, rejection: Option<Rejection>) {
        debug_assert_eq!(self.status(seq), SeqStatus::New);
        if seq - self.low >= SESSION_WINDOW {
            self.slide(seq - (SESSION_WINDOW - 1));
        }
        let (word, bit) = Self::bit_of(seq);
        self.applied[word] |= bit;
        if let Some(rejection) = rejection {
            self.rejected.push((seq, rejection));
        }
    }

    fn slide(&mut self, low: u64) {
        if low - self.low >= SESSION_WINDOW {
            self.applied = [0; WORDS];
        } else {
            for seq in self.low..low {
                let (word, bit) = Self::bit_of(seq);
                self.applied[word] &= !bit;
            }
        }
        self.low = low;
        self.rejected.retain(|(seq, _)| *seq >= low);
    }

    /// Encodes the record without its seal.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let rejected = u32::try_from(self.rejected.len()).expect("at most the window's length");
        let mut out = Vec::with_capacity(FIXED_BYTES + REJECTED_BYTES * self.rejected.len() + 4);
        out.extend(self.epoch.0.to_le_bytes());
        out.extend(rejected.to_le_bytes());
        out.extend(self.volume.0.to_le_bytes());
        out.extend(self.low.to_le_bytes());
        out.extend(self.owner.node.to_le_bytes());
        out.extend(self.owner.incarnation.to_le_bytes());
        for word in self.applied {
            out.extend(word.to_le_bytes());
        }
        for (seq, rejection) in &self.rejected {
            out.extend(seq.to_le_bytes());
            out.extend([*rejection as u8, 0, 0, 0, 0, 0, 0, 0]);
        }
        match self.access {
            Access::Shared => {}
            Access::ReadOnly => put_field(&mut out, TAG_READ_ONLY, &[]),
            Access::Single(id) => {
                put_field(&mut out, TAG_SINGLE, &WriterId::bits(id).to_le_bytes());
            }
        }
        out
    }

    /// Returns `None` if `body` is malformed.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let (fixed, rest) = body.split_at_checked(FIXED_BYTES)?;
        let u32_at = |at: usize| u32::from_le_bytes(fixed[at..at + 4].try_into().expect("4 bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(fixed[at..at + 8].try_into().expect("8 bytes"));
        let count = u32_at(4) as usize;
        if count as u64 > SESSION_WINDOW {
            return None;
        }
        let (rejected, tail) = rest.split_at_checked(count * REJECTED_BYTES)?;
        let owner = Owner { node: u64_at(24), incarnation: u64_at(32) };
        let mut session = Self::new(Epoch(u32_at(0)), VolumeId(u64_at(8)), owner);
        session.low = u64_at(16);
        for (word, at) in session.applied.iter_mut().zip((APPLIED_AT..).step_by(8)) {
            *word = u64_at(at);
        }
        for entry in rejected.as_chunks::<REJECTED_BYTES>().0 {
            let seq = u64::from_le_bytes(entry[..8].try_into().expect("8 bytes"));
            session.rejected.push((seq, Rejection::from_u8(entry[8])?));
        }
        Some(session.with_access(decode_access(tail)?))
    }
}

fn decode_access(tail: &[u8]) -> Option<Access> {
    let mut rest = Input(tail);
    let access = match (take_field(&mut rest, TAG_READ_ONLY), take_field(&mut rest, TAG_SINGLE)) {
        (None, None) => Access::Shared,
        (Some([]), None) => Access::ReadOnly,
        (None, Some(id)) => Access::Single(WriterId::new(u128::from_le_bytes(id.try_into().ok()?))),
        _ => return None,
    };
    rest.0.is_empty().then_some(access)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Owner = Owner { node: 0x1122_3344_5566_7788, incarnation: 5 };

    #[test]
    fn a_sequence_number_is_applied_once() {
        let mut session = Session::new(Epoch(1), VolumeId(1), OWNER);
        for seq in [5, 1, 300, 299] {
            assert_eq!(session.status(seq), SeqStatus::New);
            session.record(seq, None);
            assert_eq!(session.status(seq), SeqStatus::Applied(Outcome::Done));
        }
        assert_eq!(session.low, 45);
        assert_eq!(session.status(5), SeqStatus::TooOld);
        assert_eq!(session.status(45), SeqStatus::New);
        assert_eq!(
            session.status(301),
            SeqStatus::New,
            "bit 45 of the ring must have been cleared"
        );
    }

    #[test]
    fn any_order_within_the_window() {
        let mut session = Session::new(Epoch(1), VolumeId(1), OWNER);
        let mut done = std::collections::BTreeSet::new();
        let mut state = 12345_u64;
        for base in 0..2000_u64 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let seq = base + (state >> 33) % 200;
            match session.status(seq) {
                SeqStatus::New => {
                    assert!(done.insert(seq));
                    session.record(seq, None);
                }
                SeqStatus::Applied(outcome) => {
                    assert_eq!(outcome, Outcome::Done);
                    assert!(done.contains(&seq));
                }
                SeqStatus::TooOld => assert!(seq + SESSION_WINDOW <= *done.last().unwrap()),
            }
        }
    }

    #[test]
    fn golden_bytes() {
        let mut session = Session::new(Epoch(7), VolumeId(0x3_0000_0001), OWNER);
        (1..299).for_each(|seq| session.record(seq, None));
        session.record(300, Some(Rejection::PastEnd));
        let mut key = 3_u32.to_le_bytes().to_vec();
        key.extend(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10_u128.to_le_bytes());
        let sealed = crate::chunk::record::seal(&key, session.encode());
        let golden = include_str!("../../tests/golden/records.txt");
        assert_eq!(sealed, crate::golden::bytes(golden, "session"));
    }

    #[test]
    fn the_access_is_a_tagged_tail() {
        let shared = Session::new(Epoch(1), VolumeId(1), OWNER);
        let single = [&[2, 16, 0, 7][..], &[0; 15]].concat();
        let accesses = [Access::ReadOnly, Access::Single(WriterId::new(7))];
        for (access, tail) in accesses.into_iter().zip([vec![1, 0, 0], single]) {
            let session = shared.clone().with_access(access);
            let record = session.encode();
            assert_eq!(record, [shared.encode(), tail].concat());
            assert_eq!(Session::decode(&record), Some(session));
            assert_eq!(Session::decode(&[&record[..], &[3, 0, 0]].concat()), None);
        }
    }

    #[test]
    fn rejections_are_remembered_and_stored() {
        let mut session = Session::new(Epoch(3), VolumeId(9), OWNER);
        session.record(1, None);
        session.record(2, Some(Rejection::PastEnd));
        assert_eq!(session.status(2), SeqStatus::Applied(Outcome::Rejected(Rejection::PastEnd)));
        let record = session.encode();
        assert_eq!(Session::decode(&record), Some(session));
        for len in 0..record.len() {
            assert_eq!(Session::decode(&record[..len]), None);
        }
    }
}
