//! Copies volumes: import, export, backup, restore, mirror and clone.
//!
//! A call takes plain options, and most take a [`ManagedCluster`]. Its [`Progress`] passes messages
//! to a [`Reporter`], and cancels the call. Repeating an interrupted call resumes it.
//!
//! Give calls their own runtime, because some steps block on files. A cancelled call can hold its
//! journal a moment longer, so a repetition at once can meet a conflict.
//!
//! The calls:
//! - [`import`], [`export`]: copy an image, with the checks before and after the copy.
//! - [`backup`], [`restore`]: copy many volumes with their settings.
//! - [`mirror`]: gives a standby in another cluster the present content of its source.
//! - [`clone`]: copies a snapshot into a new volume.
//! - [`repository`]: prunes and checks a repository.
//!
//! The cluster:
//! - `managed`: its control API (`api`) and NBD `servers`; `options`: what all copies share.
//! - `snapshots`: takes, attaches and deletes the snapshots that are copied.
//! - [`volume_ref`]: checks that a volume exists and has not been replaced.
//! - `writer`: holds a volume as its single writer; `fill`: keeps clients out until the copy ends.
//! - `state`: whether a volume is whole; [`standby`]: the rounds of a standby copy.
//! - `without_fill`: the marks that stand for a fill below format level 7.
//!
//! The engine:
//! - `engine`: copies pieces concurrently; `stream`: copies from and to pipes.
//! - `verify`: compares the target with the source; `difference`: writes only what differs.
//! - `journal`: saves the progress for the next run; `resume` decides whether an import resumes.
//! - `progress`: tells the caller how a copy advances; `outcome`: the result for several volumes.
//! - `failure`: the error of all calls; [`human`] formats sizes and names in messages.
//! - `rate`: limits how fast a copy reads.
//!
//! Sources and targets:
//! - `endpoint`: a raw image (`file`), an NBD export (`remote`), or a backup (`backup_image`).
//! - `backup_choice`: finds a backup in a repository.
//! - `manifest`: the files of a directory of images.
//!
//! Image formats:
//! - [`mod@format`]: detects the format of an image.
//! - `image`: checks all files of an image before an import; `layout` reads their metadata.
//! - `hints`: the commands that unpack an image; `find_image` picks it from an archive's files.
//! - `qemu`: serves images of other formats through a private `qemu-nbd`.

mod api;
pub mod backup;
mod backup_choice;
mod backup_image;

pub mod clone;
mod difference;
mod endpoint;
mod engine;
pub mod export;
mod failure;
mod file;
mod fill;
mod find_image;
pub mod format;
mod hints;
pub mod human;
mod image;
pub mod import;
mod journal;
mod layout;
mod managed;
mod manifest;
pub mod mirror;
mod options;
mod outcome;
mod progress;
mod qemu;
mod rate;
mod remote;
pub mod repository;
pub mod restore;
mod resume;
mod servers;
mod snapshots;
pub mod standby;
mod state;
mod stream;
mod verify;
pub mod volume_ref;
mod without_fill;
mod writer;

use nbd_proto::ExportName;

pub use self::api::ControlApi;
pub use self::backup_choice::{At, BackupChoice};
pub use self::backup_image::{BackupImage, Zeroed};
pub use self::endpoint::{LocalSource, Region};
pub use self::failure::{Failure, FailureCause, FailureKind};
pub use self::fill::says_unfinished;
pub use self::managed::{ManagedCluster, export_name};
pub use self::options::CopyOptions;
pub use self::outcome::{FailedVolumes, Outcome, check_complete};
pub use self::progress::{Call, Progress, Reporter};
pub use self::qemu::{Launcher, find_program};
pub use self::rate::RateLimit;
pub use self::servers::NbdServers;
pub use nbd_client::Preference;

/// The only format that does not need qemu.
pub const RAW: &str = "raw";

/// The name of a volume in a message.
fn shown_name(volume: &ExportName) -> String {
    human::name(volume_ref::volume_name(volume))
}
