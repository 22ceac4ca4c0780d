//! What a run has done so far. It lives in memory, and other control APIs see a summary.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::record::RunId;
use super::volumes::Key;

/// The summary that the runner publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    pub(super) run: RunId,
    pub(super) tried: u64,
    pub(super) total: u64,
    pub(super) read_bytes: u64,
    pub(super) uploaded_bytes: u64,
    /// A volume with damage in its older backups, until the record has it.
    pub(super) damaged: Option<String>,
    /// Says for whose lock the run waits.
    pub(super) locked: Option<String>,
    /// So many volumes at the start of the order have their backup.
    leading: usize,
    /// The sum of their keys. It shows a successor that its order begins with the same volumes.
    digest: u64,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) note: Note,
    /// The first failure to delete old backups. Only the next run tries that again.
    pub(super) prune_error: Option<String>,
    pub(super) has_recorded_deletions: bool,
    order: Vec<Key>,
    saved: BTreeSet<Key>,
}

impl Tally {
    pub(super) fn new(run: RunId) -> Self {
        Self::continuing(Note { run, ..Note::default() })
    }

    /// Continues the work of the control API that has published `note`.
    pub(super) fn continuing(note: Note) -> Self {
        Self { note, ..Self::default() }
    }

    /// Begins a pass over the volumes in this order.
    pub(super) fn begin(&mut self, order: Vec<Key>) {
        let leading = order.get(..self.note.leading).unwrap_or_default();
        if leading.iter().copied().fold(0, u64::wrapping_add) == self.note.digest {
            self.saved.extend(leading);
        }
        self.note.total = order.len() as u64;
        self.note.tried = order.iter().filter(|key| self.has(**key)).count() as u64;
        (self.note.leading, self.note.digest, self.order) = (0, 0, order);
        self.advance();
    }

    pub(super) fn has(&self, key: Key) -> bool {
        self.saved.contains(&key)
    }

    pub(super) fn add(&mut self, key: Key) {
        self.saved.insert(key);
        self.advance();
    }

    fn advance(&mut self) {
        while let Some(key) = self.order.get(self.note.leading).filter(|key| self.has(**key)) {
            self.note.digest = self.note.digest.wrapping_add(*key);
            self.note.leading += 1;
        }
    }
}
