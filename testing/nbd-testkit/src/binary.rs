//! The programs under test.

use std::collections::HashMap;
use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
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

/// A command for `nbdctl`, [`without_settings`] and with pipes for its output.
pub fn nbdctl() -> Command {
    nbdctl_at(&binary("nbdctl"))
}

/// Like [`nbdctl`], for another build of the program.
pub fn nbdctl_at(program: &Path) -> Command {
    let mut command = without_settings(program);
    remove_variables(&mut command, &["HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// A command without input, which inherits none of the product's variables from the developer.
pub fn without_settings(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    remove_variables(&mut command, &["NBD", "RUST_LOG", "AWS_"]);
    command.env("NBDCTL_MACHINE_CONFIG", "/nonexistent").stdin(Stdio::null());
    command
}

/// The directory of the root manifest.
pub fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in testing/")
}

/// The target directory in which the running program was built.
pub fn target_directory() -> PathBuf {
    profile_directory().parent().expect("a profile is in the target directory").to_owned()
}

/// A command for cargo, in the checkout.
pub fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // The build script of `ring` watches these variables, which cargo has set for this program.
    remove_variables(&mut cargo, &["CARGO_PKG_", "CARGO_MANIFEST_"]);
    cargo.current_dir(checkout());
    cargo
}

fn remove_variables(command: &mut Command, prefixes: &[&str]) {
    for (name, _) in env::vars_os() {
        if prefixes.iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes())) {
            command.env_remove(name);
        }
    }
}

fn build(name: &str) -> PathBuf {
    let profile_directory = profile_directory();
    let mut cargo = cargo();
    cargo.args(["build", "--quiet", "--locked", "--workspace", "--bin", name]);
    // `--examples` enables the features of dev-dependencies, as `cargo test --workspace` does.
    cargo.arg(if profile_directory.ends_with("release") { "--release" } else { "--examples" });
    cargo.arg("--target-dir").arg(target_directory());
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
