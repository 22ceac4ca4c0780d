//! The result of a rolling upgrade.

use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use nbd_testkit::load::{FinishedLoad, Stall};

/// The steps of a run that passed, with the stalls that its load saw.
#[derive(Debug)]
pub struct Report {
    pub(super) steps: Vec<(String, Range<Instant>)>,
    pub(super) load: FinishedLoad,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:>8}  {:>8}  step", "time", "stall")?;
        let mut longest = (Duration::ZERO, "none");
        for (name, during) in &self.steps {
            let stalls = self.load.stalls.iter().filter(|stall| during.contains(&stall.end));
            let stall = stalls.map(Stall::length).max().unwrap_or_default();
            longest = longest.max((stall, name));
            let seconds = (during.end - during.start).as_secs_f64();
            // The load does not record short stalls.
            let stall =
                if stall.is_zero() { "-".to_owned() } else { format!("{} ms", stall.as_millis()) };
            writeln!(f, "{seconds:>6.1} s  {stall:>8}  {name}")?;
        }
        let requests = self.load.operations;
        writeln!(f, "{requests} verified requests, no wrong byte, no error, no disconnect")?;
        write!(f, "longest stall: {} ms ({})", longest.0.as_millis(), longest.1)
    }
}
