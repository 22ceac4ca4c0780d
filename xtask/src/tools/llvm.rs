//! The programs of LLVM that read the counts of an instrumented build.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::process;

/// Finds a program of rustup's component `llvm-tools`, or else on `PATH`. It must belong to the
/// compiler's version of LLVM, because another one would refuse the counts only after a long run.
pub(crate) fn find(name: &str) -> anyhow::Result<PathBuf> {
    let major = major_of(Command::new("rustc").arg("-vV")).context("rustc -vV names no LLVM")?;
    let libraries = process::output(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let bundled = Path::new(String::from_utf8_lossy(&libraries).trim()).join("../bin").join(name);
    let candidates = [bundled, format!("{name}-{major}").into(), name.into()];
    let fits = |tool: &PathBuf| major_of(Command::new(tool).arg("--version")) == Some(major);
    candidates.into_iter().find(fits).with_context(|| {
        format!("{name} of LLVM {major} is missing: run `rustup component add llvm-tools`")
    })
}

/// Joins the files in the directory `counts` into `profile`.
pub(crate) fn merge(profdata: &Path, counts: &Path, profile: &Path) -> anyhow::Result<()> {
    process::output(Command::new(profdata).args(["merge", "-o"]).arg(profile).arg(counts))
        .context("merge the counts")?;
    Ok(())
}

fn major_of(command: &mut Command) -> Option<u32> {
    parse_major(&String::from_utf8_lossy(&process::output(command).ok()?))
}

fn parse_major(text: &str) -> Option<u32> {
    let (_, version) = text.split_once("LLVM version")?;
    version.trim_start_matches([':', ' ']).split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compiler_and_the_tools_name_their_version() {
        assert_eq!(parse_major("release: 1.95.0\nLLVM version: 22.1.2\n"), Some(22));
        assert_eq!(parse_major("Debian LLVM version 14.0.6\n  Optimized build.\n"), Some(14));
        assert_eq!(parse_major("llvm-profdata: Unknown command!\n"), None);
    }

    #[test]
    fn a_program_without_the_version_of_the_compiler_is_refused() {
        let error = find("cargo").unwrap_err().to_string();
        assert!(error.starts_with("cargo of LLVM "), "{error}");
    }
}
