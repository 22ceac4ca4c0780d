//! `nbdctl repo init`.

use std::fs::DirEntry;
use std::path::{self, Path};
use std::{env, io};

use anyhow::Context as _;
use nbd_backup::store::{Location, refuse_remote};
use nbd_backup::{Id, Repository};
use nbd_copy::export::directory_of;
use serde_json::json;

use super::Target;
use crate::api::ApiFlags;
use crate::copying::{ProgressDisplay, key_file, print_json};
use crate::failure::{CONFLICT, Failure};

pub(super) const HELP: &str = "\
A bucket must exist, and a directory must be new or empty. If the key file exists, the repository
gets that key. Your later commands on this machine find the file by themselves.

Keep a copy of the key in another place. Without it, nobody can read the backups.

Examples:
  nbdctl repo init s3://bucket/prod --key-file prod.key
  nbdctl repo init /mnt/repo --key-file /etc/cinderblock/backup.key";

pub(super) async fn run(
    Target { path, flags }: &Target,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let location = Location::from_path(path)?;
    let Some(key_path) = &flags.key_file else {
        return Err(Failure::usage("a repository needs a key").hint("--key-file FILE creates one"));
    };
    refuse_remote(key_path)?;
    let existing_key = key_path.exists().then(|| key_file::read(key_path)).transpose()?;
    let store = location.create(flags.ca_file.as_deref())?;
    if Repository::exists(&*store).await? {
        return Err(Failure::new(CONFLICT, format!("a repository already exists at {location}")));
    }
    if existing_key.is_none() && store.list_directories("").await?.iter().any(|it| is_volume(it)) {
        let message = format!("{location} has backups, but has lost its repository.json");
        return Err(
            Failure::new(CONFLICT, message).hint("name their key, to repair the repository")
        );
    }
    if let Location::Directory(dir) = &location {
        check_directory(dir, key_path)?;
        // Scripts of earlier releases may have mounted a lasting disk there.
        if let Err(risk) = check_outside_data(dir) {
            progress.warn(&format!("warning: {risk}"));
        }
    }
    // The key comes first, so that a crash cannot leave a repository without one.
    let (key, age) = match existing_key {
        Some(key) => (key, "existing"),
        None => (key_file::create(key_path)?, "new"),
    };
    let id = Repository::init(store, &key).await?.id();
    let (repository, file) = (location.to_string(), key_path.display().to_string());
    let place = match &location {
        Location::Directory(dir) => {
            Location::Directory(path::absolute(dir).unwrap_or_else(|_| dir.clone()))
        }
        Location::S3 { .. } => location.clone(),
    };
    progress.info(&format!("created the repository {place} with the {age} key {file}"));
    progress.info("keep a copy of the key in another place: without it, the backups are lost");
    if let Err(error) = key_file::remember(&location, key_path) {
        progress.info(&format!("later commands need --key-file: {error:#}"));
    }
    print_json(api_flags, progress, &json!({"repository": repository, "id": id, "key_file": file}))
}

/// Fails for a directory within `NBD_DATA_DIR`, which the image sets in each container.
pub(super) fn check_outside_data(dir: &Path) -> Result<(), String> {
    let data = env::var_os("NBD_DATA_DIR").and_then(|it| Path::new(&it).canonicalize().ok());
    match data.filter(|data| dir.canonicalize().is_ok_and(|it| it.starts_with(data))) {
        Some(data) => Err(format!(
            "backups in {} would be deleted with the cluster: use a directory outside it, such as \
             a mount at /backups",
            data.display()
        )),
        None => Ok(()),
    }
}

fn is_volume(directory: &str) -> bool {
    directory.parse::<Id>().is_ok()
}

/// Even an empty disk or share has directories such as `lost+found`, `.snapshot` and `#recycle`.
fn is_of_file_server(dir: &Path, name: &str) -> bool {
    (name == "lost+found" || name.starts_with(['.', '@', '#', '$'])) && dir.join(name).is_dir()
}

fn check_directory(dir: &Path, key_path: &Path) -> Result<(), Failure> {
    let about = || format!("list {}", dir.display());
    let resolved = dir.canonicalize().with_context(about)?;
    if directory_of(key_path).canonicalize().is_ok_and(|it| it.starts_with(resolved)) {
        return Err(Failure::usage("a key within the repository would protect nothing")
            .hint("give --key-file a path outside the repository"));
    }
    let name = |entry: io::Result<DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names: io::Result<Vec<_>> = dir.read_dir().and_then(|entries| entries.map(name).collect());
    let names = names.with_context(about)?;
    // A directory with volumes is a repository that has lost its header.
    if !names.iter().any(|it| is_volume(it)) && !names.iter().all(|it| is_of_file_server(dir, it)) {
        let message = format!("{} is not empty", dir.display());
        return Err(Failure::new(CONFLICT, message).hint("name a new directory"));
    }
    Ok(())
}
