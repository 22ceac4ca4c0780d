//! A driver that keeps its sockets like the kernel, but sends no requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpStream;
use std::os::fd::BorrowedFd;
use std::sync::Mutex;
use std::{fmt, io};

use crate::driver::{Activity, Driver, Setup, Status, Timeouts};
use crate::{Device, WriterId};

#[derive(Default)]
pub(super) struct FakeDriver {
    devices: Mutex<BTreeMap<Device, FakeDevice>>,
    listeners: Mutex<Vec<Box<dyn Fn() + Send>>>,
}

pub(super) struct FakeDevice {
    pub(super) status: Status,
    pub(super) socket: TcpStream,
    /// How many sockets the device has been given.
    pub(super) sockets: usize,
    pub(super) is_claimed: bool,
    timeouts: Timeouts,
}

impl FakeDriver {
    pub(super) fn with<T>(&self, device: Device, work: impl FnOnce(&mut FakeDevice) -> T) -> T {
        work(self.devices.lock().unwrap().get_mut(&device).unwrap())
    }

    pub(super) fn send_event(&self) {
        self.listeners.lock().unwrap().iter().for_each(|notify| notify());
    }

    fn change(
        &self,
        at: Device,
        id: WriterId,
        work: impl FnOnce(&mut FakeDevice),
    ) -> io::Result<()> {
        let mut devices = self.devices.lock().unwrap();
        let device = devices.get_mut(&at).filter(|device| device.status.id == Some(id));
        device.map(work).ok_or_else(|| io::ErrorKind::InvalidInput.into())
    }
}

impl fmt::Debug for FakeDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FakeDriver")
    }
}

impl Driver for FakeDriver {
    fn has_ids(&self) -> io::Result<bool> {
        Ok(true)
    }

    fn connect(&self, at: Option<Device>, setup: &Setup, fd: BorrowedFd<'_>) -> io::Result<Device> {
        let status = Status { id: Some(setup.id), size: setup.size, activity: Activity::default() };
        let (socket, timeouts) = (fd.try_clone_to_owned()?.into(), Timeouts::Strict);
        let device = FakeDevice { status, socket, sockets: 1, is_claimed: false, timeouts };
        let at = at.unwrap_or(Device::FIRST);
        assert!(self.devices.lock().unwrap().insert(at, device).is_none());
        Ok(at)
    }

    fn reconnect(
        &self,
        at: Device,
        id: WriterId,
        _: Timeouts,
        fd: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let socket = fd.try_clone_to_owned()?.into();
        self.change(at, id, |device| (device.socket, device.sockets) = (socket, device.sockets + 1))
    }

    fn resize(&self, device: Device, id: WriterId, size: u64) -> io::Result<()> {
        self.change(device, id, |device| device.status.size = size)
    }

    fn timeouts(&self, device: Device) -> Timeouts {
        self.devices.lock().unwrap().get(&device).map_or(Timeouts::Strict, |device| device.timeouts)
    }

    fn set_timeouts(&self, device: Device, id: WriterId, timeouts: Timeouts) -> io::Result<()> {
        self.change(device, id, |device| device.timeouts = timeouts)
    }

    fn is_claimed(&self, device: Device) -> bool {
        self.with(device, |device| device.is_claimed)
    }

    /// No server of these tests answers a request.
    fn read_block(&self, device: Device) -> io::Result<()> {
        self.with(device, |device| device.status.activity.in_flight += 1);
        Ok(())
    }

    fn disconnect(&self, device: Device) -> io::Result<()> {
        self.devices.lock().unwrap().remove(&device);
        Ok(())
    }

    fn restore_defaults(&self, _: Device) {}

    fn devices(&self) -> BTreeSet<Device> {
        self.devices.lock().unwrap().keys().copied().collect()
    }

    fn status(&self, device: Device) -> Option<Status> {
        self.devices.lock().unwrap().get(&device).map(|device| device.status)
    }

    fn watch(&self, notify: Box<dyn Fn() + Send>) -> io::Result<()> {
        self.listeners.lock().unwrap().push(notify);
        Ok(())
    }
}
