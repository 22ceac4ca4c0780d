//! Clusters that grow, shrink and heal while they run.

mod addresses;
mod commands;
mod disks;
mod healing;
mod hosting;
mod join;
mod moves;
mod recovery;
mod splits;
mod steps;
