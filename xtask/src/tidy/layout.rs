//! Finds tests that never run, and modules that tests compile a second time.

use std::fs;
use std::path::Path;

/// Returns the rule, if any, that a file in the `tests` folder of a crate breaks.
pub(super) fn broken_rule(file: &Path, text: &str) -> Option<&'static str> {
    let outside_sources = file.iter().take_while(|part| *part != "src");
    outside_sources.skip_while(|part| *part != "tests").nth(1)?;
    // Tests cannot import a build script in any other way.
    let copies_module = |line: &str| line.starts_with("#[path") && !line.contains("/build/");
    text.lines().any(copies_module).then_some("use an ordinary module instead of #[path]")
}

/// Returns a rule if `file` has unit tests, but its target has `test = false`.
pub(super) fn disabled_tests(file: &Path, text: &str) -> Option<&'static str> {
    text.lines().find(|line| line.trim() == "#[cfg(test)]")?;
    let sources = file.ancestors().find(|directory| directory.ends_with("src"))?;
    let manifest = fs::read_to_string(sources.with_file_name("Cargo.toml")).ok()?;
    let is_library = sources.join("lib.rs").exists() && file != sources.join("main.rs");
    let (_, rest) = manifest.split_once(if is_library { "[lib]" } else { "[[bin]]" })?;
    let is_disabled = rest.split("\n[").next()?.contains("\ntest = false");
    is_disabled.then_some("these tests never run: remove `test = false` from Cargo.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_of_a_disabled_target_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name| directory.path().join(name);
        let never_run = |name| disabled_tests(&at(name), "#[cfg(test)]").is_some();
        fs::create_dir(at("src")).unwrap();
        fs::write(at("Cargo.toml"), "[[bin]]\nname = \"a\"\ntest = false\n").unwrap();
        assert!(never_run("src/world.rs"));
        fs::write(at("src/lib.rs"), "").unwrap();
        assert!(never_run("src/main.rs") && !never_run("src/world.rs"));
    }

    #[test]
    fn copied_modules_are_found() {
        let is_fine = |file, text| broken_rule(Path::new(file), text).is_none();
        assert!(is_fine("crates/a/tests/it/crash.rs", "mod model;"));
        assert!(is_fine("crates/a/src/transport/tests/sending.rs", ""));
        assert!(is_fine("crates/a/tests/crash.rs", ""));
        assert!(!is_fine("crates/a/tests/it/main.rs", "#[path = \"../b.rs\"]\nmod b;"));
    }
}
