//! End-to-end tests of `nbdctl up`.

#![expect(clippy::unwrap_used, reason = "a helper of a test fails like the test")]

mod backup;
mod ca;
mod clones;
mod cluster_id;
mod data_dir;
mod https;
mod lost_output;
mod managed;
mod one_process;
mod operations;
mod printed_commands;
mod processes;
mod recover;
mod renewal;
mod shape;
mod start_errors;
mod support;
mod support_bundle;
mod tls;
mod tls_status;
mod upgrade;
