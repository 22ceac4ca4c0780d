//! Tests with real processes, ordered by subject. `docs/internals/TESTING.md` explains the modules
//! `long`, `every_run` and `timed`.

#![expect(clippy::unwrap_used, reason = "a helper of a test fails like the test")]

mod addresses;
mod balancer;
mod command_line;
mod control;
mod copy;
mod csi;
mod docker;
mod fills;
mod growth;
mod hostile;
mod interop;
mod jobs;
mod kernel;
mod lifecycle;
mod limits;
mod mirror;
mod nearest;
mod notifications;
mod projects;
mod replication;
mod scenarios;
mod setup;
mod snapshots;
mod support;
mod tls;
mod traces;
mod up;
mod views;
