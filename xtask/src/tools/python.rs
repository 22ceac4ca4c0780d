//! Installs each Python test tool into its own virtual environment in the target directory. The
//! system stays unchanged, and `cargo clean` removes the tools.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process;

/// Versions are pinned, so that generated test cases and checks do not change unexpectedly.
const TOOLS: [(&str, &str); 2] = [("schemathesis", "4.32.5"), ("kubernetes-validate", "1.37.0")];

/// Installs missing tools, or prints why it cannot.
pub(super) fn ensure(target: &Path, may_install: bool) {
    for (name, version) in TOOLS {
        let directory = directory(target, name);
        if is_installed(&directory, name, version) {
            continue;
        }
        if !may_install {
            println!("{name} is missing, so tests that need it are skipped");
            continue;
        }
        println!("installing {name} {version} into {}", directory.display());
        if let Err(error) = install(&directory, name, version) {
            println!("could not install {name}, so tests that need it are skipped: {error:#}");
            // A partly installed tool would fail its tests instead of skipping them.
            let _ = std::fs::remove_dir_all(&directory);
        }
    }
}

/// Must match the path in `nbd_testkit::tools::python_tool`.
fn directory(target: &Path, name: &str) -> PathBuf {
    target.join("tools").join(name)
}

fn is_installed(directory: &Path, name: &str, version: &str) -> bool {
    let output = process::output(Command::new(directory.join("bin").join(name)).arg("--version"));
    output.is_ok_and(|output| String::from_utf8_lossy(&output).trim_end().ends_with(version))
}

fn install(directory: &Path, name: &str, version: &str) -> anyhow::Result<()> {
    process::output(Command::new("python3").args(["-m", "venv", "--clear"]).arg(directory))?;
    let mut pip = Command::new(directory.join("bin").join("pip"));
    pip.args(["install", "--quiet", "--disable-pip-version-check"]);
    process::output(pip.arg(format!("{name}=={version}")))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_of_another_version_counts_as_missing() {
        let target = tempfile::tempdir().unwrap();
        let directory = directory(target.path(), "tool");
        assert!(!is_installed(&directory, "tool", "1.2"));
        std::fs::create_dir_all(directory.join("bin")).unwrap();
        // Any program with `--version` works. The last word of its output counts as the version.
        std::os::unix::fs::symlink("/bin/echo", directory.join("bin").join("tool")).unwrap();
        let output = process::output(Command::new("/bin/echo").arg("--version")).unwrap();
        let output = String::from_utf8(output).unwrap();
        let last = output.split_whitespace().last().unwrap();
        assert!(is_installed(&directory, "tool", last), "{output}");
        assert!(!is_installed(&directory, "tool", "1.2"));
    }
}
