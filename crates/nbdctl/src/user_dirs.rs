//! The directories that hold files of the current user.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// The user's state directory for `nbdctl`. It may not exist yet.
///
/// # Errors
/// `XDG_STATE_HOME` is not set, and `HOME` is not a directory.
pub(crate) fn state_directory() -> Result<PathBuf> {
    let named = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    // When running as root, do not create a missing home directory.
    let home = || named("HOME").map(PathBuf::from).filter(|home| home.is_dir());
    let state = named("XDG_STATE_HOME").map(PathBuf::from);
    let state = state.or_else(|| Some(home()?.join(".local/state")));
    let state = state.context("no state directory; set XDG_STATE_HOME or HOME")?;
    Ok(state.join("cinderblock"))
}

/// The directory that libnbd uses for `nbds://` if the URI names none.
pub(crate) fn libnbd_directory() -> PathBuf {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    match home {
        Some(home) if !rustix::process::geteuid().is_root() => Path::new(&home).join(".pki/libnbd"),
        _ => PathBuf::from("/etc/pki/libnbd"),
    }
}
