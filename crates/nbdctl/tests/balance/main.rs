//! Tests the roles of the binary in the container image: `nbdctl balance` with real load balancers,
//! `nbdctl probe`, and the services.

#![expect(clippy::unwrap_used, reason = "a helper of a test fails like the test")]

mod attaching;
mod forwarding;
mod process;
mod programs;
mod version;
