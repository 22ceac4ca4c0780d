//! The TLS handshake that follows `NBD_OPT_STARTTLS`.

use nbd_proto::TlsOffer;
use nbd_tls::{Mode, Port, Reason, Stream};
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::Front;

/// What the policy offers a new client. A later policy does not affect this client.
pub(super) fn offer(front: &Front) -> TlsOffer {
    match front.tls.as_ref().map(|tls| tls.policy().clients) {
        None | Some(Mode::Off) => TlsOffer::Off,
        Some(Mode::Allow) => TlsOffer::Optional,
        Some(Mode::Require) => TlsOffer::Required,
    }
}

/// Secures a plain stream. Returns `None`, and logs why, unless the client has proved by `deadline`
/// that it may attach volumes.
pub(super) async fn accept(stream: Stream, front: &Front, deadline: Instant) -> Option<Stream> {
    let accepting = front.tls.as_ref()?.accept(stream.into_plain().ok()?, Port::Nbd);
    let accepted = tokio::select! {
        accepted = timeout_at(deadline, accepting) => accepted,
        () = front.shutdown.started() => return None,
    };
    match accepted {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err(error)) if error.reason == Reason::Closed => info!(%error, "handshake failed"),
        Ok(Err(error)) => warn!(reason = %error.reason.label(), %error, "TLS client refused"),
        Err(_) => info!(error = "the client did not complete TLS in time", "handshake failed"),
    }
    None
}
