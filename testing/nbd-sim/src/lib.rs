//! Deterministic simulation of a whole cluster in one thread. The seed determines the entire run.

pub mod content;
pub mod failure;
pub mod history;
pub mod ledger;
pub mod linear;
pub mod network;
pub mod profile;
pub mod random;
pub mod run;
pub mod schedule;
pub mod seeds;
pub mod shrink;
pub mod time;
pub mod trace;
pub mod world;
