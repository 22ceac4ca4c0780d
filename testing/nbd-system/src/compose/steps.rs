//! Progress output: one line for each step, with the elapsed time.

use std::cell::RefCell;
use std::time::Instant;

#[derive(Debug)]
pub(crate) struct Steps {
    started: Instant,
    skipped: RefCell<Vec<String>>,
}

impl Steps {
    pub(crate) fn new() -> Self {
        Self { started: Instant::now(), skipped: RefCell::default() }
    }

    /// Prints the result of a completed step.
    pub(crate) fn done(&self, what: &str) {
        println!("{:7.1} s  {what}", self.started.elapsed().as_secs_f64());
    }

    /// Prints a detail of the previous step.
    pub(crate) fn note(&self, what: &str) {
        println!("{:9}  {what}", "");
    }

    /// Reports a step that cannot run on this machine. The line is repeated at the end.
    pub(crate) fn skipped(&self, what: &str, reason: &str) {
        let line = format!("LEFT OUT {what}: {reason}");
        self.done(&line);
        self.skipped.borrow_mut().push(line);
    }

    /// Prints the summary of a successful run.
    pub(crate) fn passed(&self) {
        for line in self.skipped.borrow().iter() {
            println!("{line}");
        }
        println!("compose test passed in {:.1} s", self.started.elapsed().as_secs_f64());
    }
}
