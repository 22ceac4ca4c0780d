//! One gRPC connection per node, shared by all sessions of this process.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::NodeName;
use nbd_rpc::v1::session_client::SessionClient as RpcClient;
use nbd_rpc::{Channels, InvalidAddress, MESSAGE_BYTES_MAX, Security};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

/// A cache of gRPC connections, keyed by node and address. The default uses no TLS.
#[derive(Debug, Clone, Default)]
pub struct NodeChannels {
    channels: Channels,
    /// The recently tested addresses, and when each is due again.
    tested: Arc<Mutex<HashMap<String, Instant>>>,
}

impl NodeChannels {
    /// Creates an empty cache, whose connections follow `security`.
    #[must_use]
    pub fn new(security: &Security) -> Self {
        Self { channels: Channels::new(security), tested: Arc::default() }
    }

    /// Whether the caller is the first within `interval` to test the connection to `address`. All
    /// shards share it, so one test is enough.
    pub(crate) fn claim_test(&self, address: &str, interval: Duration) -> bool {
        let (mut tested, now) = (self.tested.lock(), Instant::now());
        if tested.get(address).is_some_and(|due| now < *due) {
            return false;
        }
        tested.retain(|_, due| now < *due);
        tested.insert(address.to_owned(), now + interval);
        true
    }

    /// The same connections, for calls of other services.
    #[must_use]
    pub const fn channels(&self) -> &Channels {
        &self.channels
    }

    /// Returns a client for the node at `address`. It connects lazily and reconnects after
    /// failures. `node` is the name that the node must prove, if the caller knows it.
    ///
    /// # Errors
    /// `address` is not a valid `host:port`.
    pub fn client(
        &self,
        node: Option<&NodeName>,
        address: &str,
    ) -> Result<RpcClient<Channel>, InvalidAddress> {
        Ok(RpcClient::new(self.channels.to(node, address)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}
