//! One gRPC connection per node, shared by all sessions of this process.

use nbd_model::NodeName;
use nbd_rpc::v1::session_client::SessionClient as RpcClient;
use nbd_rpc::{Channels, InvalidAddress, MESSAGE_BYTES_MAX, Security};
use tonic::transport::Channel;

/// A cache of gRPC connections, keyed by node and address. The default uses no TLS.
#[derive(Debug, Clone, Default)]
pub struct NodeChannels {
    channels: Channels,
}

impl NodeChannels {
    /// Creates an empty cache, whose connections follow `security`.
    #[must_use]
    pub fn new(security: &Security) -> Self {
        Self { channels: Channels::new(security) }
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
