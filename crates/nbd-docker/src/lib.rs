//! The volume plugin for Docker. The Docker volume `db` is the volume `docker/db` of the cluster.
//!
//! - [`program`]: the flags, the socket and the periodic work.
//! - `protocol`: Docker's calls and their JSON.
//! - `catalogue`: creates, finds and deletes volumes. `last_list`: its answers during an outage.
//! - `mounted`: mounts a volume for its first container, and releases it after the last one.
//! - `containers`: asks the kernel which volumes are in use.
//! - `restarts`: starts containers after an outage. `engine`: its calls to Docker.
//! - `name`, `options`: the user's input. `key_directory`: the keys of encrypted volumes.
//! - `json_file`: the files that outlast a restart.
//!
//! Docker shows errors only as text, so they have no types here.

mod catalogue;
mod containers;
mod engine;
mod json_file;
mod key_directory;
mod last_list;
mod limits;
mod mounted;
mod name;
mod options;
pub mod program;
mod protocol;
mod restarts;

pub use program::Args;
