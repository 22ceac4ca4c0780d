//! The subcommands.
//!
//! - `up` runs a whole cluster on this machine.
//! - `init` and `join` (in `setup`) make this machine a part or a client of a cluster.
//! - `disk` adds, lists and removes the disks of machines.
//! - `service` (in `program`) runs one service, as does a link with the name of the service.
//! - `volume`, `snapshot`, `session`, `shard`, `node`, `cluster`, `operation`, `health` and `top`
//!   use the control API.
//! - `import`, `export`, `backup`, `restore`, `mirror` and `attach` access volumes over NBD.
//! - `mount` and `umount` (in `mount`) put the file system of a volume at a directory.
//! - `repo` works on a repository of backups, or gives it to the cluster.
//! - `job` lets the cluster make backups on a schedule.
//! - `qemu_disk` prints the settings of a disk for a virtual machine.
//! - `qemu_migrate` prepares these disks for a live migration.
//! - `events` and `df` show what has happened, and what uses the space.
//! - `balancer` lists the load balancers.
//! - `notify` manages the receivers that are told of problems.
//! - `tls` shows which processes and clients use TLS.
//! - `support_bundle` collects what the control API knows in an archive.
//! - `replica` calls one replica directly, without a control API.
//! - `recover` changes the data directory of a stopped node after the loss of a majority.
//! - `ca` creates, renews and revokes the certificates of a cluster.
//! - `token` creates, lists and removes the tokens of the control API.
//! - `project` sets quotas, and shows their use.
//! - `invite` lets machines and clients join.
//! - `probe` sends one HTTP request.
//! - `completions` completes command lines in a shell.
//! - `child` executes a program that ends with its parent.
//! - `describe` prints the command lines for the man pages.
//! - `internal` parses the commands that only programs call.
//!
//! `aliases` lets the commands accept the argument order of other tools.

pub(crate) mod aliases;
pub(crate) mod attach;
pub(crate) mod backup;
pub(crate) mod balancer;
pub(crate) mod ca;
pub(crate) mod child;
pub(crate) mod cluster;
pub(crate) mod completions;
pub(crate) mod describe;
pub(crate) mod df;
pub(crate) mod disk;
pub(crate) mod events;
pub(crate) mod export;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod internal;
pub(crate) mod invite;
pub(crate) mod job;
pub(crate) mod mirror;
pub(crate) mod mount;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod operation;
pub(crate) mod probe;
pub(crate) mod program;
pub(crate) mod project;
pub(crate) mod qemu_disk;
pub(crate) mod qemu_migrate;
pub(crate) mod recover;
pub(crate) mod replica;
pub(crate) mod repo;
pub(crate) mod restore;
pub(crate) mod session;
pub(crate) mod setup;
pub(crate) mod shard;
pub(crate) mod snapshot;
pub(crate) mod support_bundle;
pub(crate) mod tls;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod up;
pub(crate) mod volume;
