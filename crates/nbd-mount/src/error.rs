//! Why a call failed.

use std::io;
use std::path::{Path, PathBuf};

use nbd_attach::DialError;

use crate::FileSystem;

/// Why a call failed. The caller adds the name of the volume.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Attach(#[from] nbd_attach::Error),
    #[error("no device manager runs: start nbd-attach with the same --state-dir")]
    NoManager,
    #[error("the volume has data, but no ext4 or XFS file system, so it was not formatted")]
    UnknownData,
    #[error("the volume has no file system, and a read-only mount cannot make one")]
    ReadOnly,
    #[error("the volume has no ext4 or XFS file system, and this mount never makes one")]
    NoFileSystem,
    #[error("the volume has no partitions: leave out --partition")]
    NoPartitions,
    #[error("choose one of these partitions with --partition: {0}")]
    UnclearPartition(String),
    #[error("the volume has the file system {found}: ask for that instead of {wanted}")]
    OtherFileSystem { found: FileSystem, wanted: FileSystem },
    #[error("{0} needs a volume of {mib} MiB: grow the volume", mib = .0.size_min() >> 20)]
    TooSmall(FileSystem),
    #[error("{} has a mount of another volume, or with other settings", .0.display())]
    Occupied(PathBuf),
    #[error("the volume is not mounted at {}", .0.display())]
    NotMounted(PathBuf),
    #[error("the volume is not attached to this machine")]
    NotAttached,
    #[error("the volume is still mounted at {}", .0.display())]
    StillMounted(PathBuf),
    #[error("the device has failed, so stop all its users and mount the volume again: {0}")]
    Failed(String),
    #[error("the volume is attached for a virtual machine that migrates: stop that one first")]
    Migrates,
    #[error(
        "/dev is only a copy, in which new devices do not appear: mount a devtmpfs there, as \
         --mount-dev of nbd-csi and nbd-attach does"
    )]
    NoDevtmpfs,
    #[error("the volume is encrypted, but no key was given")]
    NoKey,
    #[error("the volume is encrypted: restore it, and use `nbdctl mount --key-file`")]
    EncryptedImage,
    #[error(
        "no listed key opens the volume: give its key as `key`, or as `previous-1` to replace it"
    )]
    WrongKey,
    #[error(
        "the volume has data that is not encrypted, or has lost its header, so it was not \
         formatted: to encrypt files, copy them into a new volume"
    )]
    NotEncrypted,
    #[error("the volume has no complete LUKS2 header: mount it once as its only writer")]
    NoHeader,
    #[error("the volume's LUKS2 header is refused, because {0}: restore a snapshot or a backup")]
    BadHeader(String),
    #[error(
        "slot {0} needs too much memory to be tested: if it has an earlier key, remove it with \
         `cryptsetup luksKillSlot`"
    )]
    UntestedSlot(u8),
    #[error("with encryption, the volume needs {} MiB: grow the volume", .0 >> 20)]
    TooSmallToEncrypt(u64),
    #[error("encryption needs cryptsetup 2.4 or later: install the package cryptsetup-bin")]
    NoCryptsetup,
    #[error("encryption needs the kernel module dm-crypt: run `modprobe dm-crypt` on the machine")]
    NoDmCrypt,
    #[error("{program} failed: {reason}")]
    Program { program: String, code: Option<i32>, reason: String },
    #[error("cannot use {}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
}

impl Error {
    /// Whether the call waits for a server, for the device manager, or for another writer to leave.
    pub const fn is_temporary(&self) -> bool {
        use DialError::{NotReady, Refused, Unavailable};
        use nbd_attach::Error::{Busy, Dial, NoManager};
        matches!(
            self,
            Self::NoManager
                | Self::Attach(
                    NoManager | Busy(_) | Dial(Refused(_) | Unavailable(_) | NotReady(_))
                )
        )
    }

    /// The cluster's reason, if it has refused a writer.
    pub fn refusal(&self) -> Option<&str> {
        match self {
            Self::Attach(nbd_attach::Error::Dial(DialError::Refused(reason))) => Some(reason),
            _ => None,
        }
    }

    pub(crate) fn file(path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { path: path.as_ref().to_owned(), cause }
    }
}

impl From<DialError> for Error {
    fn from(error: DialError) -> Self {
        Self::Attach(error.into())
    }
}
