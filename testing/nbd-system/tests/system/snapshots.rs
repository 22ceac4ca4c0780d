//! Snapshots, clones and rollbacks, through each part of the product.

mod api;
mod balancer;
mod changes;
mod clones;
mod commands;
mod copy;
mod counters;
mod groups;
mod interop;
mod redirects;
mod replication;
mod schedules;
