//! Deletes the keys and certificates that a join has written.

use std::path::Path;
use std::{fs, io};

use nbd_tls::files::{CA_CERT, CA_CRL, CLIENT_CERT, CLIENT_KEY};

use crate::files::{self, CA_DIRECTORY};
use crate::shared::{MACHINE_ROLES, machine_directory};
use crate::{Error, addresses, applicant, authority, renewal};

/// The files directly in the directory of a join.
const FILES: [&str; 7] = [
    CA_CERT,
    CA_CRL,
    CLIENT_CERT,
    CLIENT_KEY,
    addresses::FILE,
    applicant::KEYS,
    renewal::PENDING_KEY,
];

/// Undoes [`Applicant::install`](crate::Applicant::install) for a client, or for the `machine` of
/// this name. Other files stay, because the user may have chosen a directory that was in use.
///
/// # Errors
/// A file cannot be deleted. The call can be repeated.
pub fn remove_credentials(dir: &Path, machine: Option<&str>) -> Result<(), Error> {
    let entries = match fs::read_dir(dir) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(Error::io("read", dir))?,
    };
    let is_of_machine = |name: &str| {
        let Some(machine) = machine else { return false };
        [CA_DIRECTORY, authority::STAGING_DIRECTORY].contains(&name)
            || MACHINE_ROLES.iter().any(|role| machine_directory(*role, machine) == name)
    };
    for entry in entries {
        let entry = entry.map_err(Error::io("read", dir))?;
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy();
        if is_of_machine(&name) {
            fs::remove_dir_all(&path).map_err(Error::io("delete", &path))?;
        } else if FILES.iter().any(|file| *file == name || files::is_temporary_of(file, &name)) {
            fs::remove_file(&path).map_err(Error::io("delete", &path))?;
        }
    }
    files::sync(dir)
}
