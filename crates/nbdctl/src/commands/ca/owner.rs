//! `--owner` of `nbdctl ca`: gives new TLS directories to the user of the services.
//!
//! Each file that the CA writes gets the owner of its directory, so later files need no change.

use std::os::unix::fs::lchown;
use std::path::Path;
use std::str::FromStr;
use std::{fs, io};

use nbd_ca::{BALANCER, CONTROL, Setup};

use crate::failure::{FAILED, Failure};

/// The numbers of a user and a group. A container image may have no names for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    user: u32,
    group: u32,
}

impl FromStr for Owner {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = "expected USER:GROUP, such as cinderblock:cinderblock or 10001:10001";
        let (user, group) = text.split_once(':').ok_or(expected)?;
        Ok(Self { user: number(user, "/etc/passwd")?, group: number(group, "/etc/group")? })
    }
}

/// Reads the file itself, because a static program cannot load the system's name services.
fn number(name: &str, file: &str) -> Result<u32, String> {
    let listed = || {
        let text = String::from_utf8_lossy(&fs::read(file).ok()?).into_owned();
        let line = text.lines().find(|line| line.split(':').next() == Some(name))?;
        line.split(':').nth(2)?.parse().ok()
    };
    let found = name.parse().ok().or_else(listed);
    found.ok_or_else(|| format!("{file} has no {name:?}; correct the name, or give its number"))
}

impl Owner {
    /// Creates `dir` and the TLS directories of `setup` for this owner. They may exist already, as
    /// the mount points of volumes do. A directory with certificates keeps its owner.
    pub(super) fn prepare(self, dir: &Path, setup: &Setup) -> Result<(), Failure> {
        let names = setup.nodes.iter().map(|node| node.name.as_str()).chain([BALANCER, CONTROL]);
        let below: Vec<_> = names.map(|name| dir.join(name)).collect();
        if below.iter().any(|path| path.join(nbd_tls::files::CA_CERT).exists()) {
            return Ok(());
        }
        for path in below.iter().map(AsRef::as_ref).chain([dir]) {
            fs::create_dir_all(path).and_then(|()| self.take(path)).map_err(refusal(path))?;
        }
        Ok(())
    }

    /// Gives a TLS directory with its files to this owner.
    pub(super) fn take_over(self, dir: &Path) -> Result<(), Failure> {
        let mut files = fs::read_dir(dir).map_err(refusal(dir))?;
        files.try_for_each(|file| self.take(&file?.path())).map_err(refusal(dir))?;
        self.take(dir).map_err(refusal(dir))
    }

    fn take(self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.user), Some(self.group))
    }
}

fn refusal(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let (path, reason) = (path.display(), nbd_rpc::reason(&error));
        Failure::new(FAILED, format!("cannot set the owner of {path}: {reason}"))
            .hint("--owner needs root")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_two_numbers_or_names() {
        assert_eq!("root:root".parse(), Ok(Owner { user: 0, group: 0 }));
        assert_eq!("1:20".parse(), Ok(Owner { user: 1, group: 20 }));
        for bad in ["", "1", "1:", "no such user:root", "-1:1", "1:2:3"] {
            assert!(bad.parse::<Owner>().is_err(), "{bad}");
        }
    }
}
