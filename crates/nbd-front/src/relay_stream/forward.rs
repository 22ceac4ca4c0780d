//! Forwards a relay to the leader, for a front end that cannot reach the leader itself.
//!
//! ```text
//!  front end ══ relay ══▶ this node ══ relay ══▶ leader
//! ```
//!
//! This node only copies bytes. Epochs, checksums and heartbeats stay between the two ends. Each of
//! the two connections has its own TLS session.
//!
//! Bytes of an abandoned relay must never arrive late, because their client may have written newer
//! data since. So this node resets its connection to the leader, and sends nothing more, when:
//!
//! - the front end has closed or reset the relay,
//! - the front end's machine is silent for [`CALLER_SILENCE_MAX`],
//! - this process was paused, and may have missed either event.

use std::io;
use std::time::Duration;

use nbd_net::socket_end;
use nbd_net::{Connector, SILENCE_MAX, pauses};
use nbd_relay::{ALIVE_INTERVAL, FromCaller, Hello};
use nbd_rpc::Security;
use socket2::SockRef;

use super::{ReceiveStatus, RelayStream};
use crate::local::BoxFuture;
use crate::route::LeaderAddress;

/// How long the front end's machine may be silent.
const CALLER_SILENCE_MAX: Duration = Duration::from_secs(4);

// A late heartbeat can restart the timeout once. If the reset is lost too, the leader sends its
// next heartbeat and waits for its own timeout. Clients repeat a write after 30 s, so the sum must
// be less.
const _: () = assert!(
    2 * CALLER_SILENCE_MAX.as_secs() + ALIVE_INTERVAL.as_secs() + SILENCE_MAX.as_secs() < 30
);

impl RelayStream {
    /// Passes `hello` on to `leader`, and copies bytes in both directions until the
    /// leader ends the relay. No frame may be sent on this relay afterwards.
    ///
    /// # Errors
    /// A connection failed, or the front end has abandoned the relay.
    pub fn forward<'a>(
        &'a mut self,
        hello: Hello,
        security: &'a Security,
        leader: &'a LeaderAddress,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let pauses_before = pauses();
            SockRef::from(self.stream()).set_tcp_user_timeout(Some(CALLER_SILENCE_MAX))?;
            let mut leader =
                Self::connect(security, &Connector::default(), &leader.to_callee()).await?;
            // The leader must not forward the relay again.
            let hello = FromCaller::Hello(Hello { forward: false, ..hello });
            if let Some(body) = hello.put(leader.output.buffer()) {
                leader.output.push(body);
            }
            self.copy_both_ways(&mut leader, || pauses() != pauses_before).await
        })
    }

    /// Reads from one side only while the other side has taken all earlier bytes. This bounds the
    /// memory to one read for each direction.
    async fn copy_both_ways(
        &mut self,
        leader: &mut Self,
        has_paused: impl Fn() -> bool,
    ) -> io::Result<()> {
        loop {
            self.move_input_to(leader);
            leader.move_input_to(self);
            if leader.unsent() > 0 {
                // Received bytes stay readable after a reset, and the runtime may report it late.
                if has_paused() || !socket_end::ask_kernel(self.stream().tcp())?.is_empty() {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                leader.try_send()?;
            }
            self.try_send()?;
            let (reads_caller, reads_leader) = (leader.unsent() == 0, self.unsent() == 0);
            tokio::select! {
                ready = self.ready(reads_caller) => {
                    ready?;
                    if reads_caller && self.receive()? == ReceiveStatus::End {
                        return Err(io::ErrorKind::ConnectionAborted.into());
                    }
                }
                ready = leader.ready(true), if reads_leader => {
                    ready?;
                    if leader.receive()? == ReceiveStatus::End {
                        return self.finish();
                    }
                }
                error = leader.connection.retired(), if !reads_leader => return Err(error),
                // Do not watch for the leader's close here, because its last replies are unread.
                ready = leader.stream().tcp().writable(), if !reads_leader && !reads_caller => {
                    ready?;
                }
            }
        }
    }

    fn move_input_to(&mut self, other: &mut Self) {
        if !self.input.is_empty() {
            other.output.push(self.input.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::task::JoinHandle;

    use super::super::tests::pair;
    use super::*;

    /// Starts copying. Returns the leader's socket and the task.
    async fn start(
        mut caller: RelayStream,
        has_paused: bool,
    ) -> (TcpStream, JoinHandle<io::Result<()>>) {
        let (leader, mut upstream) = pair().await;
        let copy = async move { caller.copy_both_ways(&mut upstream, || has_paused).await };
        (leader, tokio::spawn(copy))
    }

    fn reset(stream: TcpStream) {
        SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    }

    #[tokio::test]
    async fn bytes_pass_in_both_directions_up_to_the_last_one() {
        let (mut front_end, caller) = pair().await;
        let (mut leader, copy) = start(caller, false).await;
        let bytes: Vec<u8> = (0..=250).cycle().take(8 << 20).collect();
        let mut found = vec![0; bytes.len()];
        let (sent, received) =
            tokio::join!(front_end.write_all(&bytes), leader.read_exact(&mut found));
        assert!(sent.is_ok() && received.is_ok() && found == bytes);
        found.clear();
        let reply = async {
            leader.write_all(&bytes).await?;
            leader.shutdown().await
        };
        let (sent, received) = tokio::join!(reply, front_end.read_to_end(&mut found));
        assert!(sent.is_ok() && received.is_ok() && found == bytes);
        copy.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn received_bytes_are_dropped_after_a_reset_or_a_pause() {
        for has_paused in [false, true] {
            let (mut front_end, mut caller) = pair().await;
            front_end.write_all(&[1; 1000]).await.unwrap();
            caller.ready(true).await.unwrap();
            assert_eq!(caller.receive().unwrap(), ReceiveStatus::Some);
            if !has_paused {
                reset(front_end);
                caller.ready(false).await.unwrap_err();
            }
            let (mut leader, copy) = start(caller, has_paused).await;
            let error = leader.read(&mut [0; 1000]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
            copy.await.unwrap().unwrap_err();
        }
    }

    #[tokio::test]
    async fn a_reset_reaches_a_leader_that_does_not_read() {
        let (mut front_end, caller) = pair().await;
        let (mut leader, copy) = start(caller, false).await;
        let (bytes, blocked) = (vec![1; 1 << 20], Duration::from_millis(100));
        while tokio::time::timeout(blocked, front_end.write_all(&bytes)).await.is_ok() {}
        reset(front_end);
        copy.await.unwrap().unwrap_err();
        let error = leader.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
