//! Lints the Python and shell scripts that git tracks. The settings are in `.config`.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;

use crate::process::{output, run};

/// Linux reads no more of a `#!` line.
const SHEBANG_BYTES_MAX: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Language {
    Python,
    Shell,
}

/// Runs `ruff` and `mypy` from the directory `tools`, and `shellcheck` from `PATH`.
///
/// # Errors
/// The scripts cannot be listed, or a linter fails. The other linters still run.
pub(crate) fn lint(root: &Path, tools: &Path) -> anyhow::Result<()> {
    let tracked = output(Command::new("git").current_dir(root).args(["ls-files", "-z"]))?;
    let tracked = String::from_utf8(tracked).context("read the names of the tracked files")?;
    let (mut python, mut shell) = (Vec::new(), Vec::new());
    // git also lists a deleted file until the deletion is staged.
    for name in tracked.split_terminator('\0').filter(|name| root.join(name).is_file()) {
        match language(&root.join(name)).with_context(|| format!("read {name}"))? {
            Some(Language::Python) => python.push(name),
            Some(Language::Shell) => shell.push(name),
            None => {}
        }
    }
    let check = |program: &Path, options: &[&str], files: &[&str]| {
        run(Command::new(program).current_dir(root).args(options).args(files))
    };
    let (ruff, mypy) = (tools.join("ruff"), tools.join("mypy"));
    let results = [
        check(&ruff, &["format", "--check", "--config=.config/ruff.toml", "--no-cache"], &python),
        check(&ruff, &["check", "--config=.config/ruff.toml", "--no-cache"], &python),
        check(&mypy, &["--config-file=.config/mypy.ini", "--cache-dir=/dev/null"], &python),
        check(Path::new("shellcheck"), &[], &shell),
    ];
    results.into_iter().collect()
}

fn language(file: &Path) -> std::io::Result<Option<Language>> {
    match file.extension() {
        Some(extension) if extension == "py" => Ok(Some(Language::Python)),
        Some(extension) if extension == "sh" => Ok(Some(Language::Shell)),
        _ => {
            let mut start = Vec::new();
            File::open(file)?.take(SHEBANG_BYTES_MAX).read_to_end(&mut start)?;
            Ok(language_of_shebang(&String::from_utf8_lossy(&start)))
        }
    }
}

fn language_of_shebang(text: &str) -> Option<Language> {
    let command = text.lines().next()?.strip_prefix("#!")?;
    command.split(['/', ' ']).find_map(|word| match word {
        "python" | "python3" => Some(Language::Python),
        "sh" | "bash" => Some(Language::Shell),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extension_or_the_first_line_gives_the_language() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text, expected) in [
            ("check.py", "", Some(Language::Python)),
            ("lib.sh", "", Some(Language::Shell)),
            ("tool", "#!/usr/bin/env python3\n", Some(Language::Python)),
            ("postinst", "#!/bin/sh -e\n", Some(Language::Shell)),
            ("main.rs", "#![no_main]\n", None),
            ("notes", "Start with\n#!/bin/bash\n", None),
            ("empty", "", None),
        ] {
            let file = directory.path().join(name);
            std::fs::write(&file, text).unwrap();
            assert_eq!(language(&file).unwrap(), expected, "{name}");
        }
    }
}
