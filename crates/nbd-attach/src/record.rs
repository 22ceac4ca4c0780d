//! The state directory, through which `nbdctl` and the device manager work together.
//!
//! | file | purpose |
//! | --- | --- |
//! | `nbdN.toml` | the [`Record`] of a device; replaced by renaming, so readers need no lock |
//! | `pending.toml` | the record of the device that is being started, whose number is not known yet |
//! | `lock` | held while a device and its record change together |
//! | `manager.lock` | held by the device manager |
//! | `manager.sock` | any datagram makes the device manager read the directory |
//!
//! Devices end with a reboot, so nothing here is synced. Releases must read each other's records:
//! add only optional fields.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Instant;

use nbd_sys::whole_file::{self, Options, Rights};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::device::Device;
use crate::dial::Target;
use crate::error::Error;
use crate::limits::FILE_BYTES_MAX;
use crate::tcp::SocketId;

/// The default state directory.
pub const STATE_DIRECTORY: &str = "/run/cinderblock/devices";

/// What the device manager must know to reconnect a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// A random number. It tells attachments apart that have the same device and writer ID.
    pub(crate) serial: u32,
    pub(crate) block_size: u64,
    /// Why the last attempt to reconnect failed.
    pub(crate) last_error: Option<String>,
    /// Why the device manager ended the device. Such a device is never reconnected.
    pub(crate) failure: Option<String>,
    /// The branch of the volume from which a read-only device has cached data.
    pub(crate) branch: Option<String>,
    pub(crate) target: Target,
    /// The latest connection. It may be dead.
    pub(crate) link: Option<Link>,
}

/// A TCP connection of a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) server: String,
    pub(crate) socket: SocketId,
}

#[derive(Debug, Clone)]
pub(crate) struct StateDirectory(PathBuf);

/// The right to change devices and their records.
#[derive(Debug)]
pub(crate) struct Locked<'a> {
    directory: &'a StateDirectory,
    _lock: File,
}

impl Record {
    pub(crate) fn is_connected(&self, since: Instant) -> bool {
        self.link.as_ref().is_some_and(|link| link.socket.is_established(since))
    }
}

impl StateDirectory {
    pub(crate) const fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// The devices that have a record.
    pub(crate) fn devices(&self) -> Result<BTreeSet<Device>, Error> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries.map_err(Error::file(&self.0))?,
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter_map(|name| name.strip_suffix(".toml")?.parse().ok()).collect())
    }

    pub(crate) fn read(&self, device: Device) -> Result<Option<Record>, Error> {
        let path = self.path_of(device);
        read_toml(&path).map_err(Error::file(&path))
    }

    pub(crate) fn pending(&self) -> Result<Option<Record>, Error> {
        let path = self.pending_path();
        read_toml(&path).map_err(Error::file(&path))
    }

    /// Waits for the lock.
    pub(crate) fn lock(&self) -> Result<Locked<'_>, Error> {
        let path = self.0.join("lock");
        let lock = self.open_lock(&path).and_then(|file| file.lock().map(|()| file));
        Ok(Locked { directory: self, _lock: lock.map_err(Error::file(&path))? })
    }

    /// Makes the caller the only device manager, for as long as it keeps the file. The socket
    /// receives the calls of [`Self::notify_manager`].
    pub(crate) fn claim(&self) -> Result<(File, tokio::net::UnixDatagram), Error> {
        let path = self.0.join("manager.lock");
        let lock = self.open_lock(&path).map_err(Error::file(&path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Error::ManagerRuns(self.0.clone())),
            Err(TryLockError::Error(cause)) => return Err(Error::File { path, cause }),
        }
        let path = self.socket_path();
        // If an old socket stays, `bind` reports it.
        let _ = fs::remove_file(&path);
        let socket = tokio::net::UnixDatagram::bind(&path).map_err(Error::file(&path))?;
        fs::set_permissions(&path, Permissions::from_mode(0o600)).map_err(Error::file(&path))?;
        Ok((lock, socket))
    }

    /// Makes the device manager read the directory.
    pub(crate) fn notify_manager(&self) {
        // A device manager reads the directory when it starts, and a full queue also wakes it.
        let _ = UnixDatagram::unbound().and_then(|socket| {
            socket.set_nonblocking(true)?;
            socket.send_to(&[0], self.socket_path())
        });
    }

    /// Whether a device manager runs. `None` if the caller may not know.
    pub(crate) fn has_manager(&self) -> Option<bool> {
        match UnixDatagram::unbound().and_then(|socket| socket.connect(self.socket_path())) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            connected => Some(connected.is_ok()),
        }
    }

    fn open_lock(&self, path: &Path) -> io::Result<File> {
        fs::create_dir_all(&self.0)?;
        // Any user who can open the file can hold the lock.
        File::options().append(true).create(true).mode(0o600).open(path)
    }

    fn path_of(&self, device: Device) -> PathBuf {
        self.0.join(format!("{}.toml", device.name()))
    }

    fn pending_path(&self) -> PathBuf {
        self.0.join("pending.toml")
    }

    fn socket_path(&self) -> PathBuf {
        self.0.join("manager.sock")
    }
}

impl Locked<'_> {
    pub(crate) fn write(&self, device: Device, record: &Record) -> Result<(), Error> {
        write_record(&self.directory.path_of(device), record)
    }

    pub(crate) fn write_pending(&self, record: &Record) -> Result<(), Error> {
        write_record(&self.directory.pending_path(), record)
    }

    /// Makes the pending record that of the started device, or removes it if there is none.
    pub(crate) fn settle_pending(&self, started: Option<Device>) -> Result<(), Error> {
        let path = self.directory.pending_path();
        let settled = match started {
            Some(device) => fs::rename(&path, self.directory.path_of(device)),
            None => fs::remove_file(&path),
        };
        settled.map_err(Error::file(&path))
    }

    /// A missing record is no error.
    pub(crate) fn remove(&self, device: Device) -> Result<(), Error> {
        let path = self.directory.path_of(device);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(Error::file(&path)),
        }
    }
}

fn write_record(path: &Path, record: &Record) -> Result<(), Error> {
    // A device does not survive a power cut, so its record need not either.
    let options = Options { is_durable: false, ..Options::replacing_alone(Rights::Mode(0o666)) };
    let text = toml::to_string(record).map_err(io::Error::other);
    text.and_then(|text| whole_file::write(path, text.as_bytes(), options))
        .map_err(Error::file(path))
}

/// Reads a small TOML file. `None` if it does not exist.
pub(crate) fn read_toml<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut text = String::new();
    file.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    toml::from_str(text.trim_start_matches('\u{feff}')).map(Some).map_err(|error| {
        // The full error quotes the file, which may be a key that was named by mistake.
        let message = format!("the content is not valid: {}", error.message());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}
