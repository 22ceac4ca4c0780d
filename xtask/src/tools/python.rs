//! Installs each Python test tool into its own virtual environment in the target directory. The
//! system stays unchanged, and `cargo clean` removes the tools.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process;

/// A package and its version.
type Package = (&'static str, &'static str);

/// The packages of each environment, which has the name of its first package. Versions are pinned,
/// so that generated test cases and checks do not change unexpectedly.
pub(super) const TOOLS: [&[Package]; 3] = [
    &[("schemathesis", "4.32.5")],
    &[("kubernetes-validate", "1.37.0")],
    // The second package contains axe, which checks the accessibility of web pages.
    &[("selenium", "4.50.0"), ("selenium-axe-python", "2.2.0")],
];

/// The environment that checks the Python scripts.
pub(super) const LINTERS: &[Package] = &[("ruff", "0.17.8"), ("mypy", "2.5.0")];

/// Installs missing tools, or prints why it cannot.
pub(super) fn ensure(target: &Path, tools: &[&[Package]], may_install: bool) {
    for packages in tools {
        let (name, version) = packages[0];
        let directory = directory(target, name);
        if is_installed(&directory, packages) {
            continue;
        }
        if !may_install {
            println!("{name} is missing, so tests that need it are skipped");
            continue;
        }
        println!("installing {name} {version} into {}", directory.display());
        if let Err(error) = install(&directory, packages) {
            println!("could not install {name}, so tests that need it are skipped: {error:#}");
            // A partly installed tool would fail its tests instead of skipping them.
            let _ = std::fs::remove_dir_all(&directory);
        }
    }
}

/// Must match the path in `nbd_testkit::tools::python_tool`.
pub(super) fn directory(target: &Path, name: &str) -> PathBuf {
    target.join("tools").join(name)
}

/// pip is a script with the path of its interpreter, so it also fails if the directory was moved.
fn pip(directory: &Path) -> Command {
    let mut pip = Command::new(directory.join("bin").join("pip"));
    pip.arg("--disable-pip-version-check");
    pip
}

fn is_installed(directory: &Path, packages: &[Package]) -> bool {
    let output = process::output(pip(directory).arg("freeze"));
    output.is_ok_and(|output| lists_all(&String::from_utf8_lossy(&output), packages))
}

/// Whether the output of `pip freeze` has all the packages. In names, `_` equals `-`.
fn lists_all(frozen: &str, packages: &[Package]) -> bool {
    let frozen = frozen.replace('_', "-");
    packages.iter().map(requirement).all(|wanted| frozen.lines().any(|line| line == wanted))
}

fn requirement((name, version): &Package) -> String {
    format!("{name}=={version}")
}

fn install(directory: &Path, packages: &[Package]) -> anyhow::Result<()> {
    process::output(Command::new("python3").args(["-m", "venv", "--clear"]).arg(directory))?;
    let requirements = packages.iter().map(requirement);
    process::output(pip(directory).args(["install", "--quiet"]).args(requirements))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_of_another_version_counts_as_missing() {
        let target = tempfile::tempdir().unwrap();
        assert!(!is_installed(&directory(target.path(), "tool"), &[("tool", "1.2")]));
        let frozen = "a_library==3.0\ntool==1.2.1\n";
        assert!(lists_all(frozen, &[("tool", "1.2.1"), ("a-library", "3.0")]));
        assert!(!lists_all(frozen, &[("tool", "1.2")]));
        assert!(!lists_all(frozen, &[("tool", "1.2.1"), ("other", "3.0")]));
    }
}
