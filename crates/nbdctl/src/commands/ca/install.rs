//! The directory in which libnbd looks for a client's certificate.

use std::path::PathBuf;

use nbd_ca::{Authority, Role};

use super::flags::CertificateFlags;
use crate::failure::{CONFLICT, Failure};
use crate::user_dirs::libnbd_directory;

/// The directory that `--install` asks for, if any.
///
/// # Errors
/// The role is that of a process, or the installation would destroy a key for another cluster.
pub(super) fn target(
    ca: &Authority,
    flags: &CertificateFlags,
    role: Role,
) -> Result<Option<PathBuf>, Failure> {
    let Some(dir) = &flags.install else { return Ok(None) };
    if role.is_process() {
        return Err(Failure::usage(format!("the role {role} is no NBD client; remove --install")));
    }
    let dir = dir.clone().unwrap_or_else(libnbd_directory);
    nbd_backup::store::refuse_remote(&dir)?;
    if !flags.force && ca.has_foreign_client(&dir)? {
        let message = format!("{} contains a key for another CA", dir.display());
        let hint = "replace the key with --force, or choose a directory with --install=DIR";
        return Err(Failure::new(CONFLICT, message).hint(hint));
    }
    Ok(Some(dir))
}
