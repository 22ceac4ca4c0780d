//! The options that all copies with a cluster share.

use std::path::PathBuf;
use std::time::Duration;

use nbd_proto::ExportName;
use nbd_tls::Tls;

use super::rate::RateLimit;
use super::remote::{Location, RemoteConfig};
use super::servers::NbdServers;
use crate::volume_ref::{self, VolumeRef};

/// How to copy from and to one cluster.
#[derive(Debug, Clone)]
pub struct CopyOptions {
    pub nbd: NbdServers,
    /// If set, NBD connections use TLS.
    pub certificates: Option<Tls>,
    pub read_limit: Option<RateLimit>,
    /// Read all data back after the copy, and compare it.
    pub verify: bool,
    /// Start over instead of resuming an interrupted copy.
    pub restart: bool,
    /// How long to wait out an outage.
    pub retry_for: Duration,
    /// Where journals and local locks stay between runs, or why there is no such place.
    pub state_directory: Result<PathBuf, String>,
}

impl CopyOptions {
    /// How often a copy records its progress in the cluster. One that gives up sooner is
    /// interrupted more often.
    pub(super) fn progress_interval(&self) -> Duration {
        self.retry_for.clamp(Duration::from_secs(1), Duration::from_secs(60))
    }

    pub(super) fn remote_config(
        &self,
        volume: &ExportName,
        known: Option<VolumeRef>,
    ) -> RemoteConfig {
        RemoteConfig {
            address: Location::Cluster(self.nbd.clone()),
            tls: self.certificates.clone(),
            export: volume.clone(),
            name: volume_ref::volume_name(volume).to_owned(),
            retry_for: self.retry_for,
            known,
            read_limit: self.read_limit.clone(),
        }
    }
}
