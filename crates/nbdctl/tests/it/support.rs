//! Running `nbdctl`.

use std::path::Path;
use std::process::{Command, Output};

use crate::fake::FakeApi;

/// The exit code and output of a run.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// An `nbdctl` command that ignores the developer's settings.
pub(crate) fn nbdctl(words: &[&str]) -> Command {
    let mut command = nbd_testkit::without_settings(env!("CARGO_BIN_EXE_nbdctl"));
    command.env_remove("XDG_CONFIG_HOME").env("HOME", "/nonexistent").args(words);
    command
}

pub(crate) fn run(command: &mut Command) -> Run {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let [out, err] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Run { code: status.code().unwrap_or_else(|| panic!("{status}: {err}")), out, err }
}

/// Runs `nbdctl` against the fake control API.
pub(crate) fn run_against(fake: &FakeApi, words: &[&str]) -> Run {
    run(nbdctl(words).env("NBDCTL_SERVER", fake.url()))
}

impl Run {
    #[track_caller]
    pub(crate) fn succeeds(self) -> String {
        assert_eq!((self.code, self.err.as_str()), (0, ""), "{self:?}");
        self.out
    }

    /// Asserts the exit code, an empty standard output, and an error that contains all `words`.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, words: &[&str]) -> String {
        assert_eq!(self.code, code, "{self:?}");
        assert_eq!(self.out, "", "{self:?}");
        assert!(self.err.starts_with("error: "), "{self:?}");
        for word in words {
            assert!(self.err.contains(word), "{word:?} is not in {}", self.err);
        }
        self.err
    }
}

/// Compares `text` with a golden file. With `CINDERBLOCK_BLESS=1`, updates the file instead.
#[track_caller]
pub(crate) fn assert_golden(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("CINDERBLOCK_BLESS").is_some() {
        std::fs::write(&path, text).unwrap();
        return;
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(text, golden, "{}: CINDERBLOCK_BLESS=1 updates this file", path.display());
}
