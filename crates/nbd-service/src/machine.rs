//! Tells whether two processes run on one machine, or in one zone.
//!
//! Only speed depends on the answer. Cloned machines can look like one.

use std::sync::LazyLock;
use std::{env, fs};

use xxhash_rust::xxh3::xxh3_64;

/// The same number in all processes of this machine, and never 0.
///
/// A container counts as a machine of its own, unless `NBD_MACHINE` names its host.
#[must_use]
pub fn id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(|| {
        digest(&variable("NBD_MACHINE").map_or_else(properties, String::into_bytes))
    });
    *ID
}

/// The zone that `NBD_ZONE` names.
#[must_use]
pub fn zone() -> Option<String> {
    variable("NBD_ZONE")
}

/// Stands for a name that other processes only compare. Never 0, and the same in all releases.
#[must_use]
pub fn digest(name: &[u8]) -> u64 {
    xxh3_64(name).max(1)
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// The boot ID is no part, because the systemd unit of a load balancer hides it.
fn properties() -> Vec<u8> {
    let mut parts = fs::read("/etc/machine-id").unwrap_or_default();
    let network = fs::read_link("/proc/self/ns/net").unwrap_or_default();
    parts.extend(network.as_os_str().as_encoded_bytes());
    parts.extend(rustix::system::uname().nodename().to_bytes());
    parts
}
