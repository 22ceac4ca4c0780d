//! Padding, which makes a link that drops large packets fail like a dead one.
//!
//! Heartbeats and status streams are small, so they pass a switch port or tunnel with too small an
//! MTU. Their peers would trust a link that carries no data. TCP delivers in order, so nothing
//! passes after a lost padding, and the usual timeouts end the connection.

use std::sync::LazyLock;

use bytes::Bytes;
use nbd_net::PADDING_BYTES;
use nbd_planted::{Fault, is_planted};

/// Returns [`PADDING_BYTES`] bytes that a tunnel cannot compress.
#[must_use]
pub fn padding() -> Bytes {
    static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
        let next = |state: &u32| Some(state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
        let states = std::iter::successors(Some(1), next);
        states.map(|state| state.to_be_bytes()[0]).take(PADDING_BYTES).collect()
    });
    if is_planted(Fault::LinksUnpadded) { Bytes::new() } else { NOISE.clone() }
}
