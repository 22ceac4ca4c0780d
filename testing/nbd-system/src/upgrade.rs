//! Tests of the current program against an earlier release: its program and its data.
//!
//! - [`open_data`]: the current program serves the data that the release wrote.
//! - [`open_backups`]: it restores the backups of the release, and continues them.
//! - [`roll`]: a cluster under load changes between the two versions, one process at a time.
//!
//! All panic if a check fails. `docs/internals/TESTING.md` describes the files of a [`Release`].

mod backups;
mod clients;
mod cluster;
mod commands;
mod content;
mod data;
mod holes;
mod level;
mod release;
mod report;
mod rolling;

pub use self::backups::open_backups;
pub use self::data::open_data;
pub use self::release::{Release, TOOLS, releases_directory};
pub use self::report::Report;
pub use self::rolling::{RollOptions, roll};

/// Which program a process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    /// The earlier release.
    Old,
    /// The program under test.
    New,
}

impl Version {
    const fn name(self) -> &'static str {
        match self {
            Self::Old => "old",
            Self::New => "new",
        }
    }

    const fn other(self) -> Self {
        match self {
            Self::Old => Self::New,
            Self::New => Self::Old,
        }
    }
}
