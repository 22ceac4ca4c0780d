//! Environment variables, and values that remember where they came from.

use std::ffi::OsString;

use crate::store::StoreError;

/// The environment of the process, or that of a test.
#[derive(Clone, Copy)]
pub(in crate::store) struct Variables<'a>(
    pub(in crate::store) &'a dyn Fn(&str) -> Option<OsString>,
);

/// A value that is not empty. Errors name its source and never its text, which may be a secret.
#[derive(Clone)]
pub(super) struct Value {
    pub(super) text: String,
    /// The variable, or the key in a profile.
    pub(super) source: String,
}

impl Variables<'_> {
    /// The first of these variables that is set and not empty.
    pub(super) fn first(self, names: &[&str]) -> Result<Option<Value>, StoreError> {
        let read = |name: &&str| {
            let text = self.0(name)?.into_string().unwrap_or_else(|_| "\0".to_owned());
            Value::new(&text, (*name).to_owned()).transpose()
        };
        names.iter().find_map(read).transpose()
    }

    /// A variable that `user` needs.
    pub(super) fn required(self, name: &str, user: &str) -> Result<Value, StoreError> {
        let missing = || StoreError::settings(format!("{name} is not set, but {user} needs it"));
        self.first(&[name])?.ok_or_else(missing)
    }
}

impl Value {
    pub(super) fn new(text: &str, source: String) -> Result<Option<Self>, StoreError> {
        // A value that came from a file often has its line end or its byte order mark.
        let value = Self { text: text.trim_start_matches('\u{feff}').trim().to_owned(), source };
        if value.text.contains(char::is_control) {
            return Err(value.invalid("contains an unprintable character; set it again"));
        }
        Ok(Some(value).filter(|value| !value.text.is_empty()))
    }

    pub(super) fn invalid(&self, problem: &str) -> StoreError {
        StoreError::settings(format!("{} {problem}", self.source))
    }
}
