//! Tests that run the simulation.

mod long;
mod seeds;
