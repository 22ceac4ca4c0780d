//! Devices whose server is a process of this machine. They need no record and no device manager.

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use nbd_proto::constants::TransmissionFlags;

use super::netlink::{Attribute, Command, Netlink};
use crate::device::{Device, SYS_BLOCK};
use crate::error::Error;

/// Tells the labels of these devices from writer IDs, and from the labels of other programs.
const PREFIX: &str = "cinderblock-local:";

/// Each file system accepts this block size, and partition tables usually need it.
const SECTOR_BYTES: u64 = 512;

/// An open device. The kernel disconnects it once this value and all its mounts are gone.
#[derive(Debug)]
pub struct LocalDevice {
    pub device: Device,
    _open: File,
}

impl LocalDevice {
    /// Starts a device that sends only reads and writes to `socket`, without a handshake.
    ///
    /// The server must be another process. A killed one would otherwise wait for its own answer.
    ///
    /// # Errors
    /// The kernel refuses. No device remains.
    pub fn start(socket: BorrowedFd<'_>, size: u64, label: &str) -> Result<Self, Error> {
        let netlink = Netlink::open().map_err(Error::driver("be used"))?;
        if !netlink.has_backend() {
            return Err(Error::OldKernel);
        }
        let label = format!("{PREFIX}{label}");
        let attributes = [
            Attribute::Size(size),
            Attribute::BlockSize(SECTOR_BYTES),
            Attribute::ServerFlags(TransmissionFlags::HAS_FLAGS.bits().into()),
            Attribute::Backend(&label),
            Attribute::Socket(socket),
        ];
        let number = netlink
            .call(Command::Connect, &attributes)
            .and_then(|it| it.ok_or_else(|| io::Error::other("the reply names no device")))
            .map_err(Error::driver("start the device"))?;
        let (device, index) = (Device(number), Attribute::Index(number));
        // The device must be open first, or udev would end it when it has looked at the content.
        let opened = File::open(device.to_string()).and_then(|file| {
            let changes = [index, Attribute::Backend(&label), Attribute::DisconnectOnClose];
            netlink.call(Command::Reconfigure, &changes).map(|_| Self { device, _open: file })
        });
        opened
            .inspect_err(|_| drop(netlink.call(Command::Disconnect, &[index])))
            .map_err(Error::driver("open the device"))
    }

    /// The label with which `device` was started. `None` for other kinds of devices.
    pub fn label(device: Device) -> Option<String> {
        let path = Path::new(SYS_BLOCK).join(device.name()).join("backend");
        fs::read_to_string(path).ok()?.trim_end().strip_prefix(PREFIX).map(str::to_owned)
    }
}
