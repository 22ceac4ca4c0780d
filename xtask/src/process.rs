//! Child processes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail};

/// The directory of the root manifest.
pub(crate) fn workspace_root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().unwrap_or(manifest).to_owned()
}

/// Returns a command that runs in `root`, with the same `cargo` that started this program.
pub(crate) fn cargo(root: &Path) -> Command {
    cargo_like(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()), root)
}

/// Returns a command for a program that is cargo, or starts it.
pub(crate) fn cargo_like(program: impl AsRef<OsStr>, root: &Path) -> Command {
    let mut command = Command::new(program);
    // `PROTOC` would override the protoc that raft's build bundles.
    command.current_dir(root).env_remove("PROTOC");
    // cargo sets these variables for xtask, and the build script of `ring` watches them. Passing
    // them on would rebuild `ring` and all its dependents.
    for (name, _) in std::env::vars_os() {
        let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_"];
        if name.to_str().is_some_and(|name| prefixes.iter().any(|part| name.starts_with(part))) {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the target triple of this machine.
///
/// # Errors
/// rustc fails, or prints no host.
pub(crate) fn host() -> anyhow::Result<String> {
    let version = output(Command::new("rustc").arg("-vV"))?;
    let version = String::from_utf8_lossy(&version);
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    host.map(str::to_owned).context("rustc -vV names no host")
}

/// Runs `command` with inherited standard output and standard error.
///
/// # Errors
/// The command cannot start, or fails.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let shown = show(command);
    println!("$ {shown}");
    let status = command.status().with_context(|| format!("start {shown}"))?;
    if !status.success() {
        bail!("{shown}: {status}");
    }
    Ok(())
}

/// Runs `command` and returns its standard output.
///
/// # Errors
/// The command cannot start, or fails. The error includes its standard error.
pub(crate) fn output(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let shown = show(command);
    let output = command.output().with_context(|| format!("start {shown}"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        bail!("{shown}: {}\n{}", output.status, message.trim_end());
    }
    Ok(output.stdout)
}

/// Formats the command line for display.
pub(crate) fn show(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let program = program.file_name().unwrap_or(program.as_os_str());
    let words = std::iter::once(program).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}
