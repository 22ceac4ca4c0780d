//! The long tests whose last run in this target directory has failed.
//!
//! The next commit selects another share, which would hide such a failure. The gate therefore runs
//! these tests too, until they pass.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::report::TestResult;

#[derive(Debug)]
pub(super) struct Failures {
    file: PathBuf,
    /// Each line has a binary and the name of a test.
    lines: BTreeSet<String>,
}

impl Failures {
    pub(super) fn load(target: &Path) -> anyhow::Result<Self> {
        let file = target.join("failed-long-tests");
        let text = match fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            text => text.with_context(|| format!("read {}", file.display()))?,
        };
        Ok(Self { file, lines: text.lines().map(str::to_owned).collect() })
    }

    /// One filter for each test. It omits the binary, because nextest refuses one that is gone.
    pub(super) fn filters(&self) -> impl Iterator<Item = String> {
        self.lines.iter().filter_map(|line| Some(format!("test(={})", line.split_once(' ')?.1)))
    }

    /// Stores the results of a run. Tests that it left out or skipped keep their state.
    pub(super) fn update(mut self, results: &[TestResult], skip_log: &str) -> anyhow::Result<()> {
        for TestResult { binary, name, has_failed, .. } in results {
            let line = format!("{binary} {name}");
            if *has_failed {
                self.lines.insert(line);
            } else if !skip_log.contains(&format!("::{name}: ")) {
                self.lines.remove(&line);
            }
        }
        let text: String = self.lines.into_iter().map(|line| line + "\n").collect();
        fs::write(&self.file, text).with_context(|| format!("write {}", self.file.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pass_of_the_same_test_clears_a_failure() {
        let target = tempfile::tempdir().unwrap();
        let load = || Failures::load(target.path()).unwrap();
        let after = |binary: &str, name: &str, has_failed| {
            let result =
                TestResult { binary: binary.into(), name: name.into(), seconds: 1.0, has_failed };
            load().update(&[result], "a.rs::long::fio: needs fio\n").unwrap();
            load().filters().collect::<Vec<_>>()
        };
        assert_eq!(after("a::it", "long::kill", true), ["test(=long::kill)"]);
        assert_eq!(after("a::it", "long::other", false), ["test(=long::kill)"]);
        assert_eq!(after("b::it", "long::kill", false), ["test(=long::kill)"]);
        assert_eq!(after("a::it", "long::kill", false), [""; 0]);
        after("a::it", "long::fio", true);
        assert_eq!(after("a::it", "long::fio", false), ["test(=long::fio)"], "it was skipped");
    }
}
