//! End-to-end tests of clusters that `nbdctl init` and `nbdctl join` set up.

mod access;
mod bad_input;
mod console;
mod killed;
mod machines;
mod restart;
mod scenario;
pub(crate) mod support;
