//! End-to-end tests of clusters that `nbdctl init` and `nbdctl join` set up.

mod bad_input;
mod killed;
mod machines;
pub(crate) mod support;
