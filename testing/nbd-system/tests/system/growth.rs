//! Clusters that grow, shrink and heal while they run.

mod hosting;
mod join;
