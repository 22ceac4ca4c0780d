//! One gRPC connection per node, shared by all sessions of this process.

use nbd_rpc::v1::session_client::SessionClient as RpcClient;
use nbd_rpc::{Channels, InvalidAddress, MESSAGE_BYTES_MAX};
use tonic::transport::Channel;

/// A cache of gRPC connections, keyed by address.
#[derive(Debug, Clone, Default)]
pub struct NodeChannels {
    channels: Channels,
}

impl NodeChannels {
    /// Returns a client for the node at `address`. It connects lazily and reconnects after
    /// failures.
    ///
    /// # Errors
    /// `address` is not a valid `host:port`.
    pub fn client(&self, address: &str) -> Result<RpcClient<Channel>, InvalidAddress> {
        Ok(RpcClient::new(self.channels.to(address)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}
