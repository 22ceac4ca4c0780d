//! A cache of gRPC channels.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::connect::{InvalidAddress, channel};

/// Capacity of the cache, far above the number of nodes in a cluster. Only years of address changes
/// can fill it. A full cache is cleared.
pub const CHANNELS_MAX: usize = 1024;

/// Cached channels by address. Each kind of call uses its own cache, so that calls do not queue
/// behind unrelated data.
///
/// Clones share the cache. Its lock is a leaf lock and is never held across I/O.
#[derive(Debug, Clone, Default)]
pub struct Channels {
    by_address: Arc<Mutex<HashMap<String, Channel>>>,
}

impl Channels {
    /// Returns the channel to the gRPC server at `address` (`host:port`). The channel connects on
    /// first use and reconnects after a failure.
    ///
    /// # Errors
    /// [`InvalidAddress`].
    pub fn to(&self, address: &str) -> Result<Channel, InvalidAddress> {
        let mut by_address = self.by_address.lock();
        if let Some(known) = by_address.get(address) {
            return Ok(known.clone());
        }
        let made = channel(address)?.connect_lazy();
        if by_address.len() >= CHANNELS_MAX {
            by_address.clear();
        }
        by_address.insert(address.to_owned(), made.clone());
        Ok(made)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_are_kept_up_to_a_bound() {
        let channels = Channels::default();
        channels.to("a:1").unwrap();
        channels.clone().to("a:1").unwrap();
        assert_eq!(channels.by_address.lock().len(), 1);
        assert!(channels.to("no address").is_err());
        (0..CHANNELS_MAX).for_each(|port| _ = channels.to(&format!("b:{port}")).unwrap());
        assert_eq!(channels.by_address.lock().len(), 1, "the last one");
    }
}
