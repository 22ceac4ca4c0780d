//! Tests the output, requests and exit codes of `nbdctl` against a fake control API.

#![expect(clippy::unwrap_used, reason = "a helper of a test fails like the test")]

mod commands;
mod errors;
mod fake;
mod golden;
mod mount;
mod settings;
mod snapshots;
mod support;
mod terminal;
mod version;
mod wait;
