//! Objects as the files of a directory.
//!
//! This does not use `object_store`. Its listings omit each file that it cannot examine, and it
//! does not sync deletions. Either could leave a manifest whose packs were pruned.

mod denial;
mod write;

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;

use self::write::is_unfinished;
use super::{Object, Store, StoreError, StoreErrorKind};

#[derive(Debug)]
pub(super) struct DirectoryStore {
    root: Arc<Root>,
}

impl DirectoryStore {
    pub(super) fn create(path: &Path) -> Result<Self, StoreError> {
        let create = || {
            let path = std::path::absolute(path)?;
            let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
            fs::create_dir_all(&path)?;
            path.ancestors().skip(1).take(missing).try_for_each(sync_directory)
        };
        create().map_err(|error| failure("create the directory", path, path, &error))?;
        Self::open(path)
    }

    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        // With the dot, anything but a directory is refused.
        let handle = File::open(path.join(".")).map_err(|error| match error.kind() {
            ErrorKind::NotFound => no_directory(path),
            _ => failure("open the directory", path, path, &error),
        })?;
        Ok(Self { root: Arc::new(Root { path: path.to_owned(), handle }) })
    }

    /// Runs `work` on a blocking thread. It gets the repository's directory and `path`.
    async fn run<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Root, &Path) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (root, path) = (Arc::clone(&self.root), PathBuf::from(path));
        let task = nbd_service::workers::spawn_blocking(move || {
            let result = work(&root, &path);
            root.check().and(result)
        });
        task.await.map_err(|error| StoreError::new(StoreErrorKind::Other, error.to_string()))?
    }
}

#[async_trait]
impl Store for DirectoryStore {
    async fn put(&self, path: &str, content: Bytes) -> Result<(), StoreError> {
        self.run(path, move |root, path| {
            root.check()?;
            write::write(&root.handle, path, &content).map_err(root.failed("write", path))
        })
        .await
    }

    async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        self.run(path, move |root, path| {
            read(&root.path.join(path), range).map_err(root.failed("read", path))
        })
        .await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        self.run(prefix, |root, path| root.files_below(path, |it| !is_unfinished(it))).await
    }

    async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let entries = self.run(prefix, Root::entries).await?;
        Ok(entries.into_iter().filter_map(|(name, entry)| entry.is_dir().then_some(name)).collect())
    }

    async fn delete(&self, path: &str) -> Result<(), StoreError> {
        self.run(path, |root, path| {
            let file = root.path.join(path);
            let sync = |_| if_present(sync_directory(file.parent().unwrap_or(&root.path)));
            let deleted = if_present(fs::remove_file(&file)).and_then(sync);
            deleted.map(drop).map_err(root.failed("delete", path))
        })
        .await
    }

    async fn delete_unfinished(&self, prefix: &str) -> Result<(), StoreError> {
        for file in self.run(prefix, |root, path| root.files_below(path, is_unfinished)).await? {
            self.delete(&file.path).await?;
        }
        Ok(())
    }
}

/// The repository's directory.
#[derive(Debug)]
struct Root {
    path: PathBuf,
    handle: File,
}

impl Root {
    /// Fails if the path leads elsewhere now. A detached disk leaves an empty mount point behind.
    fn check(&self) -> Result<(), StoreError> {
        let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
        let failed = |error| failure("open the directory", &self.path, &self.path, &error);
        let opened = identity(self.handle.metadata().map_err(failed)?);
        let current = if_present(fs::metadata(&self.path)).map_err(failed)?.map(identity);
        if current == Some(opened) { Ok(()) } else { Err(no_directory(&self.path)) }
    }

    /// Drops unwanted paths during the walk, because a volume can have millions of packs.
    fn files_below(
        &self,
        prefix: &Path,
        wanted: fn(&str) -> bool,
    ) -> Result<Vec<Object>, StoreError> {
        let mut files = Vec::new();
        for (name, metadata) in self.entries(prefix)? {
            let path = prefix.join(name);
            if !metadata.is_dir() {
                let time = |time| Timestamp::try_from(time).map_err(io::Error::other);
                let modified = metadata.modified().and_then(time);
                let modified = modified.map_err(self.failed("examine", &path))?;
                let size = metadata.len();
                let file = Object { path: path.display().to_string(), size, modified };
                files.extend(wanted(&file.path).then_some(file));
            } else if may_hold_objects(&path) {
                files.extend(self.files_below(&path, wanted)?);
            }
        }
        Ok(files)
    }

    /// The names in a directory, with what they lead to. A missing directory has none.
    fn entries(&self, prefix: &Path) -> Result<Vec<(String, Metadata)>, StoreError> {
        let (directory, mut entries) = (self.path.join(prefix), Vec::new());
        if follow(&directory).map_err(self.failed("list", prefix))?.is_none() {
            return Ok(entries);
        }
        for entry in fs::read_dir(directory).map_err(self.failed("list", prefix))? {
            let entry = entry.map_err(self.failed("list", prefix))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !is_foreign(&name) {
                let path = prefix.join(&name);
                let metadata = follow(&entry.path()).map_err(self.failed("examine", &path))?;
                entries.extend(metadata.map(|metadata| (name, metadata)));
            }
        }
        Ok(entries)
    }

    fn failed(&self, verb: &str, path: &Path) -> impl Fn(io::Error) -> StoreError {
        move |error| failure(verb, &self.path, &self.path.join(path), &error)
    }
}

/// Whether a directory has nothing but what an empty disk or share has, such as `lost+found`,
/// `.snapshot` and `#recycle`.
pub fn is_unused(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !(name == "lost+found" || name.starts_with(['.', '@', '#', '$']))
            || !entry.path().is_dir()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the format never uses this name. File systems and file servers add such entries, which
/// often only root can read: `lost+found`, `.DAV`, `@eaDir`, `#recycle`.
fn is_foreign(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    !name.starts_with(is_plain) || !name.chars().all(|c| is_plain(c) || "-._#".contains(c))
}

/// Below `VOLUME/KIND`, `runs` and `settings`, the format has only hexadecimal directories.
fn may_hold_objects(directory: &Path) -> bool {
    let is_hexadecimal = |name: &[u8]| name.iter().all(u8::is_ascii_hexdigit);
    let depth = if ["runs", "settings"].iter().any(|it| directory.starts_with(it)) { 1 } else { 2 };
    directory.iter().skip(depth).all(|name| is_hexadecimal(name.as_encoded_bytes()))
}

fn read(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let read = |content: &mut [u8]| file.read_exact_at(content, range.start);
    let (content, result) = crate::buffer::filled(length, read);
    result.map(|()| content).map_err(mark_bad_data)
}

/// What `path` leads to, if it exists. A broken link is an error, because its target may return.
fn follow(path: &Path) -> io::Result<Option<Metadata>> {
    match if_present(fs::metadata(path))? {
        None if path.components().as_path().is_symlink() => {
            Err(io::Error::other(format!("the target of the link {path:?} is missing")))
        }
        metadata => Ok(metadata),
    }
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Gives the errors of a bad sector or checksum a kind. They are `EIO`, `EBADMSG` and `EUCLEAN`.
fn mark_bad_data(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(5 | 74 | 117) => io::Error::new(ErrorKind::InvalidData, error),
        _ => error,
    }
}

fn no_directory(path: &Path) -> StoreError {
    let advice = "check the path, and that its disk is mounted";
    let message = format!("the directory {} does not exist; {advice}", path.display());
    StoreError::new(StoreErrorKind::NoStore, message)
}

fn failure(verb: &str, root: &Path, path: &Path, error: &io::Error) -> StoreError {
    let message = |advice: &str| format!("cannot {verb} {}: {error}{advice}", path.display());
    if error.kind() == ErrorKind::PermissionDenied
        && let Some((kind, advice)) = denial::explain(root, path)
    {
        return StoreError::new(kind, message(&advice));
    }
    let (kind, advice) = match error.kind() {
        ErrorKind::NotFound => (StoreErrorKind::NotFound, ""),
        ErrorKind::InvalidData => (StoreErrorKind::Unreadable, "; check the disk"),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            (StoreErrorKind::Denied, "; check the permissions and the mount options")
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            (StoreErrorKind::Full, "; the disk is full, so free some space on it")
        }
        _ => (StoreErrorKind::Other, ""),
    };
    StoreError::new(kind, message(advice))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    async fn store_with_pack() -> (tempfile::TempDir, PathBuf, DirectoryStore) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("new/ä %20#1");
        let store = DirectoryStore::create(&root).unwrap();
        store.put("v/packs/a", "content".into()).await.unwrap();
        (directory, root, store)
    }

    #[tokio::test]
    async fn objects_are_read_listed_and_deleted() {
        let (_directory, _, store) = store_with_pack().await;
        assert_eq!(store.get_range("v/packs/a", 3..u64::MAX).await.unwrap(), "tent");
        assert_eq!(store.get_range("v/packs/a", 9..10).await.unwrap(), "");
        for prefix in ["", "v", "v/packs/"] {
            assert_eq!(store.list(prefix).await.unwrap()[0].path, "v/packs/a");
        }
        assert_eq!(store.list("v/pa").await.unwrap(), []);
        assert_eq!(store.list_directories("").await.unwrap(), ["v"]);
        for path in ["v/packs/a", "v/packs/a", "w/packs/a"] {
            store.delete(path).await.unwrap();
            assert!(store.get_range(path, 0..1).await.unwrap_err().is_not_found());
        }
    }

    #[tokio::test]
    async fn the_file_of_a_killed_writer_is_hidden_and_can_be_deleted() {
        let (_directory, root, store) = store_with_pack().await;
        fs::write(root.join("v/packs/b#1"), "cont").unwrap();
        let files = || fs::read_dir(root.join("v/packs")).unwrap().count();
        assert_eq!((files(), store.list("v").await.unwrap().len()), (2, 1));
        assert_eq!(store.root.files_below(Path::new("v"), is_unfinished).unwrap().len(), 1);
        store.delete_unfinished("v").await.unwrap();
        assert_eq!((files(), store.list("v").await.unwrap().len()), (1, 1));
    }

    #[test]
    fn a_bad_sector_is_unreadable() {
        let error = mark_bad_data(io::Error::from_raw_os_error(5));
        let error = failure("read", Path::new("r"), Path::new("r/a"), &error);
        assert_eq!(error.kind(), StoreErrorKind::Unreadable);
    }

    #[tokio::test]
    async fn a_detached_disk_is_not_an_empty_repository() {
        let (directory, root, store) = store_with_pack().await;
        fs::rename(&root, directory.path().join("detached")).unwrap();
        let reopened = DirectoryStore::open(&root).unwrap_err();
        fs::create_dir(&root).unwrap();
        for error in [
            reopened,
            store.list("v").await.unwrap_err(),
            store.get_range("v/packs/a", 0..1).await.unwrap_err(),
            store.delete("v/packs/a").await.unwrap_err(),
            store.put("v/packs/b", "b".into()).await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), StoreErrorKind::NoStore, "{error}");
        }
        assert!(!root.join("v").exists());
    }

    #[tokio::test]
    async fn a_listing_fails_on_what_it_cannot_examine() {
        let (_directory, root, store) = store_with_pack().await;
        symlink("absent", root.join("v/backups")).unwrap();
        symlink("loop", root.join("v/packs/loop")).unwrap();
        for prefix in ["v", "v/backups/", "v/packs", "v/packs/a"] {
            assert_eq!(store.list(prefix).await.unwrap_err().kind(), StoreErrorKind::Other);
        }
    }
}
