//! The version of the program, with its commit.
//!
//! Only the program's own build script knows the commit. In a library, it would make each commit
//! compile all other crates again.

use std::sync::OnceLock;

static VERSION: OnceLock<&'static str> = OnceLock::new();

/// Sets the text of `--version`. Later calls do nothing.
pub fn set(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// The text of `--version`. It lacks the commit in a program that has not set it.
#[must_use]
pub fn get() -> &'static str {
    VERSION.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// The same as one word, such as `0.2.0+a80df317`. Semantic versioning allows this suffix.
#[must_use]
pub fn as_word() -> String {
    get().replace(" (", "+").replace(')', "")
}
