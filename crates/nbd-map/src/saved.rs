//! The last map of a load balancer or control API, whose first contacts may be gone for years.
//!
//! ```text
//! | CRC32C of the rest, u32 LE | CRC32C of `--join` | length u8 | cluster name | encoded map |
//! ```

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nbd_model::checksum::crc32c;
use nbd_model::cluster_map::MAP_BYTES_MAX;
use nbd_model::{ClusterId, ClusterMap, ClusterName};
use nbd_rpc::OwnRole;
use nbd_service::tls::Tls;
use nbd_service::workers::run_blocking;
use nbd_service::{ClusterConfig, HostPort, LiveCluster};
use nbd_sys::whole_file::{self, Options, Rights};
use tracing::{info, warn};

use crate::{Found, Join, JoinError};

const FILE_BYTES_MAX: u64 = MAP_BYTES_MAX as u64 + 9 + u8::MAX as u64;

const RETRY_WAIT: Duration = Duration::from_secs(60);

/// A file with the name and the map of a cluster.
#[derive(Debug, Clone)]
pub struct SavedMap(PathBuf);

impl SavedMap {
    #[must_use]
    pub const fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// The file in the directory of `--state-dir`.
    #[must_use]
    pub fn in_directory(directory: &Path) -> Self {
        Self(directory.join("last-map"))
    }

    /// Deletes the file, if there is one. **Blocks.**
    pub fn forget(self) {
        let _ = fs::remove_file(self.0);
    }

    /// The saved cluster, unless the operator now demands another `name` or `id`. **Blocks.**
    #[must_use]
    pub fn load(&self, name: Option<&ClusterName>, id: Option<ClusterId>) -> Option<Found> {
        let found = self.read().inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(path = %self.0.display(), %error, "cannot read the saved map: ignoring it");
            }
        });
        found.ok().map(|(found, _)| found).filter(|Found { config, map }| {
            name.is_none_or(|name| name == config.name()) && (id.is_none() || id == map.cluster)
        })
    }

    /// Puts the saved map into effect, if it belongs to the configured cluster. **Blocks.**
    pub fn restore(&self, live: &LiveCluster) {
        let file = live.file();
        let id = file.pinned_id().or_else(|| live.map()?.cluster);
        let found = self.load(Some(file.name()), id);
        if let Some(Found { map, .. }) = found.filter(|it| it.map.placement.follows_map())
            && live.offer(map.into())
        {
            info!(path = %self.0.display(), "starting with the saved cluster map and its ID");
        }
    }

    /// Saves each new map, and never returns.
    pub async fn keep(self, live: LiveCluster) {
        let mut saved = 0;
        loop {
            let map = live.map_after(saved).await;
            let (version, file, name) = (map.version, self.clone(), live.file().name().clone());
            let seeds = digest(&live.seeds());
            match run_blocking(move || file.write(&name, &map, seeds)).await {
                Ok(()) => saved = version,
                Err(error) => {
                    let path = self.0.display();
                    warn!(%path, %error, "cannot save the map: make its directory writable");
                    tokio::time::sleep(RETRY_WAIT).await;
                }
            }
        }
    }

    fn read(&self) -> io::Result<(Found, Digest)> {
        let mut bytes = Vec::new();
        File::open(&self.0)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        decode(&bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn write(&self, name: &ClusterName, map: &ClusterMap, seeds: Digest) -> io::Result<()> {
        let bytes = encode(name, map, seeds).ok_or(io::ErrorKind::InvalidInput)?;
        self.0.parent().map_or(Ok(()), fs::create_dir_all)?;
        whole_file::write(&self.0, &bytes, Options::replacing(Rights::Mode(0o666)))
    }
}

impl Join {
    /// Like [`Self::find_or`], with the map in `state_dir`. Changed addresses say where the
    /// operator wants the process to go, so they must answer, and may lead to another cluster.
    ///
    /// # Errors
    /// As for [`Self::find_or`].
    pub async fn find_or_saved(
        &self,
        state_dir: Option<&Path>,
        tls: Option<Tls>,
        role: OwnRole,
    ) -> Result<Found, JoinError> {
        let is_unchanged =
            |file: &SavedMap| file.read().is_ok_and(|it| it.1 == digest(&self.addresses));
        let file = state_dir.map(SavedMap::in_directory).filter(is_unchanged);
        self.find_or(file.and_then(|it| it.load(self.name.as_ref(), self.id)), tls, role).await
    }
}

/// Stands for the addresses of `--join`.
type Digest = [u8; 4];

fn digest(seeds: &[HostPort]) -> Digest {
    crc32c(Vec::from_iter(seeds.iter().map(ToString::to_string)).join(",").as_bytes()).to_le_bytes()
}

fn encode(name: &ClusterName, map: &ClusterMap, seeds: Digest) -> Option<Vec<u8>> {
    let name = name.as_str().as_bytes();
    let body = [&seeds[..], &[name.len().try_into().ok()?], name, &map.encode()?].concat();
    Some([&crc32c(&body).to_le_bytes()[..], &body].concat())
}

fn decode(bytes: &[u8]) -> Option<(Found, Digest)> {
    let (sum, body) = bytes.split_first_chunk()?;
    let (seeds, rest) = body.split_first_chunk()?;
    let (len, rest) = rest.split_first().filter(|_| crc32c(body) == u32::from_le_bytes(*sum))?;
    let (name, map) = rest.split_at_checked((*len).into())?;
    let (name, map) = (str::from_utf8(name).ok()?.parse().ok()?, ClusterMap::decode(map)?);
    Some((Found { config: ClusterConfig::from_map(name, &map)?, map }, *seeds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_or_short_file_is_no_map() {
        let map = crate::sample::map(1, 5);
        let bytes = encode(&"prod".parse().unwrap(), &map, digest(&[])).unwrap();
        assert_eq!(decode(&bytes).unwrap().0.map, map);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(decode(&damaged).is_none() && decode(&bytes[..at]).is_none(), "byte {at}");
        }
    }
}
