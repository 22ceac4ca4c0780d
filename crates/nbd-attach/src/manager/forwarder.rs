//! Carries the connection of a device with TLS: encrypts the requests, and decrypts the replies.
//!
//! From Linux 6.14 on, a signal during a blocked send hands the rest of the request to a worker. If
//! the worker's send fails, the request fails, and is never sent again. So the forwarder does not
//! close the kernel's socket. It ends the replies, and discards requests until the kernel closes
//! the socket itself. The kernel then sends all unanswered requests over the next connection.

use nbd_tls::Stream;
use tokio::io::{self, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{Instrument as _, debug};

use crate::limits::{DISCARD_TIMEOUT, FORWARD_BYTES};

/// The task that owns both sockets. Dropping the forwarder closes them at once.
#[derive(Debug)]
pub(super) struct Forwarder {
    stop: oneshot::Sender<()>,
    task: JoinSet<()>,
}

impl Forwarder {
    pub(super) fn start(kernel: UnixStream, server: Stream) -> Self {
        let ((stop, stopped), mut task) = (oneshot::channel(), JoinSet::new());
        task.spawn(forward(kernel, server, stopped).in_current_span());
        Self { stop, task }
    }

    /// Closes the connection to the server, and waits until the kernel knows that it is dead.
    pub(super) async fn close(mut self) {
        drop(self.stop);
        self.task.join_next().await;
    }
}

async fn forward(mut kernel: UnixStream, mut server: Stream, stopped: oneshot::Receiver<()>) {
    let (up, down) = (FORWARD_BYTES, FORWARD_BYTES);
    tokio::select! {
        ended = io::copy_bidirectional_with_sizes(&mut kernel, &mut server, up, down) => {
            debug!(?ended, "forwarding ended");
        }
        _ = stopped => {}
    }
    drop(server);
    let discard = async {
        kernel.shutdown().await?;
        io::copy(&mut kernel, &mut io::sink()).await
    };
    let discarded = timeout(DISCARD_TIMEOUT, discard).await;
    debug!(?discarded, "connection closed");
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    // Method: the request exceeds all buffers, so its send still blocks when the connection ends.
    #[tokio::test]
    async fn a_send_of_the_kernel_completes_although_the_server_is_lost() {
        for is_killed in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut server = listener.accept().await.unwrap().0;
            let (mut kernel, ours) = UnixStream::pair().unwrap();
            let forwarder = Forwarder::start(ours, client.into());
            let lose_server = async {
                server.read_u8().await.unwrap();
                if is_killed {
                    drop(server);
                    return Some(forwarder);
                }
                forwarder.close().await;
                None
            };
            let send = async move {
                kernel.write_all(&vec![0; 64 << 20]).await.unwrap();
                assert_eq!(kernel.read(&mut [0]).await.unwrap(), 0, "the replies have ended");
            };
            tokio::join!(lose_server, send);
        }
    }
}
