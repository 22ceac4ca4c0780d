//! The lifecycle of a single node.
//!
//! - [`probes`]: health checks and metrics.
//! - [`starting`]: configuration and start-up errors.
//! - [`stopping`]: graceful stops and crashes.
//! - [`crash`]: many crashes under a verified load.
//! - [`exports`]: describing and listing exports.
//! - [`logs`]: the text of clients in log lines.
//! - [`full_disk`]: running out of disk space.

mod crash;
mod exports;
mod full_disk;
mod load;
mod logs;
mod probes;
mod run;
mod starting;
mod stopping;

use nbd_proto::ReplyStyle;
use nbd_testkit::{ConnectOptions, NbdClient, NodeProcess};

const MIB: u64 = 1 << 20;

/// Connects with simple replies and no metadata context.
fn connect_with_simple_replies(node: &NodeProcess, export: &str) -> NbdClient {
    let options = ConnectOptions {
        export: export.to_owned(),
        replies: ReplyStyle::Simple,
        allocation_context: false,
        ..ConnectOptions::default()
    };
    NbdClient::connect_with(node.nbd_address(), &options).unwrap()
}
