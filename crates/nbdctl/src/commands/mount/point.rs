//! The directory of a mount.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nbd_mount::mounts;

use crate::failure::{CONFLICT, Failure};
use crate::human;

/// Flags of the commands that mount.
#[derive(Debug, clap::Args)]
pub(crate) struct PointFlags {
    /// Where the files appear. A missing directory is created.
    #[arg(value_name = "DIR")]
    directory: PathBuf,

    /// Options of the file system, as for `mount -o`, separated by commas.
    #[arg(long, value_name = "OPTIONS", value_delimiter = ',')]
    pub(crate) options: Vec<String>,

    /// Use a directory that has files. They are hidden while the mount lasts.
    #[arg(long)]
    allow_non_empty: bool,
}

impl PointFlags {
    /// The checked directory. If it has the mount of an NBD device, the caller must judge that.
    pub(crate) fn directory(&self) -> Result<PathBuf, Failure> {
        let path = resolve(&self.directory)?;
        if mounts::has_device(&path)? {
            return Ok(path);
        }
        match fs::read_dir(&path).map(|mut entries| entries.next().is_some()) {
            Ok(true) if !self.allow_non_empty => {
                Err(Failure::new(CONFLICT, format!("{} is not empty", shown(&path)))
                    .hint("choose another directory, or hide its files with --allow-non-empty"))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Failure::usage(format!("cannot mount at {}: {error}", shown(&path))))
            }
            _ => Ok(path),
        }
    }
}

/// The path as the mount table shows it. It need not exist. It is text that fits into one line.
pub(super) fn resolve(path: &Path) -> Result<PathBuf, Failure> {
    let is_text = |it: &PathBuf| it.to_str().is_some_and(|text| !text.contains(char::is_control));
    std::path::absolute(path).ok().and_then(|it| canonical(&it)).filter(is_text).ok_or_else(|| {
        Failure::usage(format!("cannot use the path {path:?}"))
            .hint("choose a path in UTF-8, without control characters and without `..`")
    })
}

fn canonical(path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok().or_else(|| Some(canonical(path.parent()?)?.join(path.file_name()?)))
}

pub(crate) fn shown(path: &Path) -> String {
    human::name(&path.to_string_lossy())
}
