//! Support for tests that run real processes. This crate is not shipped.
//!
//! All functions block, and most panic with a diagnostic message on failure. [`NbdClient`] returns
//! errors instead, because tests inspect them.
//!
//! - [`Cluster`], [`NodeProcess`]: `nbd-replica` processes on free loopback ports, each with its
//!   own data directory. Tests can kill, terminate, pause, wipe and restart them.
//!   [`Cluster::balancer`] adds an `nbd-lb`, and [`Cluster::control`] adds an `nbd-control`.
//! - [`ServerProcess`]: any process of a cluster. [`StartedProcess`]: a process that chooses its
//!   own ports. Both are killed when dropped.
//! - [`LocalSocket`]: an `nbd-socket` in front of a server.
//! - [`Network`]: proxies between the nodes, which cut, hold or delay traffic in either direction.
//! - [`load`]: concurrent clients that verify every reply. [`history`]: a linearizability checker.
//! - [`NbdClient`]: an NBD client built on `nbd-proto`, with pipelining, TLS and raw socket
//!   access.
//! - [`read_some()`]: a socket read that retries after signals.
//! - [`http`]: a client for probes, metrics and the control API.
//! - [`ScriptedServer`]: prepared HTTP replies, for clients of the control API.
//! - [`Snapshots`]: takes snapshots, clones volumes and rolls them back.
//! - [`schemathesis`]: requests generated from a server's OpenAPI document.
//! - [`tools`]: finds programs, and skips tests that need a missing one ([`require_tools!`]).
//! - [`TestCa`]: a cluster CA with the TLS directories of processes and clients.
//! - [`SilentAddress`]: an address that drops packets.
//! - [`SlowDisk`]: delays the syncs and reads of a node.
//! - [`Ext4Image`]: creates and checks ext4 images with known files.
//! - `SpanCollector`: receives traces for inspection. Needs the feature `spans`.
//! - [`process`]: memory use and signals, by process id.
//! - [`wait_until`], [`poll`]: wait for a condition, with a deadline.
//! - [`seed()`]: the seed for a random test. [`noise`]: random data.

pub mod history;
pub mod http;
pub mod load;
pub mod process;
pub mod schemathesis;
pub mod tools;

mod binary;
mod ca;
mod client;
mod cluster;
mod data;
mod ext4;
mod health;
mod layout;
mod local_socket;
mod network;
mod node;
mod ports;
mod read_some;
mod scripted;
mod seed;
mod server;
mod silent;
mod slow_disk;
mod snapshots;
#[cfg(feature = "spans")]
mod spans;
mod started;
mod wait;

pub use {nbd_ca, nbd_tls};

pub use self::binary::{
    binary, cargo, checkout, nbdctl, nbdctl_at, target_directory, without_settings,
};
pub use self::ca::TestCa;
pub use self::client::{
    ClientError, ClientStream, ConnectOptions, ErrorReply, NbdClient, Reply, RequestResult,
    list_exports, list_known_exports,
};
pub use self::cluster::{Cluster, ClusterBuilder, DAMAGE_LOGGED, KEEP, wait_for};
pub use self::data::{is_zero, noise};
pub use self::ext4::Ext4Image;
pub use self::health::{Health, ShardDigest, ShardHealth};
pub use self::layout::{Layout, ShardLayout, name_in_shard};
pub use self::local_socket::LocalSocket;
pub use self::network::{Fault, Network};
pub use self::node::{NodeProcess, NodeSetup};
pub use self::ports::{Ports, ReleasePorts, free_port, free_ports_at};
pub use self::read_some::read_some;
pub use self::scripted::{ScriptedReply, ScriptedServer};
pub use self::seed::{first_new_seed, seed};
pub use self::server::{ServerProcess, ServerSetup, Target};
pub use self::silent::SilentAddress;
pub use self::slow_disk::SlowDisk;
pub use self::snapshots::Snapshots;
#[cfg(feature = "spans")]
pub use self::spans::{ReceivedSpan, SpanCollector, write_tree};
pub use self::started::StartedProcess;
pub use self::wait::{DEADLINE, poll, wait_until, wait_within};
