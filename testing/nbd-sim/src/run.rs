//! Runs one simulation.

use std::panic::{AssertUnwindSafe, catch_unwind};

use nbd_planted::Fault;

use crate::failure::{Failure, FailureKind};
use crate::profile::Profile;
use crate::time::SimTime;
use crate::world::{EventCounts, World};

/// The result of one run.
#[derive(Debug, Clone)]
pub struct RunReport {
    /// Hash of all events. The same seed always gives the same hash.
    pub trace_hash: u64,
    pub events: u64,
    /// Number of client requests.
    pub operations: usize,
    /// Simulated duration of the run.
    pub duration: SimTime,
    pub failure: Option<Failure>,
    pub counts: EventCounts,
    /// The events as text, if requested.
    pub lines: Vec<String>,
}

/// Runs the simulation of one seed. A panic is reported as a failure.
#[must_use]
pub fn run(seed: u64, profile: Profile, plant: Option<Fault>, with_text: bool) -> RunReport {
    let mut world = World::new(seed, profile, plant, with_text);
    let failure = match catch_unwind(AssertUnwindSafe(|| world.run())) {
        Ok(failure) => failure,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
            let kind = FailureKind::Panicked(text.unwrap_or_default());
            Some(Failure { at: world.now(), kind })
        }
    };
    RunReport {
        trace_hash: world.trace().hash(),
        events: world.trace().events(),
        operations: world.history().operations().len(),
        duration: world.now(),
        failure,
        counts: world.counts().clone(),
        lines: world.trace().lines().to_vec(),
    }
}

/// The planted faults that a run can find, with their names.
#[cfg(feature = "planted-faults")]
pub fn planted_faults() -> impl Iterator<Item = (&'static str, Fault)> {
    let lists = [
        Fault::OF_CONSENSUS,
        Fault::OF_STORE,
        Fault::OF_SESSIONS,
        Fault::OF_MODELS,
        Fault::OF_STATE_MACHINES,
        Fault::OF_SNAPSHOTS,
        Fault::OF_DIRECT_WRITES,
        Fault::OF_PACING,
        Fault::OF_WRITER_QUEUE,
        Fault::OF_GROUPS,
        Fault::OF_LOCAL_READS,
    ];
    // Only the services hold volumes.
    lists.into_iter().flatten().copied().filter(|(_, fault)| *fault != Fault::HoldStays)
}
