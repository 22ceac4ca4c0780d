//! Keeps a standby copy of a volume in another cluster.
//!
//! - `pair`: finds the source and its standby, and decides whether a round may run.
//! - `site`: the volume in one of the two clusters.
//! - `writer`: takes the standby from the previous round.
//! - `round`: the steps of one round.
//! - `changes`: copies and compares changed ranges.
//! - `part`: lets a later round continue an interrupted one.
//!
//! [`crate::standby`] reads the fill and the labels, which are all the state of a mirror.

mod changes;
mod pair;
mod part;
mod round;
mod site;
mod writer;

use futures_util::future::BoxFuture;

pub use self::pair::{Mirror, Overwrite, RoundError};
pub use self::round::Report;

impl Mirror<'_> {
    /// Gives the standby the present content of its source. The first round creates the standby.
    /// The [`Progress`](super::Progress) of the source cancels the round.
    pub fn round(&self) -> BoxFuture<'_, Result<Report, RoundError>> {
        Box::pin(self.from.progress.cancellable(round::run(self)))
    }
}
