//! The devices of this machine: attach, detach, grow and list them.
//!
//! These calls block their thread while the kernel works.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::writer::TAKEN_OVER;
use nbd_proto::constants::TransmissionFlags;
use tokio::time::sleep;

use crate::device::Device;
use crate::dial::{Session, Target};
use crate::driver::{Driver, Kernel, Setup, Timeouts};
use crate::error::Error;
use crate::limits::{
    BUSY_TIMEOUT, HANDOVER_TIMEOUT, MANAGER_TIMEOUT, RETRY_DELAY, STALL_TIMEOUT, UNMANAGED_TIMEOUT,
};
use crate::record::{Locked, Record, StateDirectory};
use crate::writer_file::WriterFile;
use crate::writer_id::WriterId;

/// The kernel's NBD devices, and a state directory with their records.
#[derive(Debug, Clone)]
pub struct Machine {
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) directory: StateDirectory,
}

/// How to attach a volume.
#[derive(Debug, Clone, Copy)]
pub struct AttachOptions {
    /// `None` takes the first free device.
    pub device: Option<Device>,
    pub block_size: u64,
    /// How long to wait for a server, or for another writer to leave.
    pub retry_for: Duration,
}

/// A device in the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub device: Device,
    pub state: State,
    /// In bytes. `None` once a failed device is closed.
    pub size: Option<u64>,
    /// `None` if the device has no record.
    pub target: Option<Target>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    Connected {
        server: String,
    },
    /// Requests wait for a new connection.
    Reconnecting {
        last_error: Option<String>,
    },
    /// Requests fail, until the volume is attached again.
    Failed {
        reason: String,
    },
    /// Another program has attached the device, and nothing reconnects it.
    Unmanaged,
}

impl State {
    /// Whether the device has failed only because its volume has migrated to another writer.
    pub fn is_taken_over(&self) -> bool {
        matches!(self, Self::Failed { reason } if reason == TAKEN_OVER)
    }
}

/// The size of a device in bytes, before and after [`Machine::grow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Growth {
    pub from: u64,
    pub to: u64,
}

impl Machine {
    pub fn new(state_directory: PathBuf) -> Self {
        Self { driver: Arc::new(Kernel), directory: StateDirectory::new(state_directory) }
    }

    /// Whether a device manager runs. `None` if only root may know.
    pub fn has_manager(&self) -> Option<bool> {
        self.directory.has_manager()
    }

    /// Attaches a volume. If a device already has this volume and writer ID, or the newest ID in
    /// `file`, returns that device. Otherwise the new device replaces the one that `file` names.
    ///
    /// # Errors
    /// No server grants the volume, or the kernel refuses. No device remains.
    pub async fn attach(
        &self,
        target: Target,
        mut file: Option<WriterFile>,
        options: AttachOptions,
    ) -> Result<Device, Error> {
        if !self.driver.has_ids().map_err(Error::driver("be used"))? {
            return Err(Error::OldKernel);
        }
        self.recover()?;
        let writer_id = file.as_ref().and_then(WriterFile::newest).unwrap_or(target.writer_id);
        if let Some((device, record)) = self.attachment_of(writer_id).await? {
            let record = record.filter(|record| record.failure.is_none());
            let is_same = record
                .is_some_and(|record| record.target.is_same(Target { writer_id, ..target }))
                && options.device.is_none_or(|wanted| wanted == device);
            return if is_same { Ok(device) } else { Err(Error::WriterInUse(device)) };
        }
        let is_managed = self.wait_for_manager(options.retry_for.min(MANAGER_TIMEOUT)).await;
        let has_tls = target.tls.is_some();
        if has_tls && !is_managed {
            return Err(Error::NoManager);
        }
        let socket_timeout = if is_managed { STALL_TIMEOUT } else { UNMANAGED_TIMEOUT };
        let session =
            target.first_session(file.as_mut(), socket_timeout, options.retry_for).await?;
        let id = target.writer_id;
        let device = match self.start(target, options, &session).await {
            Ok(device) => device,
            Err(error) => {
                session.close().await;
                return Err(error);
            }
        };
        drop(session);
        self.directory.notify_manager();
        let ready = async {
            if has_tls {
                self.wait_for_handover(device).await?;
            }
            let set = self.driver.set_timeouts(device, id, Timeouts::Patient);
            set.map_err(Error::driver("set the timeouts"))
        };
        // The first error explains more than a second one.
        ready.await.inspect_err(|_| drop(self.undo_attach(device, id)))?;
        Ok(device)
    }

    /// Records the device of an attach that was killed just after the kernel had started it. That
    /// device would otherwise hold its volume unnoticed.
    ///
    /// # Errors
    /// The state directory is not usable.
    pub fn recover(&self) -> Result<(), Error> {
        self.directory.pending()?.map_or(Ok(()), |_| self.adopt_pending(&self.directory.lock()?))
    }

    fn adopt_pending(&self, locked: &Locked<'_>) -> Result<(), Error> {
        if let Some(record) = self.directory.pending()? {
            locked.settle_pending(self.device_with(record.target.writer_id))?;
            self.directory.notify_manager();
        }
        Ok(())
    }

    /// The device with this ID, and its record. Waits briefly while the device has no record,
    /// because a detached device keeps its ID until udev has closed it.
    async fn attachment_of(&self, id: WriterId) -> Result<Option<(Device, Option<Record>)>, Error> {
        let started_at = Instant::now();
        while let Some(device) = self.device_with(id) {
            let record = self.directory.read(device)?;
            if record.is_some() || started_at.elapsed() >= BUSY_TIMEOUT {
                return Ok(Some((device, record)));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(None)
    }

    /// Ends the device of a failed attach, unless another attach has got its number meanwhile.
    pub(crate) fn undo_attach(&self, device: Device, id: WriterId) -> Result<(), Error> {
        let locked = self.directory.lock()?;
        match self.driver.status(device) {
            Some(status) if status.id != Some(id) => Ok(()),
            _ => self.end(&locked, device),
        }
    }

    async fn wait_for_manager(&self, timeout: Duration) -> bool {
        let started_at = Instant::now();
        while self.has_manager() != Some(true) {
            if started_at.elapsed() >= timeout {
                return false;
            }
            sleep(RETRY_DELAY).await;
        }
        true
    }

    /// Gives the session to the kernel, and writes the record.
    async fn start(
        &self,
        target: Target,
        options: AttachOptions,
        session: &Session,
    ) -> Result<Device, Error> {
        let (size, block_size) = (session.export.size, options.block_size);
        if size.checked_rem(block_size) != Some(0) {
            return Err(Error::BlockSize { size, block_size });
        }
        // Every reply means stable storage, so flushes would only cost round trips. The kernel's
        // counters would also hide a stalled flush from the device manager.
        let unneeded = TransmissionFlags::SEND_FLUSH | TransmissionFlags::SEND_FUA;
        let flags = session.export.flags.without(unneeded);
        let setup = Setup { id: target.writer_id, size, block_size, flags };
        let socket = first_socket(session).map_err(Error::driver("get a socket"))?;
        let link = target.tls.is_none().then(|| session.link.clone());
        let (serial, branch) = (rand::random(), session.branch.clone());
        let record =
            Record { serial, block_size, last_error: None, failure: None, branch, target, link };
        let started_at = Instant::now();
        loop {
            match self.connect(options.device, &setup, &socket, &record) {
                Err(Error::Busy(_)) if started_at.elapsed() < BUSY_TIMEOUT => {
                    sleep(RETRY_DELAY).await;
                }
                connected => return connected,
            }
        }
    }

    fn connect(
        &self,
        wanted: Option<Device>,
        setup: &Setup,
        socket: &OwnedFd,
        record: &Record,
    ) -> Result<Device, Error> {
        let locked = self.directory.lock()?;
        // Two devices with one ID would both write, and would replace each other's sessions.
        if let Some(device) = self.device_with(setup.id) {
            return Err(Error::WriterInUse(device));
        }
        self.adopt_pending(&locked)?;
        locked.write_pending(record)?;
        let connected = self.driver.connect(wanted, setup, socket.as_fd());
        let recorded = locked.settle_pending(connected.as_ref().ok().copied());
        let device = connected.map_err(|cause| match wanted {
            Some(device) if cause.kind() == io::ErrorKind::ResourceBusy => Error::Busy(device),
            _ => Error::Driver { action: "start the device", cause },
        })?;
        recorded.inspect_err(|_| drop(self.driver.disconnect(device)))?;
        Ok(device)
    }

    async fn wait_for_handover(&self, device: Device) -> Result<(), Error> {
        let started_at = Instant::now();
        loop {
            let record = self.directory.read(device)?.ok_or(Error::Unmanaged(device))?;
            match record.failure {
                Some(reason) => return Err(Error::Handover(reason)),
                None if record.is_connected(Instant::now()) => return Ok(()),
                None if started_at.elapsed() < HANDOVER_TIMEOUT => sleep(RETRY_DELAY).await,
                None => {
                    let reason = record.last_error.unwrap_or_else(|| "it hangs".to_owned());
                    return Err(Error::Handover(reason));
                }
            }
        }
    }

    /// Ends a device, and frees its volume. With `force`, the users of the device get errors.
    ///
    /// # Errors
    /// The device is free, in use or that of another program, or the kernel refuses.
    pub fn detach(&self, device: Device, force: bool) -> Result<(), Error> {
        // Opening a device can wait for its connection, which the lock would prevent.
        if !force && self.driver.status(device).is_some() && self.driver.is_claimed(device) {
            return Err(Error::Mounted(device));
        }
        self.end(&self.directory.lock()?, device)
    }

    /// Needs no valid record, so that a damaged one keeps no device attached.
    fn end(&self, locked: &Locked<'_>, device: Device) -> Result<(), Error> {
        self.adopt_pending(locked)?;
        match self.driver.status(device) {
            Some(status) if status.id.is_none() => {
                locked.remove(device)?;
                return Err(Error::Unmanaged(device));
            }
            Some(_) => self.driver.disconnect(device).map_err(Error::driver("end the device"))?,
            None if self.directory.devices()?.contains(&device) => {}
            None => return Err(Error::Unmanaged(device)),
        }
        self.driver.restore_defaults(device);
        locked.remove(device)?;
        self.directory.notify_manager();
        Ok(())
    }

    /// Gives a device the present size of its volume.
    ///
    /// # Errors
    /// The device has no record or no connection, no server answers, or the kernel refuses.
    pub async fn grow(&self, device: Device) -> Result<Growth, Error> {
        let record = || self.directory.read(device)?.ok_or(Error::Unmanaged(device));
        let size = record()?.target.size().await?;
        // The device may have got another connection meanwhile.
        self.resize(device, &record()?, size)
    }

    /// Never shrinks the device, and omits an incomplete last block.
    pub(crate) fn resize(
        &self,
        device: Device,
        record: &Record,
        volume_size: u64,
    ) -> Result<Growth, Error> {
        let id = record.target.writer_id;
        let from = self.driver.status_of(device, id).ok_or(Error::Unmanaged(device))?.size;
        let to = from.max(volume_size - volume_size.checked_rem(record.block_size).unwrap_or(0));
        if to > from {
            if !record.is_connected(Instant::now()) {
                return Err(Error::Disconnected(device));
            }
            self.driver.resize(device, id, to).map_err(Error::driver("grow the device"))?;
        }
        Ok(Growth { from, to })
    }

    /// All attached devices, and those that have failed.
    ///
    /// # Errors
    /// The state directory cannot be read.
    pub fn list(&self) -> Result<Vec<Listed>, Error> {
        let mut devices = self.directory.devices()?;
        devices.extend(self.driver.devices());
        devices.into_iter().filter_map(|device| self.describe(device).transpose()).collect()
    }

    /// The devices of one volume. Each state needs a search in the kernel's table of sockets, so
    /// this is much faster than [`Self::list`].
    ///
    /// # Errors
    /// The state directory cannot be read.
    pub fn list_of(&self, volume: &str) -> Result<Vec<Listed>, Error> {
        let mut list = Vec::new();
        for device in self.directory.devices()? {
            if self.directory.read(device)?.is_some_and(|record| record.target.volume == volume) {
                list.extend(self.describe(device)?);
            }
        }
        // Another volume may have got a device meanwhile.
        list.retain(|listed| listed.target.as_ref().is_some_and(|it| it.volume == volume));
        Ok(list)
    }

    /// `None` if the device is free.
    ///
    /// # Errors
    /// Its record cannot be read.
    pub fn describe(&self, device: Device) -> Result<Option<Listed>, Error> {
        let status = self.driver.status(device);
        let record = self.directory.read(device)?.filter(|record| match status {
            Some(status) => status.id == Some(record.target.writer_id),
            None => record.failure.is_some(),
        });
        Ok((status.is_some() || record.is_some()).then(|| {
            let state = record.as_ref().map_or(State::Unmanaged, state_of);
            let target = record.map(|record| record.target);
            Listed { device, state, size: status.map(|status| status.size), target }
        }))
    }

    fn device_with(&self, id: WriterId) -> Option<Device> {
        let mut devices = self.driver.devices().into_iter();
        devices.find(|device| self.driver.status_of(*device, id).is_some())
    }
}

fn state_of(record: &Record) -> State {
    match (&record.failure, &record.link) {
        (Some(reason), _) => State::Failed { reason: reason.clone() },
        (None, Some(link)) if record.is_connected(Instant::now()) => {
            State::Connected { server: link.server.clone() }
        }
        _ => State::Reconnecting { last_error: record.last_error.clone() },
    }
}

/// The socket with which a device starts. The kernel cannot use TLS, so such a device gets a dead
/// socket, and the device manager resumes its session.
fn first_socket(session: &Session) -> io::Result<OwnedFd> {
    match session.plain_socket() {
        Some(socket) => socket.try_clone_to_owned(),
        None => Ok(UnixStream::pair()?.0.into()),
    }
}
