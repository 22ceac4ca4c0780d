//! Mutual TLS between real processes.
//!
//! - [`access`]: what each certificate may do at a node port.
//! - [`certificates`]: nodes with bad certificates, and a cluster that requires TLS.
//! - [`migration`]: a cluster under load changes to TLS and back.
//! - [`spare_relays`]: the handshakes of a failover happen during the election.

mod access;
mod certificates;
mod migration;
mod spare_relays;

use nbd_ca::{Mode, Policy};
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{ServerProcess, Target, seed, wait_until};

/// `nodes` for connections between processes. The tests' NBD and HTTP clients stay plain.
fn policy(nodes: Mode) -> Policy {
    Policy { nodes, ..Policy::all(Mode::Allow) }
}

fn start_load(target: Target) -> Load {
    let options =
        LoadOptions { threads: 2, region_bytes: 1 << 20, pace: 100, ..Default::default() };
    Load::start(&[target], LoadOptions { seed: seed(), ..options })
}

/// Waits for a log line of `process` that has all `words`.
#[track_caller]
fn wait_line(process: &ServerProcess, words: &[&str]) {
    wait_until(&format!("a log line of {} with {words:?}", process.name()), || {
        process.stderr().lines().any(|line| words.iter().all(|word| line.contains(word)))
    });
}
