//! The last line of a run.

use std::ops::AddAssign;

/// Numbers of tests, by result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Totals {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) skipped: u64,
}

impl Totals {
    pub(crate) const ONE_PASSED: Self = Self { passed: 1, failed: 0, skipped: 0 };
    pub(crate) const ONE_FAILED: Self = Self { passed: 0, failed: 1, skipped: 0 };

    /// Reads the line of [`report`](Self::report), or the summary of a test binary.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let count = |word| line.split_once(word)?.0.rsplit(' ').next()?.parse().ok();
        let skipped = count(" skipped").or_else(|| count(" ignored"))?;
        Some(Self { passed: count(" passed")?, failed: count(" failed")?, skipped })
    }

    /// Whether at least one test ran and none failed.
    pub(crate) const fn is_success(self) -> bool {
        self.failed == 0 && self.passed > 0
    }

    /// Prints the totals as the last line, and returns [`is_success`](Self::is_success).
    pub(crate) fn report(self) -> bool {
        let Self { passed, failed, skipped } = self;
        println!("{passed} passed, {failed} failed, {skipped} skipped");
        self.is_success()
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

/// The distinct tests that a skip log names.
pub(super) fn skipped(log: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = log.lines().filter(|line| !line.is_empty()).collect();
    lines.sort_unstable();
    lines.dedup();
    lines
}

/// Counts tests that skipped themselves as skipped. The harness reported them as passed.
pub(super) fn account_for_skips(totals: &mut Totals, skips: usize) {
    let skips = u64::try_from(skips).unwrap_or(u64::MAX).min(totals.passed);
    totals.passed -= skips;
    totals.skipped += skips;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_summary_are_read() {
        let totals = Some(Totals { passed: 12, failed: 1, skipped: 3 });
        assert_eq!(Totals::parse("12 passed, 1 failed, 3 skipped"), totals);
        let of_binary = "test result: FAILED. 12 passed; 1 failed; 3 ignored; 9 filtered out";
        assert_eq!(Totals::parse(of_binary), totals);
        assert_eq!(Totals::parse("error: the build failed"), None);
    }

    #[test]
    fn a_test_that_skips_itself_is_not_passed() {
        let log =
            "kill::survives: needs fio\n\nkill::survives: needs fio\nio::reads: needs qemu-io\n";
        let skips = skipped(log);
        assert_eq!(skips, ["io::reads: needs qemu-io", "kill::survives: needs fio"]);
        let mut totals = Totals { passed: 10, failed: 1, skipped: 2 };
        account_for_skips(&mut totals, skips.len());
        assert_eq!(totals, Totals { passed: 8, failed: 1, skipped: 4 });
    }

    #[test]
    fn success_needs_a_test_that_ran() {
        assert!(!Totals::default().is_success());
        assert!(!Totals { passed: 0, failed: 0, skipped: 3 }.is_success());
        assert!(!Totals { passed: 3, failed: 1, skipped: 0 }.is_success());
        assert!(Totals { passed: 1, failed: 0, skipped: 3 }.is_success());
    }
}
