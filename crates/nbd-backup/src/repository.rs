//! Creates and opens a repository. Each operation on it has a module of its own.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::key::TAG_BYTES;
use crate::limits::SMALL_REQUESTS_MAX;
use crate::limits::format::{HEADER_BYTES_MAX, VERSION};
use crate::piece::{Compressed, Role};
use crate::reader::Cache;
use crate::store::{Object, Store, StoreErrorKind};
use crate::{Backup, Damage, Downloads, Error, Id, Key, Result, VolumeId};

pub(crate) const HEADER_PATH: &str = "repository.json";

/// Policies that forbid deletions still allow them for locks.
const PROBE_PATH: &str = "probe/locks/empty";

/// An open repository. Its clones and all their readers share one bounded cache.
#[derive(Debug, Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) key: Key,
    id: Id,
    pub(crate) holder: Option<Id>,
    pub(crate) cache: Arc<Cache>,
}

/// The objects of one volume. Volumes share nothing.
#[derive(Debug, Clone)]
pub(crate) struct VolumeStore {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) key: Key,
    id: VolumeId,
}

/// Bytes of an object, or the reason of its [`Damage`].
pub(crate) type Download = Result<Bytes, &'static str>;

/// What each directory has answered.
pub(crate) type Survey<T> = Vec<(VolumeId, Result<T>)>;

/// No key depends on the header, so its loss costs no backup.
#[derive(Serialize, Deserialize)]
struct Header {
    version: u64,
    id: Id,
    key_check: Id,
}

impl Repository {
    /// Creates a repository.
    ///
    /// # Errors
    /// The store fails, or already has a repository.
    pub async fn init(store: Arc<dyn Store>, key: &Key) -> Result<Self> {
        if Self::exists(&*store).await? {
            return Err(Error::AlreadyExists);
        }
        let id = Id::random();
        let header = Header { version: VERSION, id, key_check: key_check(key, id) };
        let text = serde_json::to_string_pretty(&header).expect("a header is plain data") + "\n";
        store.put(HEADER_PATH, text.into()).await?;
        Self::open(store, key).await
    }

    /// Opens a repository, and writes nothing.
    ///
    /// # Errors
    /// The store fails or has no repository, the key is wrong, or the format is too new.
    pub async fn open(store: Arc<dyn Store>, key: &Key) -> Result<Self> {
        let text = read_header(&*store).await?.ok_or(Error::NoRepository)?;
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
        let header: Header = parse_versioned(HEADER_PATH, text)?;
        if header.key_check != key_check(key, header.id) {
            return Err(Error::WrongKey);
        }
        let cache = Arc::new(Cache::new());
        Ok(Self { store, key: key.clone(), id: header.id, holder: None, cache })
    }

    /// Whether the store has a repository.
    ///
    /// # Errors
    /// The store fails.
    pub async fn exists(store: &dyn Store) -> Result<bool> {
        Ok(read_header(store).await?.is_some())
    }

    /// Whether the store has the directory of a volume, even if it has lost its header.
    ///
    /// # Errors
    /// The store fails.
    pub async fn has_volumes(store: &dyn Store) -> Result<bool> {
        Ok(store.list_directories("").await?.iter().any(|name| name.parse::<Id>().is_ok()))
    }

    /// Writes and deletes an empty object, as each backup does for its lock.
    ///
    /// # Errors
    /// The store fails or refuses.
    pub async fn try_writing(&self) -> Result<()> {
        self.store.put(PROBE_PATH, Bytes::new()).await?;
        Ok(self.store.delete(PROBE_PATH).await?)
    }

    /// Lets runs take over the locks of earlier runs with the same `holder`, which the caller knows
    /// to be dead. A run that does live fails with [`Error::LockLost`].
    #[must_use]
    pub fn with_holder(self, holder: &str) -> Self {
        Self { holder: Some(self.key.hash("holder", holder)), ..self }
    }

    /// Whether [`Self::with_holder`] has named the holder of the locks.
    #[must_use]
    pub fn has_holder(&self) -> bool {
        self.holder.is_some()
    }

    /// The random ID of the repository.
    #[must_use]
    pub fn id(&self) -> Id {
        self.id
    }

    /// The directory of the first volume with this name. It need not exist. [`Self::catalog`] also
    /// finds later namesakes, and renamed volumes.
    #[must_use]
    pub fn volume_id(&self, name: &str) -> VolumeId {
        VolumeId(self.key.hash("volume", name))
    }

    /// The directory that has `backup`.
    #[must_use]
    pub fn directory_of(&self, backup: &Backup) -> VolumeId {
        self.volume_id(&backup.directory_name)
    }

    /// The directories of all volumes. Some may have no complete backup.
    ///
    /// # Errors
    /// The store fails.
    pub async fn volumes(&self) -> Result<Vec<VolumeId>> {
        let mut names = self.store.list_directories("").await?;
        names.sort_unstable();
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Reads something from each directory. Only an outage of the store fails them all.
    pub(crate) fn survey<'a, T: Send + 'a, F: Future<Output = Result<T>> + Send + 'a>(
        &'a self,
        read: impl Fn(VolumeStore) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<Survey<T>>> {
        let read = move |id| {
            read(self.volume(id)).map(move |found| match found {
                Err(Error::Store(error)) if error.kind() == StoreErrorKind::Unavailable => {
                    Err(error.into())
                }
                found => Ok((id, found)),
            })
        };
        Box::pin(async move {
            let reads = stream::iter(self.volumes().await?).map(read);
            reads.buffered(SMALL_REQUESTS_MAX).try_collect().await
        })
    }

    pub(crate) fn volume(&self, id: VolumeId) -> VolumeStore {
        VolumeStore { store: self.store.clone(), key: self.key.clone(), id }
    }
}

impl VolumeStore {
    pub(crate) fn path(&self, relative: &str) -> String {
        format!("{}/{relative}", self.id)
    }

    /// Reads a range of an object. If only this object is at fault, returns the reason.
    pub(crate) async fn get(&self, path: &str, range: Range<u64>) -> Result<Download> {
        download(&*self.store, path, range).await
    }

    /// The objects of a directory, each with its name in that directory.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<(String, Object)>> {
        let prefix = self.path(directory) + "/";
        let objects = self.store.list(&prefix).await?;
        let named = |object: Object| Some((object.path.strip_prefix(&prefix)?.to_owned(), object));
        Ok(objects.into_iter().filter_map(named).collect())
    }
}

/// Encrypts `value` as an object that is a single piece of JSON.
pub(crate) fn seal(key: &Key, path: &str, role: Role, value: &impl Serialize) -> Result<Bytes> {
    let mut piece = [&Compressed::json(role, value)?.0[..], &[0; TAG_BYTES]].concat();
    key.for_object(path).seal(role, 0, &mut piece);
    Ok(piece.into())
}

/// Reads what [`seal`] has made.
pub(crate) async fn read_sealed<T: DeserializeOwned>(
    store: &dyn Store,
    key: &Key,
    path: &str,
    role: Role,
) -> Result<T> {
    let damage = |reason| Damage { path: path.to_owned(), reason };
    let piece = download(store, path, 0..role.stored_bytes_max()).await?;
    let mut piece = piece.map_err(damage)?.to_vec();
    let len = key.for_object(path).open(role, 0, &mut piece);
    piece.truncate(len.ok_or_else(|| damage(Damage::ALTERED))?);
    let stored = Compressed(piece.into());
    parse_versioned(path, &stored.content(role).ok_or_else(|| damage(Damage::MALFORMED))?)
}

async fn download(store: &dyn Store, path: &str, range: Range<u64>) -> Result<Download> {
    let answer = store.get_range(path, range).await;
    Downloads::add_one();
    match answer {
        Err(error) if error.is_not_found() => Ok(Err(Damage::MISSING)),
        Err(error) if error.kind() == StoreErrorKind::Unreadable => {
            Ok(Err(if store.is_archived(path) { Damage::ARCHIVED } else { Damage::UNREADABLE }))
        }
        bytes => Ok(Ok(bytes?)),
    }
}

/// Checks the version first, because another version may have other fields.
fn parse_versioned<T: DeserializeOwned>(path: &str, json: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u64,
    }
    let malformed = |_| Damage { path: path.to_owned(), reason: Damage::MALFORMED };
    match serde_json::from_slice(json).map_err(malformed)? {
        Versioned { version: VERSION } => Ok(serde_json::from_slice(json).map_err(malformed)?),
        Versioned { version } => Err(Error::UnsupportedVersion { path: path.to_owned(), version }),
    }
}

fn key_check(key: &Key, repository: Id) -> Id {
    key.hash("check", &repository.to_string())
}

async fn read_header(store: &dyn Store) -> Result<Option<Bytes>> {
    match store.get_range(HEADER_PATH, 0..HEADER_BYTES_MAX).await {
        Err(error) if error.is_not_found() => Ok(None),
        text => Ok(Some(text?)),
    }
}
