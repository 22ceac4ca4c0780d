//! The quick tier: the rules of the core, and real clusters with kills.
//!
//! It runs plain `cargo test`, installs nothing, and builds only the programs and its own tests.
//! All of them also belong to the standard tier, which reuses this build.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::{BIN_DIR, SKIP_LOG, Totals, compiler, metadata, or_one_failed, target_directory};
use crate::{deps, process};

/// These tests need only [`PROGRAMS`] and the client of the test kit. None limits an elapsed time,
/// so they pass on a busy machine.
const CLUSTER_TESTS: &[&str] = &[
    "up::processes::the_leader_is_killed_while_clients_write",
    "replication::failover::a_client_of_a_killed_replica_finds_its_data_at_another",
    "replication::majority::a_full_outage_loses_nothing",
    "replication::catch_up::a_wiped_replica_rejoins_with_a_new_id_and_all_data",
    "replication::repair::damaged_blocks_are_read_correctly_and_repaired",
    "replication::formation::all_replicas_share_the_health_counter",
    "balancer::replay::a_client_waits_while_there_is_no_majority",
    "snapshots::clones::volumes_are_cloned_rolled_back_and_flattened",
    "up::repository::backups_are_incremental_and_each_one_can_be_restored",
    "growth::join::processes_join_with_one_address_and_start_while_shard_0_is_down",
    "growth::join::with_tls_a_node_joins_only_with_its_own_certificate",
    "tls::up::copies_work_when_tls_is_required",
];

const PROGRAMS: [&str; 4] = ["nbdctl", "nbd-replica", "nbd-lb", "nbd-control"];

const CLUSTERS: Part =
    Part { packages: &["nbd-system"], binary: Some("system"), names: Some(CLUSTER_TESTS) };

const PARTS: [Part; 3] = [
    CLUSTERS,
    Part { packages: &deps::PURE, binary: None, names: None },
    Part { packages: &["nbd-proto", "nbd-log", "nbd-consensus"], binary: Some("it"), names: None },
];

/// The names of long tests contain this text.
const LONG: &str = "long::";

/// Unlike nextest, cargo would wait forever for a test that hangs.
const TIME_LIMIT: &str = r#"target.'cfg(unix)'.runner=["timeout", "--foreground", "2m"]"#;

const LARGER_TIERS: &str = "\
The larger tiers need more time and tools:
    cargo xtask test --standard    all crates, and third-party NBD clients
    cargo xtask ci --full          also static checks, simulations, upgrades and a Linux guest";

/// The tests of one `cargo test`.
#[derive(Debug, Clone, Copy)]
struct Part {
    packages: &'static [&'static str],
    /// The integration test of each package. `None` selects the unit tests of the libraries.
    binary: Option<&'static str>,
    /// `None` selects all tests that are not long.
    names: Option<&'static [&'static str]>,
}

pub(crate) fn run(root: &Path) -> Totals {
    let started = Instant::now();
    let totals = or_one_failed(build_and_run(root));
    let count = totals.passed + totals.failed;
    println!("The quick tier ran {count} tests in {} s.", started.elapsed().as_secs());
    println!("{LARGER_TIERS}");
    totals
}

/// The tests of the quick tier, as a filter for nextest.
pub(super) fn filter() -> String {
    PARTS.map(|part| format!("({})", part.filter())).join(" or ")
}

fn build_and_run(root: &Path) -> anyhow::Result<Totals> {
    let mut build = CLUSTERS.cargo(root, "build")?;
    process::run(build.args(PROGRAMS.map(|name| format!("--bin={name}"))))?;
    let mut totals = Totals::default();
    for part in PARTS {
        totals += or_one_failed(part.run(root));
    }
    Ok(totals)
}

impl Part {
    fn run(self, root: &Path) -> anyhow::Result<Totals> {
        let skip_log = tempfile::NamedTempFile::new().context("create the skip log")?;
        let mut test = self.cargo(root, "test")?;
        test.env(SKIP_LOG, skip_log.path()).env(BIN_DIR, target_directory(root)?.join("debug"));
        test.args(["--no-fail-fast", "--config", TIME_LIMIT, "--"]);
        match self.names {
            // All clusters share one disk, however many cores the machine has.
            Some(names) => test.args(["--test-threads=4", "--exact"]).args(names),
            None => test.args(["--format=terse", "--skip", LONG]),
        };
        let totals = run_and_count(&mut test)?;
        let skipped = fs::read_to_string(&skip_log).context("read the skip log")?;
        ensure!(skipped.is_empty(), "move these tests out of the quick tier:\n{skipped}");
        let count = totals.passed + totals.failed;
        ensure!(
            self.names.is_none_or(|names| names.len() as u64 == count),
            "only {count} of the listed tests ran; correct their names in {}",
            file!()
        );
        Ok(totals)
    }

    fn cargo(self, root: &Path, subcommand: &str) -> anyhow::Result<Command> {
        let mut cargo = process::cargo(root);
        cargo.envs(compiler(root)).arg(subcommand).args(self.package_flags(root)?);
        cargo.arg(self.binary.map_or_else(|| "--lib".to_owned(), |name| format!("--test={name}")));
        Ok(cargo)
    }

    /// Cargo takes the features of all libraries from the selected packages, and compiles them
    /// again if those differ. So each package that adds no test binary stays selected.
    fn package_flags(self, root: &Path) -> anyhow::Result<Vec<String>> {
        let adds_binary = |target: &Value| match self.binary {
            Some(name) => target["kind"][0] == "test" && target["name"] == name,
            None => target["kind"][0] == "lib",
        };
        let flags = ["--locked", "--workspace", "--features=nbd-planted/planted-faults"];
        let mut flags = flags.map(str::to_owned).to_vec();
        let metadata = metadata(root)?;
        for package in metadata["packages"].as_array().context("cargo lists no packages")? {
            let name = package["name"].as_str().context("a package has no name")?;
            let targets = package["targets"].as_array().context("a package has no targets")?;
            if !self.packages.contains(&name) && targets.iter().any(adds_binary) {
                flags.push(format!("--exclude={name}"));
            }
        }
        Ok(flags)
    }

    fn filter(self) -> String {
        let suffix = self.binary.map(|name| format!("::{name}")).unwrap_or_default();
        let binaries = format!("binary_id(/^({}){suffix}$/)", self.packages.join("|"));
        match self.names {
            Some(names) => format!("{binaries} and test(/^({})$/)", names.join("|")),
            None => format!("{binaries} and not test(~{LONG})"),
        }
    }
}

/// Passes on the output of `cargo test`, and adds up the summaries of its test binaries.
fn run_and_count(test: &mut Command) -> anyhow::Result<Totals> {
    println!("$ {}", process::show(test));
    let mut child = test.stdout(Stdio::piped()).spawn().context("start cargo test")?;
    let output = BufReader::new(child.stdout.take().context("cargo test has no output")?);
    let mut totals = Totals::default();
    for line in output.split(b'\n') {
        let line = line.context("read the output of cargo test")?;
        let line = String::from_utf8_lossy(&line);
        println!("{line}");
        totals += line.strip_prefix("test result: ").and_then(Totals::parse).unwrap_or_default();
    }
    let status = child.wait().context("wait for cargo test")?;
    // A failed build, a crash and a timeout print no summary.
    ensure!(status.success() || totals.failed > 0, "cargo test: {status}");
    ensure!(totals.passed + totals.failed > 0, "cargo test ran no test");
    Ok(totals)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::OsStr;

    use super::*;
    use crate::test::WORKSPACE;

    /// Each library that these flags of cargo link, with its features.
    fn libraries(flags: impl IntoIterator<Item: AsRef<OsStr>>) -> BTreeMap<String, String> {
        let mut tree = process::cargo(&process::workspace_root());
        tree.args(["tree", "--edges=no-build,no-proc-macro", "--prefix=none", "--color=never"]);
        let printed = process::output(tree.arg("--format={p}|{f}").args(flags)).unwrap();
        let printed = String::from_utf8(printed).unwrap();
        let lines = printed.lines().filter_map(|it| it.trim_end_matches(" (*)").split_once('|'));
        lines.map(|(library, features)| (library.to_owned(), features.to_owned())).collect()
    }

    #[test]
    fn the_larger_tiers_reuse_each_library_of_the_quick_tier() {
        let of_workspace = libraries(WORKSPACE);
        for part in PARTS {
            let of_part = libraries(part.package_flags(&process::workspace_root()).unwrap());
            let used = libraries(part.packages.iter().map(|name| format!("--package={name}")));
            assert!(used.len() > part.packages.len(), "{used:?}");
            for library in used.keys() {
                assert_eq!(
                    of_part[library], of_workspace[library],
                    "{library} compiles twice; add its features to xtask's dev-dependencies"
                );
            }
        }
    }

    #[test]
    fn a_run_without_a_summary_is_no_success() {
        let run = |script: &str| run_and_count(Command::new("sh").args(["-c", script])).ok();
        let passes = "echo 'test result: ok. 2 passed; 0 failed; 0 ignored'";
        let fails = "echo 'test result: FAILED. 3 passed; 1 failed; 0 ignored'";
        let sum = Totals { passed: 5, failed: 1, skipped: 0 };
        assert_eq!(run(&format!("{passes}; {fails}; exit 101")), Some(sum));
        assert_eq!(run(&format!("{passes}; exit 101")), None, "the second binary has crashed");
        assert_eq!(run("true"), None);
    }
}
