//! The result of a call that handles several volumes.

use super::failure::Failure;
use super::failure::FailureKind::{self, Cancelled, NotAllowed, Other, Unavailable};
use super::progress::Progress;
use crate::human;

/// The end of a call that has tried each of its volumes.
#[derive(Debug)]
#[must_use]
pub struct Outcome<T> {
    /// A report for each volume that has succeeded.
    pub done: Vec<T>,
    /// An error if other volumes have failed or were not listed.
    pub result: Result<(), Failure>,
}

/// The volumes that could not be copied. One bad volume must not keep the others from being copied.
#[derive(Debug, Default)]
pub struct FailedVolumes {
    kinds: Vec<FailureKind>,
}

impl FailedVolumes {
    /// Reports the failure of a volume. Returns it instead if all further volumes would fail too.
    pub fn add(
        &mut self,
        name: &str,
        failure: Failure,
        progress: &Progress,
    ) -> Result<(), Failure> {
        if matches!(failure.kind(), Unavailable | NotAllowed | Cancelled) {
            return Err(failure);
        }
        self.report(name, &failure, progress);
        Ok(())
    }

    /// Reports a failure that is known to spare the other volumes.
    pub(super) fn report(&mut self, name: &str, failure: &Failure, progress: &Progress) {
        progress.reporter.volume_failed(name, failure);
        self.kinds.push(failure.kind());
    }

    /// Fails if any volume has failed, with their common kind. `effect` ends the message.
    pub fn check(&self, effect: &str) -> Result<(), Failure> {
        let Some(&first) = self.kinds.first() else { return Ok(()) };
        let kind = if self.kinds.iter().all(|kind| *kind == first) { first } else { Other };
        let volumes = human::counted(self.kinds.len() as u64, "volume");
        Err(Failure::new(kind, format!("{volumes} failed: {effect}")))
    }
}

/// Fails if any shard is missing from a list.
pub fn check_complete(missing: &[u32]) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }
    let shards: Vec<String> = missing.iter().map(u32::to_string).collect();
    let (shards, s) = (shards.join(", "), if missing.len() == 1 { "" } else { "s" });
    let verb = if missing.len() == 1 { "does" } else { "do" };
    let message = format!("the list is incomplete: shard{s} {shards} {verb} not answer");
    Err(Failure::new(Unavailable, message).hint("run `nbdctl health` for details"))
}
