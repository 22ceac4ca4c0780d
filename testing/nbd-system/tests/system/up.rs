//! End-to-end tests of `nbdctl up`.

mod backup;
mod clone_copy;
mod cluster_id;
mod data_dir;
mod file_modes;
mod lost_output;
pub(crate) mod managed;
mod one_process;
mod printed_commands;
mod processes;
mod recover;
mod repository;
mod restore_snapshots;
mod shape;
mod start_errors;
pub(crate) mod support;
mod support_bundle;
