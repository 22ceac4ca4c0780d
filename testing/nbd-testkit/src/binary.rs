//! The programs under test.

use std::collections::HashMap;
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex};

/// Environment variable that names a directory of prebuilt programs. `cargo xtask test` sets it.
const BIN_DIR: &str = "CINDERBLOCK_BIN_DIR";

/// Returns the path of a program of this workspace, such as `binary("nbd-replica")`.
///
/// Cargo gives a test only the paths of its own package's programs. This function therefore uses
/// `CINDERBLOCK_BIN_DIR` if it is set. Otherwise it runs `cargo build` in the test's target
/// directory, once per process and program.
///
/// # Panics
/// If the program is missing or does not build.
pub fn binary(name: &str) -> PathBuf {
    static BUILT: LazyLock<Mutex<HashMap<String, PathBuf>>> = LazyLock::new(Mutex::default);
    if let Some(directory) = env::var_os(BIN_DIR) {
        let path = Path::new(&directory).join(name);
        assert!(path.is_file(), "{} does not exist; check {BIN_DIR}", path.display());
        return path;
    }
    // A panic during a build leaves the map consistent, so poisoning is harmless.
    let mut built = BUILT.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    built.entry(name.to_owned()).or_insert_with(|| build(name)).clone()
}

fn build(name: &str) -> PathBuf {
    let profile_directory = profile_directory();
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    cargo.args(["build", "--quiet", "--locked", "--package", name, "--bin", name]);
    if profile_directory.ends_with("release") {
        cargo.arg("--release");
    }
    if let Some(target) = profile_directory.parent() {
        cargo.arg("--target-dir").arg(target);
    }
    let status = cargo.status().expect("start cargo");
    assert!(status.success(), "cargo build of {name}: {status}");
    profile_directory.join(name)
}

/// `target/debug` or `target/release`: tests run from `deps` inside it.
fn profile_directory() -> PathBuf {
    let test = env::current_exe().expect("the path of this test");
    let directory = test.parent().expect("a program is in a directory");
    let deps = directory.ends_with("deps");
    directory.parent().filter(|_| deps).unwrap_or(directory).to_owned()
}
