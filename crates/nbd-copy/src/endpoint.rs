//! The source or target of a copy.

use std::fmt::Debug;
use std::sync::Arc;

use anyhow::{Result, bail};
use bytes::Bytes;
use tokio::task::spawn_blocking;

use super::backup_image::BackupImage;
use super::file::LocalFile;
use super::remote::Remote;

/// A source or target with a fixed size. It may be sparse.
#[derive(Debug, Clone)]
pub(super) enum Endpoint {
    File(Arc<LocalFile>),
    Remote(Arc<Remote>),
    /// Only a source.
    Local(Arc<dyn LocalSource>),
    /// Only a source.
    Backup(Arc<BackupImage>),
}

/// A range of bytes. If `zero` is set, the range is known to read as zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    pub len: u64,
    pub zero: bool,
}

/// A source that the caller implements, such as a volume in a data directory. Its reads may block.
pub trait LocalSource: Debug + Send + Sync {
    fn size(&self) -> u64;

    /// Returns the regions from `offset` on: at least one, covering at most `len` bytes.
    fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>>;

    /// Fills the whole `buffer` with the data at `offset`.
    fn read(&self, offset: u64, buffer: Vec<u8>) -> Result<Vec<u8>>;
}

impl Endpoint {
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::File(file) => file.size(),
            Self::Remote(remote) => remote.size(),
            Self::Local(source) => source.size(),
            Self::Backup(image) => image.size(),
        }
    }

    /// Returns the regions from `offset` on: at least one, covering at most `len` bytes.
    pub(super) async fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>> {
        match self {
            Self::File(file) => file.regions(offset, len).await,
            Self::Remote(remote) => remote.regions(offset, len).await,
            Self::Local(source) => {
                let source = Arc::clone(source);
                spawn_blocking(move || source.regions(offset, len)).await?
            }
            Self::Backup(image) => image.regions(offset, len).await,
        }
    }

    /// Fills the whole `buffer` with the data at `offset`.
    pub(super) async fn read(&self, offset: u64, buffer: Vec<u8>) -> Result<Vec<u8>> {
        match self {
            Self::File(file) => file.read(offset, buffer).await,
            Self::Remote(remote) => remote.read(offset, buffer).await,
            Self::Local(source) => {
                let source = Arc::clone(source);
                spawn_blocking(move || source.read(offset, buffer)).await?
            }
            Self::Backup(image) => image.read(offset, buffer).await,
        }
    }

    pub(super) async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        match self {
            Self::File(file) => file.write(offset, data).await,
            Self::Remote(remote) => remote.write(offset, data).await,
            Self::Local(_) => bail!("a data directory is read-only"),
            Self::Backup(_) => bail!("a backup is read-only"),
        }
    }

    /// Zeroes a range, without allocating space if possible.
    pub(super) async fn zero(&self, offset: u64, len: u64) -> Result<()> {
        match self {
            Self::File(file) => file.zero(offset, len).await,
            Self::Remote(remote) => remote.zero(offset, len).await,
            Self::Local(_) => bail!("a data directory is read-only"),
            Self::Backup(_) => bail!("a backup is read-only"),
        }
    }

    /// Makes all completed writes durable.
    pub(super) async fn sync(&self) -> Result<()> {
        match self {
            Self::File(file) => file.sync().await,
            Self::Remote(remote) => remote.sync().await,
            Self::Local(_) | Self::Backup(_) => Ok(()),
        }
    }
}
