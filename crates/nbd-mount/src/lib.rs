//! Attaches, formats, mounts and grows volumes, for `nbdctl`, the CSI driver and the Docker plugin.
//!
//! Calls store nothing. The kernel's devices, the mount table and the volume's content say how
//! far a call has come, so each call can be repeated after a kill. All calls block their thread.
//! The caller runs one call for each volume at a time, see [`Busy`].
//!
//! - `mounter`: the calls for mounts. `devices`: those for devices. `bind`: further mount points.
//! - `directories`: the mounts of `nbdctl mount`. [`image`]: those of `nbdctl repo mount`.
//! - `migration`: raw devices that pass between machines. `trim`: frees deleted files' space.
//! - `format`: decides whether a volume may be formatted. `blank`: asks the cluster for that.
//! - `luks`: the encryption of a volume. `keys`: its keys. `encrypted`: its calls for CSI.
//! - `file_system`: what differs between ext4 and XFS.
//! - `disk`: an open device, and the programs that work on it.
//! - [`mounts`]: the mount table.
//! - `busy`, `socket`: what both drivers need to serve calls.

mod bind;
mod blank;
mod busy;
mod devices;
mod directories;
mod disk;
mod encrypted;
mod error;
mod file_system;
mod format;
pub mod image;
mod keys;
mod limits;
mod luks;
mod migration;
mod mounter;
pub mod mounts;
mod socket;
mod trim;

pub use busy::{Busy, Guard};
pub use devices::{Attached, Flags, Mounter};
pub use directories::{Directories, Outcome, Request};
pub use error::Error;
pub use file_system::FileSystem;
pub use keys::{KeyError, Keys};
pub use limits::HEADER_BYTES;
pub use luks::require_support as require_encryption;
pub use mounter::MountOptions;
pub use socket::listen;
