//! A cache of gRPC channels.

use std::collections::HashMap;
use std::sync::Arc;

use nbd_model::NodeName;
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::connect::{InvalidAddress, channel};
use crate::security::Security;

/// Capacity of the cache, far above the number of nodes in a cluster. Only years of address changes
/// can fill it. A full cache is cleared.
pub const CHANNELS_MAX: usize = 1024;

/// Cached channels by node and address. Each kind of call uses its own cache, so that calls do not
/// queue behind unrelated data. The default is for a process without TLS.
///
/// Clones share the cache. Its lock is a leaf lock and is never held across I/O.
#[derive(Debug, Clone, Default)]
pub struct Channels {
    security: Security,
    cached: Arc<Mutex<HashMap<Key, Channel>>>,
}

/// The node whose certificate a channel demands, and the address.
type Key = (Option<NodeName>, String);

impl Channels {
    /// Creates an empty cache, whose channels follow `security`.
    #[must_use]
    pub fn new(security: &Security) -> Self {
        Self { security: security.clone(), cached: Arc::default() }
    }

    /// Returns the channel to the gRPC server at `address` (`host:port`). The channel connects on
    /// first use and reconnects after a failure.
    ///
    /// With TLS, the server must be `node`. With `None`, it may be any node of the cluster.
    ///
    /// # Errors
    /// [`InvalidAddress`].
    pub fn to(&self, node: Option<&NodeName>, address: &str) -> Result<Channel, InvalidAddress> {
        // Without TLS, nothing verifies the name, so one connection serves all calls.
        let key = (node.filter(|_| self.security.has_tls()).cloned(), address.to_owned());
        let mut cached = self.cached.lock();
        if let Some(known) = cached.get(&key) {
            return Ok(known.clone());
        }
        let made = channel(address)?.secured(&self.security, node).connect_lazy();
        if cached.len() >= CHANNELS_MAX {
            cached.clear();
        }
        cached.insert(key, made.clone());
        Ok(made)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_are_kept_up_to_a_bound() {
        let channels = Channels::default();
        channels.to(None, "a:1").unwrap();
        channels.clone().to(None, "a:1").unwrap();
        assert_eq!(channels.cached.lock().len(), 1);
        assert!(channels.to(None, "no address").is_err());
        (0..CHANNELS_MAX).for_each(|port| _ = channels.to(None, &format!("b:{port}")).unwrap());
        assert_eq!(channels.cached.lock().len(), 1, "the last one");
    }
}
