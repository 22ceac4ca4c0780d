//! Checks that a volume exists, and that it has not been replaced.
//!
//! NBD cannot check either. Attaching may create a missing volume, and a replacement has the same
//! name and often the same size. So commands ask the control API first. `snapshot` does the same
//! for snapshots.

mod snapshot;

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use nbd_api::{CreateVolume, Fill, Volume};
use nbd_api_client::{Error, RETRY_DELAY, repeat_in_outage, requests};
use nbd_model::SnapshotName;
use nbd_proto::ExportName;
use nbd_tls::Tls;

pub(crate) use self::snapshot::SnapshotQuery;
use crate::FailureKind::{Conflict, NotAllowed, NotFound};
use crate::{ControlApi, Failure, NbdServers};

/// The hint for an NBD server that cannot be used.
pub const NBD_HINT: &str = "set the NBD address of the cluster with --nbd or NBDCTL_NBD";

/// The hint for a client without certificates.
pub const TLS_HINT: &str = "\
    run `nbdctl invite client NAME` in the cluster, and its `nbdctl join` line here; without \
    invitations, `nbdctl ca issue client NAME` creates a directory for --tls DIR";

/// Timeout for listing the exports of an NBD server.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// A reference to a volume or snapshot by name and id.
#[derive(Debug, Clone)]
pub struct VolumeRef {
    authority: Authority,
    name: String,
    id: String,
    /// Changes with each rollback.
    branch: Option<String>,
    size: u64,
    /// The fill that the volume had when it was found.
    fill: Option<Fill>,
    is_encrypted: bool,
}

/// Who knows the id that belongs to a name.
#[derive(Debug, Clone)]
enum Authority {
    /// For a volume.
    ControlApi(Arc<dyn ControlApi>),
    /// For a snapshot.
    NbdServer(Box<SnapshotQuery>),
}

/// Whether a volume with a given name exists.
#[derive(Debug)]
pub enum Existence {
    Exists(VolumeRef),
    Missing(Failure),
    /// The control API cannot be used for the given reason, and the NBD server does not list the
    /// name. Attaching may create the volume.
    Unlisted(String, Failure),
    /// The check is impossible for the given reason.
    Unknown(String),
}

/// Why the identity of a volume could not be confirmed.
#[derive(Debug)]
pub(crate) enum ConfirmError {
    /// The volume was deleted, replaced or rolled back.
    Gone(Failure),
    /// The lookup failed. A retry may succeed.
    Unavailable(Failure),
}

/// The name of the volume that an export name stands for.
pub fn volume_name(export: &ExportName) -> &str {
    nbd_model::volume_name(export.as_str())
}

impl VolumeRef {
    /// Creates the volume. Repeating the call with the same `key` returns the same volume.
    /// Creates nothing unless the server `nbd` answers, because the caller could not attach.
    ///
    /// # Errors
    /// A server is unreachable, or the control API refuses, for example because the name is in use.
    pub async fn create(
        api: Arc<dyn ControlApi>,
        nbd: &NbdServers,
        retry_for: Duration,
        volume: CreateVolume,
        key: Option<String>,
    ) -> Result<Self, Failure> {
        nbd.require(retry_for).await?;
        let volume = api.ask(&requests::create_volume(&volume, key.as_deref())).await?;
        Ok(Self::new(api, volume))
    }

    /// A reference to a volume that `api` has reported.
    pub(crate) fn new(api: Arc<dyn ControlApi>, volume: Volume) -> Self {
        let is_encrypted = volume.labels.contains_key(nbd_api::ENCRYPTION_LABEL);
        let Volume { name, id, branch, size, fill, .. } = volume;
        Self { authority: Authority::ControlApi(api), name, id, branch, size, fill, is_encrypted }
    }

    pub(crate) const fn fill(&self) -> Option<&Fill> {
        self.fill.as_ref()
    }

    /// Whether a label says that the volume must be encrypted. Never true for a snapshot.
    pub const fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    pub const fn is_snapshot(&self) -> bool {
        matches!(self.authority, Authority::NbdServer(_))
    }

    /// The name that the NBD server reports.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The volume's size in bytes when it was found.
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// An id that changes when the volume is replaced or rolled back. Ids are never reused.
    pub fn id(&self) -> &str {
        self.branch.as_ref().unwrap_or(&self.id)
    }

    /// The sessions of a volume. `None` for a snapshot, which the NBD server itself identifies.
    pub(crate) async fn session_ids(&self) -> Result<Option<BTreeSet<String>>, ConfirmError> {
        let Authority::ControlApi(api) = &self.authority else { return Ok(None) };
        let page = api.collect(&requests::sessions(Some(&self.name), None)).await;
        let sessions = page.map_err(ConfirmError::Unavailable)?.items;
        Ok(Some(sessions.into_iter().map(|session| session.id).collect()))
    }

    /// Fails unless the name still refers to this volume, and nobody has rolled it back.
    pub(crate) async fn confirm(&self) -> Result<(), ConfirmError> {
        let name = &self.name;
        let api = match &self.authority {
            Authority::ControlApi(api) => api,
            Authority::NbdServer(query) => return query.confirm(&self.id).await,
        };
        let gone = |kind, what: &str| {
            Err(ConfirmError::Gone(Failure::new(kind, format!("volume {name:?} was {what}"))))
        };
        match look_up(api, name, Duration::ZERO).await {
            Ok(Some(now)) if now.id != self.id => gone(Conflict, "deleted and recreated"),
            Ok(Some(now)) if now.branch != self.branch => gone(Conflict, "rolled back"),
            Ok(Some(_)) => Ok(()),
            Ok(None) => gone(NotFound, "deleted"),
            Err(error) => Err(ConfirmError::Unavailable(api.failure(&error, Some(name)))),
        }
    }
}

/// Looks up the volume or snapshot for `export` at the server `nbd`, without creating it. Waits up
/// to `leader_timeout` for the shard to elect a leader.
///
/// # Errors
/// The shard stays without a leader.
pub async fn find(
    api: &Arc<dyn ControlApi>,
    nbd: &NbdServers,
    tls: Option<&Tls>,
    export: &ExportName,
    leader_timeout: Duration,
) -> Result<Existence, Failure> {
    let query = SnapshotQuery::new(nbd, tls, export);
    // The control API would wait for the shard of the whole name, which a snapshot does not need.
    if let Some(query) = &query
        && let Ok(Some(snapshot)) = query.find(Duration::ZERO).await
    {
        return Ok(Existence::Exists(snapshot));
    }
    let volume = find_volume(Arc::clone(api), nbd, tls, export, leader_timeout).await?;
    let Some(query) = query.filter(|_| !matches!(volume, Existence::Exists(_))) else {
        return Ok(volume);
    };
    match query.find(leader_timeout).await {
        Ok(snapshot) => Ok(snapshot.map_or(volume, Existence::Exists)),
        Err(_) if matches!(volume, Existence::Unknown(_)) => Ok(volume),
        Err(failure) => Err(failure),
    }
}

async fn find_volume(
    api: Arc<dyn ControlApi>,
    nbd: &NbdServers,
    tls: Option<&Tls>,
    export: &ExportName,
    leader_timeout: Duration,
) -> Result<Existence, Failure> {
    let name = volume_name(export);
    // The default control API is local, so it does not manage a remote cluster.
    if api.is_default() && !is_local(nbd.first().host()) {
        let why = format!("no control API is configured for {nbd}; use --server");
        return Ok(check_export_list(nbd, tls, name, leader_timeout, why).await);
    }
    let is_foreign =
        tls.and_then(Tls::certificate).is_some_and(|it| !it.identity.principal().manages(name));
    let (why, is_missing_if_unlisted) = match look_up(&api, name, leader_timeout).await {
        Ok(Some(volume)) => return Ok(Existence::Exists(VolumeRef::new(api, volume))),
        // Only the NBD server lists the volumes that other projects share.
        Ok(None) if is_foreign => {
            ("the control API shows no volume of another project".to_owned(), true)
        }
        // The default control API may belong to a different cluster than the NBD server.
        Ok(None) if api.is_default() => {
            (format!("the control API at {} belongs to another cluster", api.server()), true)
        }
        Ok(None) => return Ok(Existence::Missing(missing(name))),
        Err(error) if is_shard_down(&error) => return Err(api.failure(&error, Some(name))),
        Err(error) => {
            let failure = api.failure(&error, Some(name));
            // A control API that refuses the token exists, so `--create` can create volumes.
            (failure.to_string(), failure.kind() == NotAllowed)
        }
    };
    Ok(match check_export_list(nbd, tls, name, leader_timeout, why).await {
        Existence::Unlisted(_, missing) if is_missing_if_unlisted => Existence::Missing(missing),
        other => other,
    })
}

/// Falls back to the NBD server's list of exports. `why` explains why the control API cannot be
/// used.
async fn check_export_list(
    nbd: &NbdServers,
    tls: Option<&Tls>,
    name: &str,
    leader_timeout: Duration,
    why: String,
) -> Existence {
    let Ok(export) = ExportName::from_bytes(name.as_bytes()) else {
        return Existence::Unknown(why);
    };
    let timeout = leader_timeout.min(LIST_TIMEOUT);
    match nbd_client::lacks_export(&nbd.pick().await.to_string(), tls, &export, timeout).await {
        Ok(true) => Existence::Unlisted(why, missing(name)),
        _ => Existence::Unknown(why),
    }
}

/// Recommends `--create` for the missing `export`, unless the user may have meant a snapshot.
pub fn suggest_create(missing: Failure, export: &ExportName) -> Failure {
    match SnapshotName::parse(export.as_str()) {
        Some(_) => missing,
        None => missing.hint("use --create to create the volume"),
    }
}

fn missing(name: &str) -> Failure {
    let hint = if name.starts_with("nbd://") || name.starts_with("nbds://") {
        "give only the name of the volume, and set the server with --nbd"
    } else if SnapshotName::parse(name).is_some() {
        return Failure::new(NotFound, format!("there is no volume or snapshot {name:?}"))
            .hint("`nbdctl snapshot list` shows all snapshots");
    } else {
        "`nbdctl volume list` shows all volumes"
    };
    Failure::new(NotFound, format!("there is no volume {name:?}")).hint(hint)
}

/// Waits up to `leader_timeout` for the volume's shard, but not for the control API.
async fn look_up(
    api: &Arc<dyn ControlApi>,
    name: &str,
    leader_timeout: Duration,
) -> Result<Option<Volume>, Error> {
    let request = requests::volume(name);
    match repeat_in_outage(leader_timeout, || api.value(&request), is_shard_down).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

fn is_shard_down(error: &Error) -> bool {
    matches!(error, Error::Response(_)) && error.is_unavailable()
}

/// Whether `host` is this machine. Binding succeeds only for local addresses.
fn is_local(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    let is_loopback = host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    is_loopback || UdpSocket::bind((host, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_detected() {
        for here in ["127.0.0.1", "127.0.0.2", "[::1]", "localhost"] {
            assert!(is_local(here), "{here}");
        }
        // This address is reserved for documentation.
        assert!(!is_local("192.0.2.1"));
    }
}
