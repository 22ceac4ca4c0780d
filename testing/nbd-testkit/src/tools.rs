//! Programs that some tests need, and skipping the tests when they are missing.
//!
//! The test harness cannot skip a test at run time. A test that lacks a tool therefore prints
//! `SKIPPED <test>: needs <tools>` and returns. It also appends `<test>: needs <tools>` to the file
//! named by `CINDERBLOCK_SKIP_LOG`. `cargo xtask test` sets this variable, and counts these tests
//! as skipped instead of passed.

use std::env;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// Names the file to which skipped tests are appended.
const SKIP_LOG: &str = "CINDERBLOCK_SKIP_LOG";

/// Finds the program `name` in `PATH`, or in the `sbin` directories, which Debian puts only in
/// root's `PATH`.
pub fn tool(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let directories = env::split_paths(&path).chain(system);
    directories.map(|directory| directory.join(name)).find(|path| is_executable(path))
}

/// Finds a Python tool that the long tier has installed in the target directory. Searches upwards
/// from the running test binary.
pub fn python_tool(name: &str) -> Option<PathBuf> {
    in_environment(name, name)
}

/// Finds the Python interpreter for which the long tier has installed the library `name`.
pub fn python_with(name: &str) -> Option<PathBuf> {
    in_environment(name, "python")
}

/// Finds a program that the long tier has installed from conda-forge.
pub fn conda_tool(name: &str) -> Option<PathBuf> {
    in_environment("conda", name)
}

/// Debian's mail server, which the long tier unpacks into `target/tools`.
pub fn exim() -> Option<PathBuf> {
    in_target("exim/usr/sbin/exim4")
}

fn in_environment(name: &str, program: &str) -> Option<PathBuf> {
    in_target(&format!("{name}/bin/{program}"))
}

fn in_target(program: &str) -> Option<PathBuf> {
    let test = env::current_exe().ok()?;
    let candidate = |directory: &Path| directory.join("tools").join(program);
    test.ancestors().map(candidate).find(|path| is_executable(path))
}

/// The programs in `names` that are not installed.
pub fn missing<'a>(names: &[&'a str]) -> Vec<&'a str> {
    names.iter().copied().filter(|name| tool(name).is_none()).collect()
}

/// Records that the running test is skipped; the test must then return. `source_file` distinguishes
/// tests with the same name. For missing programs, use [`require_tools!`](crate::require_tools)
/// instead.
///
/// # Panics
/// If the skip log cannot be written, because the test would otherwise count as passed.
pub fn skip(source_file: &str, reason: &str) {
    let thread = std::thread::current();
    let line = format!("{source_file}::{}: {reason}", thread.name().unwrap_or("main"));
    eprintln!("SKIPPED {line}");
    let Some(log) = env::var_os(SKIP_LOG) else { return };
    let line = line + "\n";
    // A single append keeps the lines of concurrent tests from interleaving.
    let written = OpenOptions::new()
        .append(true)
        .create(true)
        .open(&log)
        .and_then(|mut file| file.write_all(line.as_bytes()));
    written.unwrap_or_else(|error| panic!("append to {}: {error}", Path::new(&log).display()));
}

/// Skips the calling test, by returning from it, unless all the programs named are installed:
/// `require_tools!["nbdinfo", "qemu-io"];`.
#[macro_export]
macro_rules! require_tools {
    ($($name:expr),+ $(,)?) => {
        let missing = $crate::tools::missing(&[$($name),+]);
        if !missing.is_empty() {
            $crate::tools::skip(file!(), &format!("needs {}", missing.join(" ")));
            return;
        }
    };
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_installed_tools_are_found() {
        assert!(tool("sh").is_some());
        assert_eq!(missing(&["sh", "no-such-program-anywhere"]), ["no-such-program-anywhere"]);
    }

    #[test]
    fn a_test_continues_if_its_tools_are_installed() {
        let mut continued = false;
        let mut test = || {
            require_tools!["sh", "cat"];
            continued = true;
        };
        test();
        assert!(continued);
    }
}
