//! The real driver: commands by netlink, status from sysfs.

use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io, thread};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tracing::warn;

use super::netlink::{Attribute, Command, Netlink};
use super::{Activity, Driver, Setup, Status, Timeouts};
use crate::device::{Device, SYS_BLOCK};
use crate::direct_read::Reader;
use crate::limits::{DEAD_CONNECTION_TIMEOUT, RESEND_CHECK};
use crate::writer_id::WriterId;

/// The interval of the requests' timers in milliseconds. Setting the driver's timeout changes it.
const IO_TIMEOUT: &str = "queue/io_timeout";
const IO_TIMEOUT_DEFAULT: &str = "30000";

/// The driver's timeout in the mode `Strict`: the shortest that it accepts.
const STRICT_SECONDS: u64 = 1;

/// The unit of the file `size`.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug)]
pub(crate) struct Kernel;

impl Driver for Kernel {
    fn has_ids(&self) -> io::Result<bool> {
        Ok(Netlink::open()?.has_backend())
    }

    fn connect(
        &self,
        device: Option<Device>,
        setup: &Setup,
        socket: BorrowedFd<'_>,
    ) -> io::Result<Device> {
        let device = Device::choose(device, Path::new(SYS_BLOCK))?;
        let id = setup.id.to_string();
        let mut attributes = vec![
            Attribute::Size(setup.size),
            Attribute::BlockSize(setup.block_size),
            Attribute::ServerFlags(setup.flags.bits().into()),
            Attribute::DeadConnectionSeconds(DEAD_CONNECTION_TIMEOUT.as_secs()),
            Attribute::Backend(&id),
            Attribute::Socket(socket),
        ];
        attributes.extend(device.map(|device| Attribute::Index(device.0)));
        let chosen = Netlink::open()?.call(Command::Connect, &attributes)?;
        chosen.map(Device).or(device).ok_or_else(|| io::Error::other("the reply names no device"))
    }

    fn reconnect(
        &self,
        device: Device,
        id: WriterId,
        timeouts: Timeouts,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let socket = Attribute::Socket(socket);
        match timeouts {
            Timeouts::Patient => reconfigure(device, id, &[socket]),
            Timeouts::Strict => reconfigure(device, id, &[Attribute::TimeoutSeconds(0), socket]),
        }
    }

    fn resize(&self, device: Device, id: WriterId, size: u64) -> io::Result<()> {
        reconfigure(device, id, &[Attribute::Size(size)])
    }

    fn timeouts(&self, device: Device) -> Timeouts {
        // The kernel rounds the value to its ticks, so equality cannot be tested.
        match read_number(device, IO_TIMEOUT) {
            Some(milliseconds) if milliseconds < STRICT_SECONDS * 1000 => Timeouts::Patient,
            _ => Timeouts::Strict,
        }
    }

    fn set_timeouts(&self, device: Device, id: WriterId, timeouts: Timeouts) -> io::Result<()> {
        match timeouts {
            Timeouts::Strict => {
                reconfigure(device, id, &[Attribute::TimeoutSeconds(STRICT_SECONDS)])
            }
            Timeouts::Patient => {
                reconfigure(device, id, &[Attribute::TimeoutSeconds(0)])?;
                fs::write(path(device, IO_TIMEOUT), RESEND_CHECK.as_millis().to_string())
            }
        }
    }

    fn is_claimed(&self, device: Device) -> bool {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        rustix::fs::open(device.to_string(), flags, Mode::empty()).err() == Some(Errno::BUSY)
    }

    fn read_block(&self, device: Device) -> io::Result<()> {
        static READER: LazyLock<Reader> = LazyLock::new(Reader::default);
        // This path names the running program even after an upgrade has replaced its file.
        READER.read(Path::new("/proc/self/exe"), &device.to_string())
    }

    fn disconnect(&self, device: Device) -> io::Result<()> {
        Netlink::open()?.call(Command::Disconnect, &[Attribute::Index(device.0)]).map(drop)
    }

    fn restore_defaults(&self, device: Device) {
        // The kernel may have removed the device.
        let _ = fs::write(path(device, IO_TIMEOUT), IO_TIMEOUT_DEFAULT);
    }

    fn devices(&self) -> BTreeSet<Device> {
        Device::all(Path::new(SYS_BLOCK))
    }

    fn status(&self, device: Device) -> Option<Status> {
        let read = |file| fs::read_to_string(path(device, file)).unwrap_or_default();
        path(device, "pid").exists().then(|| Status {
            id: read("backend").trim().parse().ok(),
            size: read_number(device, "size").unwrap_or(0).saturating_mul(SECTOR_BYTES),
            activity: activity(&read("stat")),
        })
    }

    fn watch(&self, notify: Box<dyn Fn() + Send>) -> io::Result<()> {
        let netlink = Netlink::open()?;
        netlink.subscribe()?;
        let listen = move || {
            loop {
                match netlink.wait_for_event() {
                    Ok(()) => notify(),
                    Err(error) => return warn!(%error, "no more events: reconnects will be slow"),
                }
            }
        };
        thread::Builder::new().name("nbd-events".to_owned()).spawn(listen).map(drop)
    }
}

fn reconfigure(device: Device, id: WriterId, changes: &[Attribute<'_>]) -> io::Result<()> {
    let id = id.to_string();
    let attributes = [&[Attribute::Index(device.0), Attribute::Backend(&id)], changes].concat();
    Netlink::open()?.call(Command::Reconfigure, &attributes).map(drop)
}

fn path(device: Device, file: &str) -> PathBuf {
    Path::new(SYS_BLOCK).join(device.name()).join(file)
}

fn read_number(device: Device, file: &str) -> Option<u64> {
    fs::read_to_string(path(device, file)).ok()?.trim().parse().ok()
}

/// Parses the file `stat`, which the kernel's `Documentation/block/stat.rst` describes.
fn activity(stat: &str) -> Activity {
    let column = |index| stat.split_whitespace().nth(index).and_then(|text| text.parse().ok());
    let [reads, writes, in_flight, discards] = [0, 4, 8, 11].map(|at| column(at).unwrap_or(0_u64));
    Activity { completed: reads.wrapping_add(writes).wrapping_add(discards), in_flight }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activity_counts_reads_writes_and_discards() {
        let stat = "   100 1 800 7   20 2 160 9    5 30 16   3 0 24 1   4 2\n";
        assert_eq!(activity(stat), Activity { completed: 123, in_flight: 5 });
        assert_eq!(activity(""), Activity::default());
    }
}
