//! `nbdctl init` and `nbdctl join`: set up this machine as a part of a cluster, or as its client.
//!
//! Both check their input, get certificates, start the node once in their own process, write the
//! settings, and start the services. Each step can be repeated after a crash.
//!
//! - `init`, `join`: the order of the steps.
//! - `change`, `moved_data`: give a machine a new address, port or data directory.
//! - `lost_ca`: takes a data disk back when the CA is lost.
//! - `leave`, `standing`: undo a setup, unless the cluster needs the machine.
//! - `installation`: installs the program and its units, if no package has done so.
//! - `progress`: the file that records the finished steps.
//! - `machine`, `address`: the flags of a machine, and their checks.
//! - `node`, `data_dirs`: the node of each disk, and the disk of each `--data-dir`.
//! - `disks`, `disk_command`: add a disk, and forget a removed one.
//! - `hung_disk`: keeps a disk that hangs from stopping a command.
//! - `layout`, `files`: where the files are, and how they are written.
//! - `first_start`: forms the cluster, or registers the node in it.
//! - `settings`, `env_file`: the settings of the services and of `nbdctl`.
//! - `services`, `systemd`: start the services, and wait until they serve.
//! - `summary`, `disk_warnings`: what the commands print.

mod address;
mod change;
mod data_dirs;
pub(super) mod disk_command;
mod disk_warnings;
mod disks;
mod env_file;
pub(super) mod files;
mod first_start;
mod hung_disk;
pub(crate) mod init;
mod installation;
pub(crate) mod join;
mod layout;
pub(crate) mod leave;
mod lost_ca;
mod machine;
mod moved_data;
mod node;
mod progress;
mod services;
mod settings;
mod standing;
mod summary;
pub(super) mod systemd;

pub(crate) use self::layout::offer_directory;
pub(crate) use self::progress::own_cluster;
