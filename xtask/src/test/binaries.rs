//! The test binaries of the workspace, and the priority with which each one runs.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use serde_json::Value;

use crate::process;

/// The tests of these packages only compute. Their results do not depend on how fast they run.
const WITHOUT_DEADLINES: [&str; 10] = [
    "nbd-codegen",
    "nbd-consensus",
    "nbd-log",
    "nbd-model",
    "nbd-proto",
    "nbd-relay",
    "nbd-session",
    "nbd-shard",
    "nbd-sim",
    "nbd-store",
];

/// Test binaries of [`WITHOUT_DEADLINES`] that measure time after all: (package, target).
const TIMED: [(&str, &str); 3] =
    [("nbd-store", "concurrent"), ("nbd-store", "large"), ("nbd-store", "nbd_store")];

/// The deadlines of this package are in simulated time. Only its watchdog and its connection
/// attempts use the real clock, so its tests must not starve.
const IN_SIMULATED_TIME: &str = "nbd-sim-services";

/// This binary mostly waits for its guests, and its limits are seconds: (package, target).
const IN_GUESTS: (&str, &str) = ("nbd-lb", "kernel_client");

/// How much a test binary depends on the processors' time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deadlines {
    /// The tests can fail if other programs take most of the time.
    Real,
    /// The tests use real processes, but their deadlines allow another such binary beside them.
    Generous,
    /// The tests need some time regularly, but may be slow.
    Simulated,
    /// The tests only compute.
    None,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TestBinary {
    /// The directory of the package, which has the package's name.
    directory: PathBuf,
    target: String,
    executable: PathBuf,
}

impl TestBinary {
    /// Lists the test binaries that `cargo test` would run with `selection`.
    pub(super) fn all(root: &Path, selection: &[&str]) -> anyhow::Result<Vec<Self>> {
        let mut cargo = process::cargo(root);
        cargo.args(["test", "--no-run", "--message-format=json"]).args(selection);
        let messages = process::output(&mut cargo)?;
        let mut binaries = Vec::new();
        for message in serde_json::Deserializer::from_slice(&messages).into_iter() {
            binaries.extend(Self::from_message(&message.context("parse the output of cargo")?));
        }
        binaries.sort();
        Ok(binaries)
    }

    fn from_message(message: &Value) -> Option<Self> {
        if message["profile"]["test"] != true {
            return None;
        }
        Some(Self {
            directory: Path::new(message["manifest_path"].as_str()?).parent()?.to_owned(),
            target: message["target"]["name"].as_str()?.to_owned(),
            executable: message["executable"].as_str()?.into(),
        })
    }

    pub(super) fn deadlines(&self) -> Deadlines {
        let is_in = |package: &str| self.directory.ends_with(package);
        let is_timed =
            TIMED.iter().any(|(package, target)| is_in(package) && *target == self.target);
        if is_in(IN_SIMULATED_TIME) {
            Deadlines::Simulated
        } else if is_in(IN_GUESTS.0) && self.target == IN_GUESTS.1 {
            Deadlines::Generous
        } else if WITHOUT_DEADLINES.into_iter().any(is_in) && !is_timed {
            Deadlines::None
        } else {
            Deadlines::Real
        }
    }

    /// Runs the binary in the directory of its package, as cargo does.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.directory);
        command
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn binary(directory: &str, target: &str, is_test: bool) -> Option<TestBinary> {
        TestBinary::from_message(&json!({
            "reason": "compiler-artifact",
            "manifest_path": format!("/src/{directory}/Cargo.toml"),
            "target": { "name": target },
            "profile": { "test": is_test },
            "executable": format!("/src/target/debug/deps/{target}-1234"),
        }))
    }

    #[test]
    fn only_test_binaries_are_listed() {
        let command = binary("crates/nbdctl", "up", true).unwrap().command();
        assert_eq!(command.get_program(), "/src/target/debug/deps/up-1234");
        assert_eq!(command.get_current_dir(), Some(Path::new("/src/crates/nbdctl")));
        assert_eq!(binary("crates/nbdctl", "nbdctl", false), None);
        assert_eq!(TestBinary::from_message(&json!({ "reason": "build-finished" })), None);
    }

    #[test]
    fn tests_have_deadlines_unless_they_are_listed() {
        let deadlines = |package, target| binary(package, target, true).unwrap().deadlines();
        assert_eq!(deadlines("testing/nbd-sim", "seeds"), Deadlines::None);
        assert_eq!(deadlines("crates/nbd-store", "crash"), Deadlines::None);
        assert_eq!(deadlines("testing/nbd-sim-services", "seeds"), Deadlines::Simulated);
        assert_eq!(deadlines("crates/nbd-replica", "crash"), Deadlines::Real);
        assert_eq!(deadlines("crates/nbd-store", "large"), Deadlines::Real);
        assert_eq!(deadlines("crates/nbd-lb", "kernel_client"), Deadlines::Generous);
    }
}
