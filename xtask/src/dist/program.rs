//! The program in the packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::pgo;
use crate::{process, test};

pub(super) const ARM: &str = "aarch64-unknown-linux-gnu";

/// The cross linker, as Debian's `gcc-aarch64-linux-gnu` names it.
const ARM_LINKER: &str = "aarch64-linux-gnu-gcc";

/// The variable that selects cargo's linker for [`ARM`].
const ARM_LINKER_VARIABLE: &str = "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER";

/// A built `nbdctl`.
#[derive(Debug)]
pub(crate) struct Program {
    /// An absolute path without links.
    pub(super) path: PathBuf,
    /// As `uname -m` prints it.
    pub(super) processor: &'static str,
    /// The name of the processor in Debian and Docker.
    pub(super) architecture: &'static str,
    pub(super) is_static: bool,
    has_symbols: bool,
}

impl Program {
    pub(super) fn build(root: &Path, target: &str) -> anyhow::Result<Self> {
        let program = Self::inspect(&build_static(root, target)?)?;
        program.check_for_release()?;
        Ok(program)
    }

    /// Refuses a program that must not ship. Cargo can drop `strip` from a profile without warning.
    pub(crate) fn check_for_release(&self) -> anyhow::Result<()> {
        let path = self.path.display();
        ensure!(
            self.is_static,
            "{path} is not statically linked; build it with `cargo xtask dist`"
        );
        ensure!(!self.has_symbols, "{path} has symbols; check `strip` in the profile `dist`");
        Ok(())
    }

    pub(crate) fn inspect(path: &Path) -> anyhow::Result<Self> {
        let file = fs::read(path).with_context(|| format!("read {}", path.display()))?;
        Self::from_elf(path.canonicalize()?, &file).with_context(|| {
            format!("{} is not a Linux program for x86_64 or aarch64", path.display())
        })
    }

    fn from_elf(path: PathBuf, file: &[u8]) -> Option<Self> {
        /// The start of a 64-bit little-endian ELF file.
        const MAGIC: &[u8] = b"\x7fELF\x02\x01";
        /// The type of the segment that names the dynamic loader.
        const PT_INTERP: usize = 3;
        /// The type of the section that `strip` removes.
        const SHT_SYMTAB: usize = 2;
        let number = |offset: usize, bytes: usize| {
            let bytes = file.get(offset..)?.get(..bytes)?;
            Some(bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
        };
        let (processor, architecture) = match number(18, 2).filter(|_| file.starts_with(MAGIC))? {
            62 => ("x86_64", "amd64"),
            183 => ("aarch64", "arm64"),
            _ => return None,
        };
        let (table, entry_bytes, entries) = (number(32, 8)?, number(54, 2)?, number(56, 2)?);
        let mut is_static = true;
        for entry in 0..entries {
            is_static &= number(table.checked_add(entry * entry_bytes)?, 4)? != PT_INTERP;
        }
        let (table, entry_bytes, entries) = (number(40, 8)?, number(58, 2)?, number(60, 2)?);
        let mut has_symbols = false;
        for entry in 0..entries {
            has_symbols |= number(table.checked_add(entry * entry_bytes + 4)?, 4)? == SHT_SYMTAB;
        }
        Some(Self { path, processor, architecture, is_static, has_symbols })
    }

    pub(super) fn target(&self) -> String {
        format!("{}-unknown-linux-gnu", self.processor)
    }
}

/// Builds the static `nbdctl` for `target`, as it ships. Returns its path.
pub(crate) fn build_static(root: &Path, target: &str) -> anyhow::Result<PathBuf> {
    compile(root, target, pgo::flags(root, target)?.iter().map(String::as_str))
}

/// Builds a static `nbdctl` with the profile `dist` and further `flags` for rustc.
pub(super) fn compile<'a>(
    root: &Path,
    target: &str,
    flags: impl Iterator<Item = &'a str>,
) -> anyhow::Result<PathBuf> {
    let flags: Vec<_> = flags.chain(["-Ctarget-feature=+crt-static"]).collect();
    let mut build = process::cargo(root);
    // Unlike `RUSTFLAGS`, this variable allows spaces in paths.
    build.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    build.envs(revision(root).map(|revision| ("CINDERBLOCK_COMMIT", revision)));
    let is_cross = target == ARM && process::host()? != ARM;
    if is_cross && std::env::var_os(ARM_LINKER_VARIABLE).is_none() {
        build.env(ARM_LINKER_VARIABLE, ARM_LINKER);
    }
    build.args(["build", "--locked", "--profile", "dist", "--package", "nbdctl"]);
    process::run(build.args(["--target", target]))?;
    Ok(test::target_directory(root)?.join(target).join("dist/nbdctl"))
}

/// Says what to install, if this machine cannot build for [`ARM`].
pub(super) fn missing_for_arm() -> Option<String> {
    let mut rustc = Command::new("rustc");
    let libraries = process::output(rustc.args(["--print", "target-libdir", "--target", ARM]));
    if !libraries.is_ok_and(|path| Path::new(String::from_utf8_lossy(&path).trim()).is_dir()) {
        return Some(format!("it needs `rustup target add {ARM}`"));
    }
    let has_linker =
        std::env::var_os(ARM_LINKER_VARIABLE).is_some() || crate::tools::find(ARM_LINKER).is_some();
    (!has_linker).then(|| format!("it needs {ARM_LINKER} (Debian: gcc-aarch64-linux-gnu)"))
}

/// The commit of the checkout, abbreviated as in `nbdctl --version`.
pub(crate) fn commit(root: &Path) -> Option<String> {
    Some(git(root, &["rev-parse", "HEAD"])?.get(..12)?.to_owned())
}

/// The commit, with the suffix `-dirty` if tracked files differ from it.
fn revision(root: &Path) -> Option<String> {
    let changes = git(root, &["status", "--porcelain", "--untracked-files=no"])?;
    Some(commit(root)? + if changes.is_empty() { "" } else { "-dirty" })
}

/// The output of git. Returns `None` without git, or if `root` is not the top of a checkout.
pub(super) fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = process::output(git.current_dir(root).arg("--git-dir=.git").args(arguments));
    Some(String::from_utf8(output.ok()?).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_static_program_without_symbols_may_ship() {
        nbd_testkit::require_tools!["strip"];
        let check = |path: &Path, is_static| {
            let program = Program { is_static, ..Program::inspect(path).unwrap() };
            program.check_for_release().map_err(|error| error.to_string())
        };
        let original = std::env::current_exe().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let stripped = directory.path().join("stripped");
        process::output(Command::new("strip").arg(&original).arg("-o").arg(&stripped)).unwrap();

        assert_eq!(check(&stripped, true), Ok(()));
        assert!(check(&original, true).unwrap_err().contains("has symbols"));
        assert!(check(&stripped, false).unwrap_err().contains("is not statically linked"));
    }

    #[test]
    fn the_header_gives_the_processor_and_the_kind_of_linking() {
        let inspect = |file: &[u8]| {
            Program::from_elf(PathBuf::new(), file).map(|found| (found.target(), found.is_static))
        };
        // A header, and a table with one entry of 56 bytes.
        let mut file = [0; 120];
        file[..6].copy_from_slice(b"\x7fELF\x02\x01");
        (file[18], file[32], file[54], file[56]) = (183, 64, 56, 1);
        assert_eq!(inspect(&file), Some((ARM.to_owned(), true)));
        file[64] = 3;
        assert_eq!(inspect(&file), Some((ARM.to_owned(), false)));
        assert_eq!(inspect(&file[..66]), None);
        assert_eq!(inspect(b"#!/bin/sh\nexec nbdctl \"$@\"\n"), None);
    }
}
