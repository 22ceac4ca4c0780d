//! The volume that a command means: whether it exists, and whether it is still the same one.
//!
//! Attaching cannot tell: a cluster may create what nobody has created yet, and a new volume has
//! the name and often the size of the one before. The control API knows, and is asked first.

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nbd_api::{CreateVolume, Volume};
use nbd_model::DEFAULT_VOLUME_NAME;
use nbd_proto::ExportName;
use nbd_service::HostPort;

use crate::api::{Client, Connection, Lookup, Settings, Url};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};

/// Longest time for a server to list its exports.
const LIST_MAX: Duration = Duration::from_secs(10);

/// Between two questions about a shard that cannot answer yet.
const AGAIN: Duration = Duration::from_millis(500);

/// A volume that the control API knows.
#[derive(Debug, Clone)]
pub(crate) struct Known {
    client: Arc<Client>,
    name: String,
    id: String,
    size: u64,
}

/// What there is under a name.
#[derive(Debug)]
pub(crate) enum Found {
    Known(Known),
    Missing(Failure),
    /// No control API says so, for this reason, but the server does not list the name either. To
    /// attach may create the volume.
    Unlisted(String, Failure),
    /// Nobody can say, for this reason.
    Unknown(String),
}

/// Why a volume may not be used now.
#[derive(Debug)]
pub(crate) enum Doubt {
    /// It is gone, or another has its name.
    Gone(Failure),
    /// Whether it is the same cannot be said at the moment.
    Later(Failure),
}

/// The name of the volume that an export name stands for.
pub(crate) fn volume_name(export: &ExportName) -> &str {
    if export.is_empty() { DEFAULT_VOLUME_NAME } else { export.as_str() }
}

impl Known {
    /// Creates the volume. With the same `key`, a repeated creation gives the same volume.
    ///
    /// # Errors
    /// Mistakes in the settings, no control API, and its refusals: the name is taken, say.
    pub(crate) async fn create(
        connection: &Connection,
        volume: CreateVolume,
        key: Option<String>,
    ) -> Result<Self, Failure> {
        let client = Arc::new(Client::new(Settings::load(connection)?));
        let asked = Arc::clone(&client);
        let created = tokio::task::spawn_blocking(move || {
            asked.create(&Url::new("/volumes"), &volume, key.as_deref())?.read::<Volume>()
        });
        let volume = created.await.context("ask the control API")??;
        Ok(Self::new(client, volume))
    }

    fn new(client: Arc<Client>, volume: Volume) -> Self {
        let Volume { name, id, size, .. } = volume;
        Self { client, name, id, size }
    }

    /// The volume's size in bytes when it was found.
    pub(crate) const fn size(&self) -> u64 {
        self.size
    }

    /// The volume's number, which no other volume ever gets.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Fails unless the volume of this name is still this one.
    pub(crate) async fn confirm(&self) -> Result<(), Doubt> {
        let name = &self.name;
        match look_up(&self.client, name).await {
            Lookup::Found(volume) if volume.id == self.id => Ok(()),
            Lookup::Found(_) => {
                let what = format!("volume {name:?} was deleted, and another has its name now");
                Err(Doubt::Gone(Failure::new(CONFLICT, what)))
            }
            Lookup::Missing => {
                Err(Doubt::Gone(Failure::new(NOT_FOUND, format!("volume {name:?} was deleted"))))
            }
            Lookup::Later(failure) | Lookup::Unknown(failure) => Err(Doubt::Later(failure)),
        }
    }
}

/// Finds the volume that `export` stands for at the server `nbd`. Creates nothing. A shard without
/// a leader is given `patience` to get one.
///
/// # Errors
/// Mistakes in the settings, and a shard that stays without a leader.
pub(crate) async fn find(
    connection: &Connection,
    nbd: &HostPort,
    export: &ExportName,
    patience: Duration,
) -> Result<Found, Failure> {
    let settings = Settings::load(connection)?;
    let (server, is_named) = (settings.server.to_string(), settings.is_named);
    let name = volume_name(export);
    // The default address is this machine's, and knows nothing of clusters elsewhere.
    if !is_named && !is_here(nbd.host()) {
        let why = format!("no control API is named for {nbd}: see --server");
        return Ok(by_list(nbd, name, patience, why).await);
    }
    let client = Arc::new(Client::new(settings));
    let began = Instant::now();
    loop {
        return match look_up(&client, name).await {
            Lookup::Found(volume) => Ok(Found::Known(Known::new(client, volume))),
            Lookup::Missing if is_named => Ok(Found::Missing(missing(name))),
            // The cluster at the default address need not be the one that is attached to.
            Lookup::Missing => {
                let why = format!("the control API at {server} is that of another cluster");
                Ok(match by_list(nbd, name, patience, why).await {
                    Found::Unlisted(_, missing) => Found::Missing(missing),
                    other => other,
                })
            }
            Lookup::Later(_) if began.elapsed() < patience => {
                tokio::time::sleep(AGAIN).await;
                continue;
            }
            Lookup::Later(failure) => Err(failure),
            Lookup::Unknown(failure) => Ok(by_list(nbd, name, patience, failure.to_string()).await),
        };
    }
}

/// What the server's list says about a name of which no control API tells, for the reason `why`.
async fn by_list(nbd: &HostPort, name: &str, patience: Duration, why: String) -> Found {
    let Ok(export) = ExportName::from_bytes(name.as_bytes()) else { return Found::Unknown(why) };
    match nbd_client::lacks(&nbd.to_string(), &export, patience.min(LIST_MAX)).await {
        Ok(true) => Found::Unlisted(why, missing(name)),
        _ => Found::Unknown(why),
    }
}

fn missing(name: &str) -> Failure {
    Failure::new(NOT_FOUND, format!("there is no volume {name:?}"))
        .hint("`nbdctl volume list` shows those that there are")
}

async fn look_up(client: &Arc<Client>, name: &str) -> Lookup {
    let (client, name) = (Arc::clone(client), name.to_owned());
    let asked = tokio::task::spawn_blocking(move || client.look_up(&name)).await;
    asked.context("ask the control API").unwrap_or_else(|error| Lookup::Unknown(error.into()))
}

/// Whether a host is this machine: only addresses of its own can be bound to.
fn is_here(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    let is_loopback = host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    is_loopback || UdpSocket::bind((host, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_known_by_its_addresses() {
        for here in ["127.0.0.1", "127.0.0.2", "[::1]", "localhost"] {
            assert!(is_here(here), "{here}");
        }
        // An address for documentation, which no machine has.
        assert!(!is_here("192.0.2.1"));
    }
}
