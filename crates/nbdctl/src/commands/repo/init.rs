//! `nbdctl repo init`.

use std::env;
use std::path::{self, Path};

use anyhow::Context as _;
use nbd_backup::Repository;
use nbd_backup::store::{Location, is_unused, refuse_remote};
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
    // With volumes, it is a repository that has lost its header.
    let has_volumes = Repository::has_volumes(&*store).await?;
    if existing_key.is_none() && has_volumes {
        let message = format!("{location} has backups, but has lost its repository.json");
        return Err(
            Failure::new(CONFLICT, message).hint("name their key, to repair the repository")
        );
    }
    if let Location::Directory(dir) = &location {
        check_key_is_outside(dir, key_path)?;
        if !has_volumes && !is_unused(dir).with_context(|| format!("list {}", dir.display()))? {
            let message = format!("{} is not empty", dir.display());
            return Err(Failure::new(CONFLICT, message).hint("name a new directory"));
        }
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

pub(super) fn check_key_is_outside(dir: &Path, key_path: &Path) -> Result<(), Failure> {
    let both = dir.canonicalize().ok().zip(directory_of(key_path).canonicalize().ok());
    if both.is_some_and(|(dir, of_key)| of_key.starts_with(dir)) {
        return Err(Failure::usage("a key within the repository would protect nothing")
            .hint("give --key-file a path outside the repository"));
    }
    Ok(())
}
