//! The writers that wait behind the holder of a volume, and their stored form.
//!
//! ```text
//! queue: | migratable u8 | claims u32 | waiting u8 | their rights | taken-over IDs u128 |
//! ```

use super::{Place, WriteRight, WriterId, WriterMode};
use crate::ids::SessionId;
use crate::input::Input;
use crate::level::FormatLevel;

/// The most writers of one volume, with the holder.
pub const WRITERS_MAX: usize = 8;

/// What live migration adds to the [`WriteRight`] of a volume's holder.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WriterQueue {
    /// Whether the holder permits followers. A waiting writer always does.
    pub is_migratable: bool,
    /// Counts the admitted claims of migrating writers and of first writers. Nothing resets it.
    pub claims: u32,
    /// The writers that only read so far, oldest first. Each has an ID.
    pub waiting: Vec<WriteRight>,
    /// The last [`WRITERS_MAX`] writers that a take-over has ended, oldest first.
    pub taken_over: Vec<WriterId>,
}

impl WriterQueue {
    /// `holder`, and then the waiting writers.
    pub fn entries(&self, holder: WriteRight) -> impl DoubleEndedIterator<Item = WriteRight> {
        std::iter::once(holder).chain(self.waiting.iter().copied())
    }

    /// The entry of `writer`. A writer without an ID cannot be recognised.
    #[must_use]
    pub fn entry_of(&self, holder: WriteRight, writer: Option<WriterId>) -> Option<WriteRight> {
        self.entries(holder).find(|entry| writer.is_some() && entry.writer == writer)
    }

    /// The session that a claim of `writer` must name: that of its own entry, or of the holder.
    ///
    /// A waiting writer comes and goes while the holder's session stays. So a new writer that
    /// migrates mixes [`Self::claims`] into that session, and its claim is valid only once.
    #[must_use]
    pub fn replaced_by(
        &self,
        holder: WriteRight,
        writer: Option<WriterId>,
        mode: WriterMode,
    ) -> SessionId {
        match self.entry_of(holder, writer) {
            Some(own) => own.session,
            None if mode.migrates() => {
                SessionId(holder.session.0 ^ (u128::from(self.claims) << 64))
            }
            None => holder.session,
        }
    }

    /// What a claim names in place of [`Self::replaced_by`] while the volume knows no session.
    ///
    /// A rollback or a restore brings that state back, so such a claim must be counted too. The
    /// lower half tells it from the claim of an earlier release, whose effect must not change.
    #[must_use]
    pub fn first_claim(&self, holder: WriteRight, level: FormatLevel) -> Option<SessionId> {
        let counted = SessionId((u128::from(self.claims) << 64) | u128::from(u64::MAX));
        (holder == WriteRight::NONE && level >= FormatLevel::HEALING).then_some(counted)
    }

    /// Whether `session` belongs to a waiting writer.
    #[inline]
    #[must_use]
    pub fn is_waiting(&self, session: SessionId) -> bool {
        self.waiting.iter().any(|entry| entry.session == session)
    }

    /// Where `writer` stands.
    #[must_use]
    pub fn place_of(&self, holder: WriteRight, writer: Option<WriterId>) -> Place {
        let last = self.entries(holder).rfind(|entry| entry.is_held);
        match self.entry_of(holder, writer) {
            Some(entry) if Some(entry) == last => Place::Last,
            Some(entry) if entry.is_held => Place::Followed,
            Some(_) => Place::Released,
            None if writer.is_some_and(|id| self.taken_over.contains(&id)) => Place::TakenOver,
            None => Place::None,
        }
    }

    /// The stored form.
    ///
    /// # Panics
    /// If far more than [`WRITERS_MAX`] writers wait.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let count = u8::try_from(self.waiting.len()).expect("the queue is bounded");
        let mut out = vec![u8::from(self.is_migratable)];
        out.extend(self.claims.to_le_bytes());
        out.push(count);
        out.extend(self.waiting.iter().flat_map(|entry| entry.to_bytes()));
        out.extend(self.taken_over.iter().flat_map(|id| id.0.get().to_le_bytes()));
        out
    }

    /// Returns `None` if `bytes` are malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut rest = Input(bytes);
        let is_migratable = rest.u8().filter(|flag| *flag <= 1)? == 1;
        let claims = rest.u32()?;
        let count = rest.u8().filter(|count| usize::from(*count) < WRITERS_MAX)?;
        let mut queue = Self { is_migratable, claims, ..Self::default() };
        for _ in 0..count {
            queue.waiting.push(WriteRight::from_bytes(rest.take(WriteRight::BYTES)?)?);
        }
        while !rest.0.is_empty() && queue.taken_over.len() < WRITERS_MAX {
            queue.taken_over.push(WriterId::new(rest.u128()?)?);
        }
        rest.0.is_empty().then_some(queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_the_documented_one() {
        let entry = WriteRight { session: SessionId(5), writer: WriterId::new(6), is_held: true };
        let taken_over = Vec::from_iter(WriterId::new(7));
        let queue =
            WriterQueue { is_migratable: true, claims: 3, waiting: vec![entry], taken_over };
        let [session, writer, old] = [5, 6, 7].map(u128::to_le_bytes);
        let bytes = [&[1_u8, 3, 0, 0, 0, 1][..], &session, &writer, &[1], &old].concat();
        assert_eq!(queue.to_bytes(), bytes);
        assert_eq!(WriterQueue::from_bytes(&bytes), Some(queue));
        let too_long = [bytes.clone(), old.repeat(WRITERS_MAX)].concat();
        for bad in [&bytes[..20], &bytes[..40], &[2, 0, 0, 0, 0, 0][..], &too_long[..]] {
            assert_eq!(WriterQueue::from_bytes(bad), None);
        }
    }
}
