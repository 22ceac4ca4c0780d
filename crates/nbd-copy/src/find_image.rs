//! Finds the disk image among the files of an unpacked archive.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result, bail};

use super::export::directory_of;
use super::failure::Failure;
use super::failure::FailureKind::Other;
use super::file::LocalFile;
use super::format::{self, ImageKind};
use super::hints::{self, FILES_NAMED_MAX};
use super::layout::Layout;

/// The extensions of the files that accompany the disks of a virtual machine.
const NO_DISKS: [&str; 9] = ["ovf", "mf", "cert", "nvram", "vmx", "xml", "json", "txt", "md"];

/// From this size on, a file may be a raw disk although it does not consist of whole sectors.
const LARGE_BYTES: u64 = 1 << 20;

/// Returns the only disk image below `dir`. Extents and backing files belong to their image.
///
/// # Errors
/// No file or several files could be the disk. The error has a command for each.
pub(super) fn only_image(dir: &Path, command_line: &[String]) -> Result<PathBuf> {
    let files = files_below(dir).with_context(|| format!("list {}", dir.display()))?;
    let (mut disks, mut needed) = (Vec::new(), BTreeSet::new());
    for path in &files {
        let file = LocalFile::open(path)?;
        let (head, tail) = file.head_and_tail()?;
        let kind = format::recognise(&head, &tail);
        // A damaged image stays a candidate, and its import reports the damage.
        if let Some(ImageKind::Disk(format)) = kind
            && let Ok(Layout { backing, parts, .. }) = Layout::read(&file, format)
        {
            let names = parts.into_iter().map(|part| part.0).chain(backing.map(|it| it.0));
            needed.extend(names.flat_map(|name| directory_of(path).join(name).canonicalize()));
        }
        if kind.is_some() || may_be_raw(&file) {
            disks.push(path.clone());
        }
    }
    disks.retain(|path| !path.canonicalize().is_ok_and(|path| needed.contains(&path)));
    let (found, choices) = match disks.len() {
        0 => ("no disk image".to_owned(), files),
        1 => return Ok(disks.remove(0)),
        count => (format!("{count} possible disk images"), disks),
    };
    let message = format!("{} holds {found}; name the file to import", dir.display());
    let command = |path: &PathBuf| hints::amended_command(command_line, dir, path, None);
    let commands = choices.iter().take(FILES_NAMED_MAX).map(command);
    bail!(commands.fold(Failure::new(Other, message), Failure::hint))
}

fn may_be_raw(file: &LocalFile) -> bool {
    let (path, size) = (file.path(), file.size());
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let has_name = extension == "img" || format::implied_format(path).is_some();
    let has_size = size >= LARGE_BYTES || (size > 0 && size.is_multiple_of(512));
    has_name || (has_size && !NO_DISKS.contains(&extension.as_str()))
}

/// The regular files below `dir`, sorted. Symbolic links could lead out of the archive.
fn files_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut files, mut directories) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_type()? {
                kind if kind.is_dir() => directories.push(entry.path()),
                kind if kind.is_file() => files.push(entry.path()),
                _ => {}
            }
        }
    }
    files.sort();
    Ok(files)
}
