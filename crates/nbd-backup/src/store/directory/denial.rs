//! Explains a "Permission denied" within a repository.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Access, access};

use crate::store::StoreErrorKind;

/// The kind of the failure at `path` in the repository `root`, and whose file is in the way.
///
/// Only a failure that concerns the whole repository is `Denied`, because that kind ends a run.
pub(super) fn explain(root: &Path, path: &Path) -> Option<(StoreErrorKind, String)> {
    let within = Vec::from_iter(path.ancestors().take_while(|above| above.starts_with(root)));
    let is_closed = |path: &&Path| {
        let search = if path.is_dir() { Access::EXEC_OK } else { Access::empty() };
        path.exists() && access(*path, Access::READ_OK | search).is_err()
    };
    // If all is readable, the last directory has refused a change.
    let obstacle = within.iter().copied().rfind(is_closed);
    let obstacle = obstacle.or_else(|| within.iter().copied().find(|above| above.is_dir()))?;
    let (about, owner) = (obstacle.metadata().ok()?, root.metadata().ok()?.uid());
    let concerns_all = obstacle == root
        || about.is_file() && obstacle.parent() == Some(root)
        || about.uid() == owner && access(root, Access::WRITE_OK).is_err();
    let advice = match user_name(owner) {
        name if about.uid() != owner => format!("run `chown -hR {name} {}`", root.display()),
        _ => "check its permissions, or run this as its owner".to_owned(),
    };
    let (name, mode) = (user_name(about.uid()), about.mode() & 0o777);
    let kind = if concerns_all { StoreErrorKind::Denied } else { StoreErrorKind::Other };
    let obstacle = obstacle.components().as_path().display();
    Some((kind, format!("; {obstacle} belongs to the user {name}, with mode {mode:o}; {advice}")))
}

/// The name, or else the number. A static program cannot ask the services of the C library.
fn user_name(user: u32) -> String {
    let (users, number) = (fs::read_to_string("/etc/passwd").unwrap_or_default(), user.to_string());
    let line = users.lines().find(|line| line.split(':').nth(2) == Some(number.as_str()));
    line.and_then(|line| line.split(':').next()).map_or(number, str::to_owned)
}
