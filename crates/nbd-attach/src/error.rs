//! Why an operation on a device failed.

use std::io;
use std::path::{Path, PathBuf};

use crate::device::Device;
use crate::dial::DialError;

/// Why an operation on a device failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("the kernel's nbd driver cannot {action}: {cause}")]
    Driver { action: &'static str, cause: io::Error },
    #[error("cannot use {}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error("this kernel cannot reconnect devices safely; that needs Linux 5.14")]
    OldKernel,
    #[error("{0} is in use")]
    Busy(Device),
    #[error("{0} is mounted or in use; unmount it first, or use --force")]
    Mounted(Device),
    #[error("{0} already has this writer ID; detach it, or use another writer file")]
    WriterInUse(Device),
    #[error("{0} was not attached by `nbdctl attach`, or was attached through nbd-client")]
    Unmanaged(Device),
    #[error("{0} has no connection; `nbdctl devices` shows the reason")]
    Disconnected(Device),
    #[error("the volume has {size} bytes, which is not a multiple of the block size {block_size}")]
    BlockSize { size: u64, block_size: u64 },
    #[error("a device with TLS needs the device manager; run `systemctl start nbd-attach`")]
    NoManager,
    #[error("the device manager did not connect the device: {0}")]
    Handover(String),
    #[error("another device manager uses {}", .0.display())]
    ManagerRuns(PathBuf),
}

impl Error {
    pub(crate) fn driver(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Driver { action, cause }
    }

    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::File { path: path.to_owned(), cause }
    }
}
