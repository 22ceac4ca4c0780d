//! End-to-end tests of clusters that `nbdctl init` and `nbdctl join` set up.

pub(crate) mod support;
