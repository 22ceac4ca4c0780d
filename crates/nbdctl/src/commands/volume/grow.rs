//! `nbdctl volume grow NAME +SIZE`: grows the volume only once, even if the command is repeated
//! after a lost response.
//!
//! The target size is saved in the user's state directory until the response arrives. A repeated
//! command finds the file and requests the same size.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nbd_api::{ResizeVolume, Volume};
use nbd_service::ByteSize;
use xxhash_rust::xxh3::xxh3_128;

use super::{note_after_resize, size_line};
use crate::api::requests;
use crate::failure::{FAILED, Failure, UNAVAILABLE};
use crate::output::CommandContext;
use crate::shell;
use crate::user_dirs::state_directory;

/// After this time, an identical command counts as a new request.
pub(super) const REPEATED_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// A resize request whose outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PendingResize {
    /// The id of the volume, because the name may have been reused.
    volume: String,
    from: u64,
    to: u64,
}

impl PendingResize {
    /// Reads the file. Returns `None` if it is missing, damaged or expired.
    fn load(path: &Path) -> Option<Self> {
        let changed = fs::metadata(path).and_then(|about| about.modified()).ok()?;
        if changed.elapsed().is_ok_and(|age| age > REPEATED_WITHIN) {
            return None;
        }
        let text = fs::read_to_string(path).ok()?;
        let mut words = text.split_whitespace();
        let volume = words.next()?.to_owned();
        let (from, to) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some(Self { volume, from, to })
    }

    fn store(&self, path: &Path) -> std::io::Result<()> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        fs::write(path, format!("{} {} {}\n", self.volume, self.from, self.to))
    }

    /// Whether `volume` has the same id, and either the old or the requested size.
    fn matches(&self, volume: &Volume) -> bool {
        self.volume == volume.id && [self.from, self.to].contains(&volume.size)
    }
}

/// The state file for this combination of server, volume and amount.
fn file(server: &str, name: &str, more: u64) -> Option<PathBuf> {
    let key = xxh3_128(format!("{server}\0{name}\0{more}").as_bytes());
    Some(state_directory().ok()?.join(format!("grow-{key:032x}")))
}

/// Makes a volume larger by `more` bytes.
pub(super) fn by(mut context: CommandContext, name: &str, more: u64) -> Result<(), Failure> {
    let now = context.client.ask(&requests::volume(name))?;
    let file = file(&context.client.settings().server.to_string(), name, more);
    let before =
        file.as_deref().and_then(PendingResize::load).filter(|before| before.matches(&now));
    let is_done = before.as_ref().is_some_and(|before| before.to == now.size);
    let too_large = || Failure::new(FAILED, "the new size exceeds the maximum volume size");
    let growth = match before {
        Some(before) => before,
        None => {
            let to = now.size.checked_add(more).ok_or_else(too_large)?;
            PendingResize { volume: now.id, from: now.size, to }
        }
    };
    let is_stored = file.as_deref().is_some_and(|file| growth.store(file).is_ok());
    // Never force: if another user has grown the volume further, it must not shrink.
    let request = ResizeVolume { size: growth.to, force: false };
    let response = context.client.send(&requests::resize_volume(name, &request, None));
    let outcome_unknown = response.as_ref().is_err_and(|failure| failure.code() == UNAVAILABLE);
    if let Some(file) = file.filter(|_| !outcome_unknown) {
        // A leftover file expires after a day.
        let _ = fs::remove_file(file);
    }
    let response = response.map_err(|failure| match outcome_unknown && !is_stored {
        true => failure.hint(format!(
            "to retry safely, use the absolute size: {}",
            shell::nbdctl("volume grow", &[name, &format!("{:#}", ByteSize::new(growth.to))])
        )),
        false => failure,
    })?;
    context.out.print_response(&response, |_, volume: &Volume| match is_done {
        true => format!("{} (already grown by an earlier attempt)\n", size_line(volume).trim_end()),
        false => size_line(volume),
    })?;
    note_after_resize(&context, name);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_resize_is_saved_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("deep/grow");
        assert_eq!(PendingResize::load(&path), None);
        let growth = PendingResize { volume: "00ff".to_owned(), from: 4096, to: 8192 };
        growth.store(&path).unwrap();
        assert_eq!(PendingResize::load(&path), Some(growth));
        fs::write(&path, "00ff 40").unwrap();
        assert_eq!(PendingResize::load(&path), None, "a torn file is ignored");
        let old = fs::File::options().write(true).open(&path).unwrap();
        fs::write(&path, "00ff 1 2").unwrap();
        old.set_modified(std::time::SystemTime::now() - 2 * REPEATED_WITHIN).unwrap();
        assert_eq!(PendingResize::load(&path), None, "an expired file is ignored");
    }
}
