//! Detects that the peer's machine has stopped responding.
//!
//! A client may repeat a write over another connection and then write newer data. A delayed copy on
//! the first connection would overwrite that data. The Linux kernel repeats requests after 30 s, so
//! a silent connection must end sooner.
//!
//! The machine of a paused program still responds. Its connections must stay open indefinitely,
//! even with a full receive buffer. `TCP_USER_TIMEOUT` is unsuitable, because it ends these
//! connections too.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::socket_diag::{PeerState, peer_state};

/// Silence after which the peer counts as dead. 10 s below the client's retry timeout, and long
/// enough for four keepalive probes.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Idle time before the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// Interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Unanswered probes after which the kernel ends an idle connection itself: 22 s of silence.
const KEEPALIVE_RETRIES: u32 = 4;

/// Minimum interval between two checks of a connection.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Unanswered probes or retransmissions needed to declare a peer dead. Time alone is not enough:
/// this machine may have been paused, and retransmissions back off while the peer refuses data.
const UNANSWERED_MIN: u8 = 2;

/// Unanswered zero-window probes needed to declare a peer dead. These probes back off
/// exponentially.
const FULL_UNANSWERED_MIN: u8 = 3;

/// `TCP_USER_TIMEOUT` for systems without socket diagnostics. Detection can take twice this long,
/// because sending a reply on an idle connection restarts the timeout.
const FALLBACK_USER_TIMEOUT: Duration = Duration::from_secs(12);

/// Enables `TCP_NODELAY` and TCP keepalive.
///
/// # Errors
/// When the system refuses an option.
pub fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    set_keepalive(stream)
}

/// Enables TCP keepalive.
fn set_keepalive(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&keepalive)?;
    // A user timeout would override the retry count. Another process may have set one before it
    // handed off the socket.
    socket.set_tcp_user_timeout(None)
}

/// Watches the machine at the other end of one connection.
#[derive(Debug)]
pub struct PeerWatch {
    /// Timer for the next check. `None` if only the kernel's timeouts apply.
    next: Option<Pin<Box<Sleep>>>,
}

impl PeerWatch {
    /// Begins to watch the machine at the other end of `stream`.
    #[must_use]
    pub fn new(stream: &TcpStream) -> Self {
        let known = set_keepalive(stream).and_then(|()| peer_state(stream));
        if known.is_err() {
            // With a user timeout, the kernel ignores the retry count and ends an idle connection
            // even if only one probe was lost. Probe more often, so that several probes fit into
            // the timeout.
            let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
            let socket = SockRef::from(stream);
            // A socket that rejects options is broken, and its next I/O reports the error.
            let _ = socket.set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_INTERVAL));
            let _ = socket.set_tcp_user_timeout(Some(FALLBACK_USER_TIMEOUT));
        }
        Self { next: known.ok().map(|state| Box::pin(sleep(next_check_in(&state)))) }
    }

    /// Waits until the peer has been silent for [`SILENCE_MAX`]. `stream` must be the one passed to
    /// [`Self::new`]. Cancel safe.
    pub async fn until_gone(&mut self, stream: &TcpStream) {
        while let Some(next) = &mut self.next {
            next.as_mut().await;
            match peer_state(stream) {
                Ok(state) if is_gone(&state) => return,
                Ok(state) => next.as_mut().reset(Instant::now() + next_check_in(&state)),
                // Keep watching: the process may be briefly out of descriptors or memory. If the
                // connection has ended instead, its socket reports that.
                Err(_) => next.as_mut().reset(Instant::now() + CHECK_INTERVAL_MIN),
            }
        }
        pending().await
    }
}

/// Whether the peer's machine has sent a packet in the last 10 s, or is about to be probed.
/// `stream` must have a [`PeerWatch`]. Without socket diagnostics, every open connection counts as
/// answering.
#[must_use]
pub fn peer_answers(stream: &TcpStream) -> bool {
    peer_state(stream).ok().is_none_or(|state| answers(&state))
}

const fn answers(state: &PeerState) -> bool {
    // Zero-window probes are up to two minutes apart, so the last answer proves nothing.
    let is_probe_due = state.unanswered == 0 && !state.is_full;
    is_probe_due || state.silent_for.as_secs() < KEEPALIVE_IDLE.as_secs()
}

fn is_gone(state: &PeerState) -> bool {
    let unanswered_min = if state.is_full { FULL_UNANSWERED_MIN } else { UNANSWERED_MIN };
    state.silent_for >= SILENCE_MAX && state.unanswered >= unanswered_min
}

/// The delay until the peer could first count as dead.
fn next_check_in(state: &PeerState) -> Duration {
    SILENCE_MAX.saturating_sub(state.silent_for).max(CHECK_INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use socket2::SockFilter;
    use tokio::time::timeout;

    use super::*;
    use crate::splice::tests::{fill, pair};

    /// Drops all packets that come to this socket, as if its machine was cut off.
    fn cut_off(stream: &TcpStream) {
        // BPF_RET | BPF_K: keep 0 bytes.
        SockRef::from(stream).attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
    }

    /// How long it takes until the peer counts as dead. `None` if `time` passes first.
    async fn gone(stream: &TcpStream, time: Duration) -> Option<Duration> {
        let (began, mut watch) = (Instant::now(), PeerWatch::new(stream));
        timeout(time, watch.until_gone(stream)).await.ok().map(|()| began.elapsed())
    }

    #[test]
    fn a_zero_window_peer_is_gone_after_several_probes() {
        let state = |seconds, is_full, unanswered| PeerState {
            silent_for: Duration::from_secs(seconds),
            is_full,
            unanswered,
        };
        assert!(!is_gone(&state(19, false, 9)));
        assert!(is_gone(&state(20, false, 2)));
        assert!(!is_gone(&state(100, false, 1)), "this machine was paused and has just probed");
        assert!(!is_gone(&state(100, true, 1)), "zero-window probes are rare");
        assert!(is_gone(&state(100, true, 3)));
        assert!(answers(&state(9, false, 3)) && answers(&state(9, true, 0)));
        assert!(answers(&state(10, false, 0)), "the first keepalive probe is due");
        assert!(!answers(&state(10, true, 0)), "the next probe may be two minutes away");
        assert!(!answers(&state(10, false, 1)), "the first keepalive probe has no answer");
        assert_eq!(next_check_in(&state(7, false, 0)), Duration::from_secs(13));
        assert_eq!(next_check_in(&state(100, true, 1)), CHECK_INTERVAL_MIN);
    }

    mod long {
        use super::*;

        // A silent connection must end within 30 s, before the client repeats its writes over
        // another connection.
        #[tokio::test]
        async fn only_machines_that_do_not_answer_are_gone() {
            let time = SILENCE_MAX + Duration::from_secs(8);
            let ((idle, near_idle), (cut, near_cut)) = (pair().await, pair().await);
            let ((late, near_late), (paused, near_paused)) = (pair().await, pair().await);
            cut_off(&cut);
            cut_off(&late);
            // This peer responds, but its program does not read.
            fill(&near_paused).await;
            let reply = async {
                // Sending a reply must not restart the timeout.
                sleep(SILENCE_MAX - Duration::from_secs(5)).await;
                near_late.try_write(b"a reply").unwrap();
            };
            let (idle_gone, cut_gone, late_gone, paused_gone, ()) = tokio::join!(
                gone(&near_idle, time),
                gone(&near_cut, time),
                gone(&near_late, time),
                gone(&near_paused, time),
                reply,
            );
            assert_eq!((idle_gone, paused_gone), (None, None), "their machines answer");
            for gone_after in [cut_gone, late_gone] {
                let gone_after = gone_after.expect("a machine that is cut off is gone");
                assert!(gone_after < SILENCE_MAX + Duration::from_secs(3), "{gone_after:?}");
            }
            drop((idle, cut, late, paused));
        }
    }
}
