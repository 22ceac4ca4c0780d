//! Recovery for a process that still has clients but has lost its successor.

use std::path::Path;

use super::channel::{Kind, Message};
use super::hand_off::Successor;
use super::successor::{introduce, unexpected_reply};
use super::{ClusterIdentity, TakeoverError};

/// Offers the remaining clients to the process that listens at `path`. Returns `None` if nothing
/// listens there.
pub(crate) async fn offer_clients(
    path: &Path,
    identity: &ClusterIdentity,
) -> Result<Option<Successor>, TakeoverError> {
    let Some((channel, answer)) = introduce(path, identity, Kind::Clients).await? else {
        return Ok(None);
    };
    match answer {
        Some(take @ Message { kind: Kind::Take, .. }) => Ok(Some(Successor::new(channel, &take))),
        answer => Err(unexpected_reply(answer)),
    }
}
