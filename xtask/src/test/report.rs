//! The results of a run, from the JUnit report of nextest.

use std::fmt;

use anyhow::Context as _;

use super::Totals;

const SLOWEST_SHOWN: usize = 10;

/// Displays as the list of the slowest tests.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) totals: Totals,
    /// The slowest first.
    pub(super) tests: Vec<TestResult>,
}

#[derive(Debug)]
pub(super) struct TestResult {
    pub(super) binary: String,
    pub(super) name: String,
    pub(super) seconds: f64,
    pub(super) has_failed: bool,
}

impl Report {
    pub(super) fn parse(xml: &str) -> anyhow::Result<Self> {
        let mut report = Self::default();
        let document = roxmltree::Document::parse(xml)?;
        for test in document.descendants().filter(|node| node.has_tag_name("testcase")) {
            let has = |tag| test.children().any(|child| child.has_tag_name(tag));
            if has("skipped") {
                continue;
            }
            let has_failed = has("failure") || has("error");
            report.totals += if has_failed { Totals::ONE_FAILED } else { Totals::ONE_PASSED };
            let get = |key| test.attribute(key).with_context(|| format!("a test has no {key}"));
            report.tests.push(TestResult {
                binary: get("classname")?.to_owned(),
                name: get("name")?.to_owned(),
                seconds: get("time")?.parse()?,
                has_failed,
            });
        }
        report.tests.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
        Ok(report)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for TestResult { seconds, binary, name, .. } in self.tests.iter().take(SLOWEST_SHOWN) {
            writeln!(f, "{seconds:8.1} s  {binary} {name}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_and_failed_starts_count_as_failures() {
        let xml = r#"<testsuites><testsuite name="it">
            <testcase classname="it" name="passes" time="1.5"/>
            <testcase classname="it" name="hangs" time="120"><failure type="timeout"/></testcase>
            <testcase classname="it" name="absent" time="0"><error/></testcase>
            <testcase classname="it" name="ignored"><skipped/></testcase>
            </testsuite></testsuites>"#;
        let report = Report::parse(xml).unwrap();
        assert_eq!(report.totals, Totals { passed: 1, failed: 2, skipped: 0 });
        assert!(report.to_string().starts_with("   120.0 s  it hangs\n     1.5 s  it passes\n"));
        assert!(Report::parse(&xml[..100]).is_err(), "the report is cut off");
    }
}
