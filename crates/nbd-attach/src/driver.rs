//! The kernel's nbd driver, as far as this crate uses it. Tests replace it by a fake.
//!
//! The driver resends a request of a dead connection only when the request's timer fires. What
//! else the timer does depends on the driver's timeout:
//!
//! | [`Timeouts`] | driver's timeout | the connection is the same | it was replaced |
//! | --- | --- | --- | --- |
//! | `Patient` | none | logs a line, and waits on | resends the request |
//! | `Strict` | 1 s | closes it, and resends later | resends the request |
//!
//! A short timeout would close the connection under every slow request, which then never completes.
//! A long timeout would pause I/O for that long. So devices are `Patient`, and the block layer's
//! `io_timeout` makes the timer fire often. The device manager uses `Strict` during an outage, and
//! to close a stalled connection, because only the kernel holds its socket.

mod kernel;
pub(crate) mod local;
mod netlink;

use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;
use std::{fmt, io};

use nbd_proto::constants::TransmissionFlags;

pub(crate) use self::kernel::Kernel;
use crate::device::Device;
use crate::writer_id::WriterId;

/// Calls that take a [`WriterId`] fail unless the device has this ID. Only `devices` and `status`
/// never block.
pub(crate) trait Driver: fmt::Debug + Send + Sync {
    /// Whether the driver stores an ID for each device.
    fn has_ids(&self) -> io::Result<bool>;

    /// Starts a device. Without `device`, the driver chooses one.
    fn connect(
        &self,
        device: Option<Device>,
        setup: &Setup,
        socket: BorrowedFd<'_>,
    ) -> io::Result<Device>;

    /// Replaces the dead socket. The driver silently drops `socket` if the old one is alive.
    /// `timeouts` is the device's mode. `Strict` ends here, or it would close the new socket too.
    fn reconnect(
        &self,
        device: Device,
        id: WriterId,
        timeouts: Timeouts,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()>;

    /// Newer kernels wait for all in-flight requests, so the connection must work.
    fn resize(&self, device: Device, id: WriterId, size: u64) -> io::Result<()>;

    fn timeouts(&self, device: Device) -> Timeouts;

    /// For `Patient`, newer kernels wait for all in-flight requests.
    fn set_timeouts(&self, device: Device, id: WriterId, timeouts: Timeouts) -> io::Result<()>;

    /// Whether a file system, swap or another driver holds the device.
    fn is_claimed(&self, device: Device) -> bool;

    /// Reads the first block from the server, and not from the page cache.
    fn read_block(&self, device: Device) -> io::Result<()>;

    /// Sends `NBD_CMD_DISC`, and fails all requests. The status stays until the last user has
    /// closed the device.
    fn disconnect(&self, device: Device) -> io::Result<()>;

    /// Restores the settings that outlast a disconnect, for the next user of the device.
    fn restore_defaults(&self, device: Device);

    fn devices(&self) -> BTreeSet<Device>;

    /// `None` if the device is free.
    fn status(&self, device: Device) -> Option<Status>;

    /// Calls `notify` from another thread whenever a connection may have died.
    fn watch(&self, notify: Box<dyn Fn() + Send>) -> io::Result<()>;
}

/// The properties of a new device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Setup {
    pub(crate) id: WriterId,
    pub(crate) size: u64,
    pub(crate) block_size: u64,
    pub(crate) flags: TransmissionFlags,
}

/// What the driver does with a slow request; see the [module](self).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeouts {
    Patient,
    Strict,
}

/// An attached device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    /// `None` for the devices of other programs.
    pub(crate) id: Option<WriterId>,
    pub(crate) size: u64,
    pub(crate) activity: Activity,
}

/// The request counters of a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Activity {
    pub completed: u64,
    pub in_flight: u64,
}

impl dyn Driver {
    /// The status of `device`, if it still has this ID.
    pub(crate) fn status_of(&self, device: Device, id: WriterId) -> Option<Status> {
        self.status(device).filter(|status| status.id == Some(id))
    }
}
