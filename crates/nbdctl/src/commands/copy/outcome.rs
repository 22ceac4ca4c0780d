//! The result of a call that handles several volumes.

use super::progress::Progress;
use crate::failure::{FAILED, Failure, NOT_ALLOWED, UNAVAILABLE};
use crate::human;

/// The end of a call that has tried each of its volumes.
#[derive(Debug)]
#[must_use]
pub(crate) struct Outcome<T> {
    /// A report for each volume that has succeeded.
    pub(crate) done: Vec<T>,
    /// An error if other volumes have failed or were not listed.
    pub(crate) result: Result<(), Failure>,
}

/// The volumes that could not be copied. One bad volume must not keep the others from being copied.
#[derive(Debug, Default)]
pub(crate) struct FailedVolumes {
    codes: Vec<u8>,
}

impl FailedVolumes {
    /// Reports the failure of a volume. Returns it instead if all further volumes would fail too.
    pub(crate) fn add(
        &mut self,
        name: &str,
        failure: Failure,
        progress: &Progress,
    ) -> Result<(), Failure> {
        if matches!(failure.code(), UNAVAILABLE | NOT_ALLOWED) {
            return Err(failure);
        }
        progress.reporter.volume_failed(name, &failure);
        self.codes.push(failure.code());
        Ok(())
    }

    /// Fails if any volume has failed, with their common exit code. `effect` ends the message.
    pub(crate) fn check(&self, effect: &str) -> Result<(), Failure> {
        let Some(&first) = self.codes.first() else { return Ok(()) };
        let code = if self.codes.iter().all(|code| *code == first) { first } else { FAILED };
        let volumes = human::counted(self.codes.len() as u64, "volume");
        Err(Failure::new(code, format!("{volumes} failed: {effect}")))
    }
}

/// Fails if any shard is missing from a list.
pub(crate) fn check_complete(missing: &[u32]) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }
    let shards: Vec<String> = missing.iter().map(u32::to_string).collect();
    let (shards, s) = (shards.join(", "), if missing.len() == 1 { "" } else { "s" });
    let verb = if missing.len() == 1 { "does" } else { "do" };
    let message = format!("the list is incomplete: shard{s} {shards} {verb} not answer");
    Err(Failure::new(UNAVAILABLE, message).hint("run `nbdctl health` for details"))
}
