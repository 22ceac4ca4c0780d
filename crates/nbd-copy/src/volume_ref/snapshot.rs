//! Finds a snapshot at the NBD server, and checks that it has not been replaced.
//!
//! No control API is needed. An attach never creates a snapshot, and the description of a
//! snapshot's export contains its id.

use std::time::{Duration, Instant};

use nbd_client::ConnectError;
use nbd_model::SnapshotName;
use nbd_proto::ExportName;
use nbd_proto::constants::{TransmissionFlags, option_reply};
use nbd_tls::Tls;

use super::{Authority, ConfirmError, LIST_TIMEOUT, NBD_HINT, RETRY_DELAY, TLS_HINT, VolumeRef};
use crate::FailureKind::{Conflict, NotAllowed, NotFound, Other, Unavailable};
use crate::{Failure, NbdServers, human};

/// An export name that may belong to a snapshot, and the servers to ask.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotQuery {
    servers: NbdServers,
    tls: Option<Tls>,
    export: ExportName,
}

impl SnapshotQuery {
    /// Returns `None` if no snapshot can have the name `export`.
    pub(crate) fn new(nbd: &NbdServers, tls: Option<&Tls>, export: &ExportName) -> Option<Self> {
        SnapshotName::parse(export.as_str())?;
        Some(Self { servers: nbd.clone(), tls: tls.cloned(), export: export.clone() })
    }

    /// The snapshot, if it exists. Waits up to `leader_timeout` for its shard to elect a leader.
    ///
    /// # Errors
    /// The server is unreachable or refuses the client, or the shard stays without a leader.
    pub(crate) async fn find(
        &self,
        leader_timeout: Duration,
    ) -> Result<Option<VolumeRef>, Failure> {
        let started_at = Instant::now();
        loop {
            match self.ask().await {
                // The server has never been reached, so its address may be wrong.
                Err(error @ ConnectError::Io(_)) => {
                    return Err(self.failure(&error).hint(NBD_HINT));
                }
                Err(error) if error.is_transient() && started_at.elapsed() < leader_timeout => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                answer => return answer.map_err(|error| self.failure(&error)),
            }
        }
    }

    /// Fails unless the name still refers to the snapshot with this id.
    pub(super) async fn confirm(&self, id: &str) -> Result<(), ConfirmError> {
        let gone = |kind, what: &str| {
            let message = format!("snapshot {:?} {what}", self.export.as_str());
            Err(ConfirmError::Gone(Failure::new(kind, message)))
        };
        match self.ask().await {
            Ok(Some(found)) if found.id == id => Ok(()),
            Ok(Some(_)) => gone(Conflict, "was deleted, and another snapshot has its name"),
            Ok(None) => gone(NotFound, "was deleted"),
            Err(error) => Err(ConfirmError::Unavailable(self.failure(&error))),
        }
    }

    async fn ask(&self) -> Result<Option<VolumeRef>, ConnectError> {
        let Self { servers, tls, export } = self;
        let address = &servers.pick().await.to_string();
        let found = match nbd_client::describe(address, tls.as_ref(), export, LIST_TIMEOUT).await {
            Err(error) if error.is_unknown_export() => return Ok(None),
            found => found.inspect_err(|_| servers.pass_over(address))?,
        };
        // A volume with the whole name is writable, as is one that the server offers to create.
        let is_snapshot = found.flags.contains(TransmissionFlags::READ_ONLY);
        let named = found.name.zip(found.description).filter(|_| is_snapshot);
        Ok(named.map(|(name, id)| VolumeRef {
            authority: Authority::NbdServer(Box::new(self.clone())),
            branch: None,
            name: name.to_string(),
            id,
            size: found.size,
            fill: None,
            is_encrypted: false,
        }))
    }

    fn failure(&self, error: &ConnectError) -> Failure {
        let Self { servers, export, .. } = self;
        let export = human::name(export.as_str());
        let with_kind =
            |kind| Failure::new(kind, format!("look up {export} at {servers}: {error}"));
        match error {
            _ if error.is_transient() => with_kind(Unavailable),
            ConnectError::Tls(_) => with_kind(NotAllowed),
            ConnectError::Refused { error: option_reply::ERR_TLS_REQD, .. } => {
                with_kind(NotAllowed).hint(TLS_HINT)
            }
            _ => with_kind(Other),
        }
    }
}
