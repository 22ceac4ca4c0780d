//! `nbdctl ca init --owner`: gives the directories of a new CA to the user of the services.
//!
//! Each file that the CA writes gets the owner of its directory, so no file needs a change.

use std::fs;
use std::os::unix::fs::lchown;
use std::path::Path;
use std::str::FromStr;

use nbd_ca::{BALANCER, CONTROL, Setup};

use crate::failure::{FAILED, Failure};

/// The numbers of a user and a group. A container image may have no names for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    user: u32,
    group: u32,
}

impl FromStr for Owner {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(user, group): (&str, &str)| {
            Some(Self { user: user.parse().ok()?, group: group.parse().ok()? })
        };
        text.split_once(':').and_then(parse).ok_or("expected two numbers, such as 10001:10001")
    }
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
            let (user, group) = (Some(self.user), Some(self.group));
            fs::create_dir_all(path).and_then(|()| lchown(path, user, group)).map_err(|error| {
                let (path, reason) = (path.display(), nbd_rpc::reason(&error));
                Failure::new(FAILED, format!("cannot set the owner of {path}: {reason}"))
                    .hint("--owner needs root")
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_two_numbers() {
        assert_eq!("1:20".parse(), Ok(Owner { user: 1, group: 20 }));
        for bad in ["", "1", "1:", "root:root", "-1:1", "1:2:3"] {
            assert!(bad.parse::<Owner>().is_err(), "{bad}");
        }
    }
}
