//! Runs the real planner against a model of a cluster.

#![allow(clippy::unwrap_used)]

mod checks;
mod disk_simulation;
mod healing;
mod machines;
mod room;
mod rules;
mod simulation;
mod splits;
mod world;
