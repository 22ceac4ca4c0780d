//! Finds, attaches, grows and detaches the devices of volumes.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nbd_attach::{
    AttachOptions, Device, DialError, Listed, Machine, Migration, Preference, STATE_DIRECTORY,
    SYS_BLOCK, State, Target, WriterId,
};
use nbd_service::HostPort;
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::limits::{FIRST_DEVICE, RETRY_DELAY, SECTOR_BYTES};
use crate::luks::Mapping;
use crate::mounts::{self, Mount};
use crate::{Busy, Error, Guard, blank};

/// The flags of a driver that attaches volumes.
#[derive(Debug, Clone, clap::Args)]
#[group(id = "devices")]
pub struct Flags {
    /// The NBD addresses of the load balancers, separated by commas. Default: those that a TLS
    /// directory from `nbdctl join` knows, else 127.0.0.1:10809.
    #[arg(long, env = "NBD_SERVERS", value_name = "HOST:PORT", value_delimiter = ',')]
    pub(crate) nbd: Vec<HostPort>,

    /// The state directory of the device manager.
    #[arg(long, env = "NBD_ATTACH_STATE_DIR", default_value = STATE_DIRECTORY, value_name = "DIR")]
    pub(crate) state_dir: PathBuf,
}

const DEFAULT_SERVER: &str = "127.0.0.1:10809";

/// The volumes of one cluster on this machine.
#[derive(Debug)]
pub struct Mounter {
    pub(crate) machine: Machine,
    /// Empty if the operator has chosen none.
    servers: Vec<String>,
    tls: Option<PathBuf>,
    /// The devices that running calls are about to attach.
    reserved: Busy,
    /// While a device grows, the kernel reconnects none. One at a time keeps these pauses short.
    growing: Mutex<()>,
    /// The hex digits with which each writer ID begins.
    mark: String,
    /// The mount points that are being trimmed or unmounted.
    pub(crate) points: Busy,
    /// The directory with the progress of trims.
    pub(crate) trims: PathBuf,
}

/// A device of a volume. A volume can have a read-only one beside its writable one. Only a
/// volume that migrates has several writable ones.
#[derive(Debug, Clone)]
pub struct Attached {
    pub device: Device,
    pub state: State,
    /// In bytes. 0 once a failed device is closed.
    pub size: u64,
    pub(crate) target: Target,
}

impl Attached {
    fn of(Listed { device, state, size, target }: Listed) -> Option<Self> {
        Some(Self { device, state, size: size.unwrap_or(0), target: target? })
    }

    pub fn volume(&self) -> &str {
        &self.target.volume
    }

    pub(crate) fn has_mapping(&self) -> bool {
        Mapping::of(self.device).path().is_some()
    }

    pub(crate) fn is_migratable(&self) -> bool {
        self.target.migration != Migration::Off
    }

    /// A format, a check or a mount writes, and would take the volume from a virtual machine.
    pub(crate) fn unless_migratable(self) -> Result<Self, Error> {
        if self.is_migratable() { Err(Error::Migrates) } else { Ok(self) }
    }

    /// Why the device, or its file system at `mount`, needs a new start.
    pub fn failure(&self, mount: Option<&Mount>) -> Option<String> {
        if let State::Failed { reason } = &self.state {
            return Some(reason.clone());
        }
        let has_stopped = mount.is_some_and(Mount::has_stopped);
        has_stopped.then(|| "an I/O error has stopped the file system".to_owned())
    }

    pub(crate) fn unless_failed(self, mount: Option<&Mount>) -> Result<Self, Error> {
        self.failure(mount).map(Error::Failed).map_or(Ok(self), Err)
    }

    pub(crate) const fn has_failed(&self) -> bool {
        matches!(self.state, State::Failed { .. })
    }
}

impl Mounter {
    pub fn new(flags: Flags, tls: Option<PathBuf>) -> Self {
        Self {
            trims: flags.state_dir.join("trims"),
            machine: Machine::new(flags.state_dir),
            servers: flags.nbd.iter().map(ToString::to_string).collect(),
            // The device manager has another working directory.
            tls: tls.map(|path| std::path::absolute(&path).unwrap_or(path)),
            reserved: Busy::default(),
            growing: Mutex::default(),
            mark: String::new(),
            points: Busy::default(),
        }
    }

    /// Begins each new writer ID with the hex digits of `mark`.
    #[must_use]
    pub fn with_mark(self, mark: String) -> Self {
        Self { mark, ..self }
    }

    /// The devices of all volumes. Takes no lock and opens no device, so it works in an outage.
    ///
    /// # Errors
    /// The state directory cannot be read.
    pub fn all_devices(&self) -> Result<Vec<Attached>, Error> {
        Ok(self.machine.list()?.into_iter().filter_map(Attached::of).collect())
    }

    /// The devices of `volume`, including failed ones.
    ///
    /// # Errors
    /// The state directory is not usable.
    pub fn devices(&self, volume: &str) -> Result<Vec<Attached>, Error> {
        self.machine.recover()?;
        Ok(self.machine.list_of(volume)?.into_iter().filter_map(Attached::of).collect())
    }

    pub(crate) fn volume_of(&self, device: Device) -> Result<Option<String>, Error> {
        let listed = self.machine.describe(device)?;
        Ok(listed.and_then(|listed| listed.target).map(|target| target.volume))
    }

    /// Whether the device manager runs, and a server tells whether `volume` exists.
    pub fn answers(&self, volume: &str) -> bool {
        let size = self.new_target(volume, true).and_then(|it| Ok(block_on(it.size())??));
        let is_down =
            matches!(&size, Err(Error::Attach(nbd_attach::Error::Dial(it))) if it.is_unavailable());
        !is_down && self.machine.has_manager() == Some(true)
    }

    /// Attaches an existing volume as a raw device, unless it has one.
    ///
    /// # Errors
    /// The volume is missing, or no server grants it within `retry_for`.
    pub fn attach(
        &self,
        volume: &str,
        read_only: bool,
        retry_for: Duration,
    ) -> Result<Attached, Error> {
        self.attach_with(volume, read_only, SECTOR_BYTES, retry_for)
    }

    pub(crate) fn attach_with(
        &self,
        volume: &str,
        read_only: bool,
        block_size: u64,
        retry_for: Duration,
    ) -> Result<Attached, Error> {
        let target = self.new_target(volume, read_only)?;
        for attached in self.devices(volume)? {
            if attached.target.read_only != read_only {
                continue;
            }
            if !attached.has_failed() {
                return attached.unless_migratable();
            }
            self.detach_device(&attached)?;
        }
        retry(retry_for, || self.try_attach(&target, block_size))
    }

    pub(crate) fn new_target(&self, volume: &str, read_only: bool) -> Result<Target, Error> {
        if volume.contains('@') {
            return Err(DialError::Invalid("a volume's name must not contain @".to_owned()).into());
        }
        let preference = Preference::from_env().map_err(|it| DialError::Invalid(it.to_string()))?;
        let follows_cluster = self.servers.is_empty();
        Ok(Target {
            volume: volume.to_owned(),
            writer_id: WriterId::marked(&self.mark),
            read_only,
            snapshot: None,
            servers: if follows_cluster {
                vec![DEFAULT_SERVER.to_owned()]
            } else {
                self.servers.clone()
            },
            follows_cluster,
            preference,
            tls: self.tls.clone(),
            migration: Migration::Off,
        })
    }

    pub(crate) fn try_attach(&self, target: &Target, block_size: u64) -> Result<Attached, Error> {
        // A writer would create a missing volume, but a reader does not.
        block_on(Target { read_only: true, ..target.clone() }.size())??;
        if self.machine.has_manager() != Some(true) {
            return Err(Error::NoManager);
        }
        let (device, _reserved) = self.reserve_device()?;
        let options = AttachOptions { device: Some(device), block_size, retry_for: Duration::ZERO };
        let device = block_on(self.machine.attach(target.clone(), None, options))??;
        info!(volume = target.volume, %device, read_only = target.read_only, "attached");
        self.machine.describe(device)?.and_then(Attached::of).ok_or(Error::NotAttached)
    }

    /// The kernel would reuse the number of a failed device. A container that still has its device
    /// file would then reach another volume.
    fn reserve_device(&self) -> Result<(Device, Guard<'_>), Error> {
        for device in (FIRST_DEVICE..).map(Device::from) {
            if let Some(guard) = self.reserved.try_lock(&device.name())
                && !device.is_busy(Path::new(SYS_BLOCK))
                && self.machine.describe(device)?.is_none()
                && mounts::all()?.iter().all(|mount| mount.device() != Some(device))
            {
                return Ok((device, guard));
            }
        }
        unreachable!("the range has no end")
    }

    /// Refuses a device that is in use, because its users would lose data.
    pub(crate) fn detach_device(&self, attached: &Attached) -> Result<(), Error> {
        let Attached { device, target, .. } = attached;
        if let Some(mount) = mounts::all()?.into_iter().find(|it| it.device() == Some(*device)) {
            return Err(Error::StillMounted(mount.point));
        }
        Mapping::of(*device).close()?;
        self.machine.detach(*device, attached.has_failed())?;
        info!(volume = target.volume, %device, "detached");
        Ok(())
    }

    /// Callers do not undo a failed call, so its device would keep other machines out.
    pub(crate) fn undo_attach(&self, attached: &Attached) {
        if let Err(error) = self.detach_device(attached) {
            let volume = attached.volume();
            warn!(volume, %error, "the device stays attached after a failed mount");
        }
    }

    /// Gives the device the size of its volume, and returns that size.
    pub(crate) fn grow_device(&self, device: Device) -> Result<u64, Error> {
        let _alone = self.growing.lock();
        Ok(block_on(self.machine.grow(device))??.to)
    }

    pub(crate) fn is_blank(
        &self,
        Attached { device, target, .. }: &Attached,
    ) -> Result<bool, Error> {
        let current = self.machine.describe(*device)?;
        let Some(State::Connected { server }) = current.map(|it| it.state) else {
            return Err(nbd_attach::Error::Disconnected(*device).into());
        };
        Ok(block_on(blank::is_blank(target, &server))??)
    }
}

/// Repeats `attempt` while its errors are temporary.
pub(crate) fn retry<T>(
    retry_for: Duration,
    attempt: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let started_at = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.is_temporary() && started_at.elapsed() < retry_for => {
                thread::sleep(RETRY_DELAY);
            }
            ended => return ended,
        }
    }
}

/// Each call has its own runtime, because [`Machine`] blocks the thread that polls it.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> Result<T, DialError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let output = runtime.block_on(work);
    // A name lookup that has lost its race may still hang.
    runtime.shutdown_background();
    Ok(output)
}
