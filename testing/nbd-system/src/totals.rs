//! The result of several scenarios.

/// Numbers of scenarios, by result.
#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    pub passed: u64,
    pub failed: u64,
    pub skipped: u64,
}

impl Totals {
    /// Prints the totals as the last line. Returns whether some scenario ran, and none failed.
    pub fn report(self) -> bool {
        println!("{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped);
        self.failed == 0 && self.passed > 0
    }
}
