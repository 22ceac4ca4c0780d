//! Tests the roles of the binary in the container image: `nbdctl balance` with real load balancers,
//! `nbdctl probe`, and the services.

mod attaching;
mod forwarding;
mod process;
mod programs;
