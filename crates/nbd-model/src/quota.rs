//! The quotas of projects, and what counts towards them.

use std::iter::Sum;
use std::ops::Add;

use crate::outcome::VolumeInfo;

/// Maximum number of projects with a quota. They take less than a tenth of the cluster map.
pub const QUOTAS_MAX: usize = 1024;

/// The limits of a project. The default has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Quota {
    /// The most bytes that the sizes of its volumes may add up to.
    pub bytes: Option<u64>,
    /// The most volumes that it may have.
    pub volumes: Option<u64>,
}

/// What a project has, or what a command adds to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Amount {
    /// The sum of the volumes' sizes.
    pub bytes: u64,
    /// The number of volumes.
    pub volumes: u64,
}

/// A growth that a quota forbids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Excess {
    is_of_bytes: bool,
    limit: u64,
    present: u64,
    added: u64,
}

/// The project to which the name of a volume belongs.
#[must_use]
pub fn project_of(volume: &str) -> Option<&str> {
    volume.split_once('/').map(|(project, _)| project)
}

/// The projects in which a volume counts. A pending name counts already, so that the last step of
/// a rename or undelete needs no check.
pub fn projects_of(volume: &VolumeInfo) -> impl Iterator<Item = &str> {
    let present = project_of(&volume.name).filter(|_| !volume.is_deleted());
    let wanted = volume.wanted.as_ref().and_then(|(name, _)| project_of(name));
    present.into_iter().chain(wanted.filter(|_| wanted != present))
}

impl Quota {
    /// Checks only the limits that `added` affects. A project may be above the other one.
    ///
    /// # Errors
    /// The first limit that the sum would exceed.
    pub fn check(self, present: Amount, added: Amount) -> Result<(), Excess> {
        let check = |is_of_bytes, limit: Option<u64>, present: u64, added: u64| match limit {
            Some(limit) if added > limit.saturating_sub(present) => {
                Err(Excess { is_of_bytes, limit, present, added })
            }
            _ => Ok(()),
        };
        check(true, self.bytes, present.bytes, added.bytes)?;
        check(false, self.volumes, present.volumes, added.volumes)
    }
}

impl Amount {
    /// No volume and no byte.
    pub const ZERO: Self = Self { bytes: 0, volumes: 0 };

    /// One volume of this size.
    #[must_use]
    pub const fn volume(bytes: u64) -> Self {
        Self { bytes, volumes: 1 }
    }

    /// What a change of a volume's size adds.
    #[must_use]
    pub const fn resize(old: u64, new: u64) -> Self {
        Self { bytes: new.saturating_sub(old), volumes: 0 }
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            volumes: self.volumes.saturating_add(other.volumes),
        }
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::ZERO, Self::add)
    }
}

impl Excess {
    /// The refusal for users. `size` displays a number of bytes.
    #[must_use]
    pub fn describe<S: std::fmt::Display>(self, project: &str, size: fn(u64) -> S) -> String {
        let Self { is_of_bytes, limit, present, added } = self;
        let (facts, flag) = if is_of_bytes {
            let [limit, present, added] = [limit, present, added].map(size);
            let facts = format!("{limit:#} and uses {present:#}, so {added:#} more do not fit");
            (facts, "--quota SIZE")
        } else {
            let s = if limit == 1 { "" } else { "s" };
            (format!("{limit} volume{s} and has {present}"), "--max-volumes COUNT")
        };
        let remedy = if added <= limit { "delete a volume, or " } else { "" };
        format!(
            "project {project} has a quota of {facts}: {remedy}ask the cluster's admin to run \
             `nbdctl project set {project} {flag}`"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VolumeId;

    #[test]
    fn a_limit_refuses_only_its_own_growth() {
        let quota = Quota { bytes: Some(10), volumes: Some(1) };
        let present = Amount { bytes: 8, volumes: 2 };
        assert!(quota.check(present, Amount::resize(4, 6)).is_ok());
        assert!(quota.check(present, Amount::resize(4, 7)).is_err());
        assert!(quota.check(present, Amount::volume(1)).is_err());
        assert!(quota.check(present + present, Amount::resize(4, 3)).is_ok());
    }

    #[test]
    fn a_refusal_advises_a_deletion_only_if_that_can_help() {
        for (present, added, helps) in [(0, 11, false), (8, 11, false), (8, 3, true)] {
            let excess = Excess { is_of_bytes: true, limit: 10, present, added };
            assert_eq!(excess.describe("shop", |bytes| bytes).contains("delete"), helps);
        }
    }

    #[test]
    fn a_volume_counts_once_in_the_project_of_each_name() {
        for (wanted, kept_until_ms, expected) in [
            (None, 0, "a"),
            (None, 1, ""),
            (Some("a/new"), 0, "a"),
            (Some("a/new"), 1, "a"),
            (Some("b/new"), 0, "ab"),
        ] {
            let wanted = wanted.map(|name| (name.into(), VolumeId(2)));
            let plain = VolumeInfo::new(VolumeId(1), "a/v", 4096, "");
            let volume = VolumeInfo { wanted, kept_until_ms, ..plain };
            assert_eq!(String::from_iter(projects_of(&volume)), expected);
        }
    }
}
