//! Where the files of a machine or client are.

use std::env;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nbd_backup::store::is_unused;

use super::files::{self, Account};
use super::{own_cluster, systemd};
use crate::api::{Settings, user_file};
use crate::failure::{CONFLICT, Failure};

/// Root's TLS directory on a client, below that of the machine.
pub(super) const CLIENT: &str = "client";

/// All paths are absolute.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    /// Has the settings.
    pub(super) config: PathBuf,
    /// Has the certificates, and by default the data.
    pub(super) state: PathBuf,
    uses_systemd: bool,
}

impl Layout {
    pub(super) fn of_machine(dir: Option<&Path>) -> Result<Self, Failure> {
        if let Some(dir) = dir {
            let dir = plain_path(dir)?;
            return Ok(Self { config: dir.clone(), state: dir, uses_systemd: false });
        }
        systemd::check_usable()?;
        Ok(Self {
            config: "/etc/cinderblock".into(),
            state: "/var/lib/cinderblock".into(),
            uses_systemd: true,
        })
    }

    /// A user other than root keeps the files beside the own `nbdctl.toml`.
    pub(super) fn of_client(dir: Option<&Path>) -> Result<Self, Failure> {
        let own = user_file(&|name| env::var(name).ok().filter(|value| !value.is_empty()));
        let own = own.filter(|_| !rustix::process::geteuid().is_root());
        Self::of_machine(dir.or_else(|| own.as_deref()?.parent()))
    }

    pub(super) const fn uses_systemd(&self) -> bool {
        self.uses_systemd
    }

    /// The user of the services, if systemd runs them. Fails while that user does not exist.
    pub(super) fn account(&self) -> anyhow::Result<Option<Account>> {
        self.uses_systemd.then(systemd::account).transpose()
    }

    pub(super) fn tls(&self) -> PathBuf {
        self.state.join("tls")
    }

    pub(super) fn client_tls(&self) -> PathBuf {
        if self.uses_systemd() { self.tls().join(CLIENT) } else { self.tls() }
    }

    pub(super) fn nbdctl_file(&self) -> PathBuf {
        self.config.join("nbdctl.toml")
    }

    pub(super) fn socket(&self) -> PathBuf {
        crate::local_socket::path_for(&self.nbdctl_file())
    }

    pub(super) fn token_file(&self) -> PathBuf {
        self.config.join("nbdctl.token")
    }

    /// Where `service` keeps its small state. With systemd, its unit chooses the same place.
    pub(super) fn service_state(&self, service: &str) -> PathBuf {
        if self.uses_systemd {
            self.state.with_file_name(format!("cinderblock-{service}"))
        } else {
            self.state.join("state").join(service)
        }
    }

    pub(super) fn env_file(&self, name: &str) -> PathBuf {
        self.config.join(format!("{name}.env"))
    }

    /// Creates the directory of the settings, and keeps other runs out until the file is closed.
    pub(super) fn lock(&self) -> Result<File, Failure> {
        files::create_directory(&self.config, 0o700)?;
        let path = self.config.display();
        let directory = File::open(&self.config).with_context(|| format!("cannot open {path}"))?;
        match directory.try_lock() {
            Ok(()) => Ok(directory),
            Err(TryLockError::WouldBlock) => {
                let message = format!("another `nbdctl init`, `join` or `leave` runs in {path}");
                Err(Failure::new(CONFLICT, message).hint("stop it, and repeat this command"))
            }
            Err(TryLockError::Error(error)) => {
                Err(anyhow::Error::new(error).context(format!("cannot lock {path}")).into())
            }
        }
    }

    /// Like [`Self::lock`], but waits for the other run.
    pub(super) fn wait_for_lock(&self) -> anyhow::Result<File> {
        let locked = File::open(&self.config).and_then(|file| file.lock().map(|()| file));
        locked.with_context(|| format!("cannot lock {}", self.config.display()))
    }

    /// Creates a directory for certificates. The CA gives its owner to all files in it.
    pub(super) fn create_tls(&self, path: &Path) -> anyhow::Result<()> {
        files::create_directory(path, 0o700)?;
        let Some(Account { user, group }) = self.account()? else { return Ok(()) };
        chown(path, Some(user), Some(group))
            .with_context(|| format!("cannot set the owner of {}", path.display()))
    }

    /// Fails if a setup with files has been here.
    pub(super) fn refuse_other_setup(&self) -> Result<(), Failure> {
        let settings =
            [self.config.join("cluster.toml"), self.env_file("join"), self.nbdctl_file()];
        let holders = [nbd_ca::BALANCER, nbd_ca::CONTROL, nbd_ca::ROOT, CLIENT, ""];
        let certificates = holders.map(|name| self.tls().join(name).join(nbd_tls::files::CA_CERT));
        let mut paths = settings.into_iter().chain(certificates).chain([self.tls().join("ca")]);
        paths.find(|path| path.exists()).map_or(Ok(()), |path| Err(other_cluster(&path)))
    }
}

/// Gives a new or empty directory to the services of this machine, which cannot write where only
/// root may. After a failure, they report what they lack.
pub(crate) fn offer_directory(path: &Path, settings: &Settings) {
    let Ok(layout) = Layout::of_machine(None) else { return };
    let is_own = settings.config == layout.nbdctl_file() && own_cluster(settings).is_some();
    if let (true, Ok(Some(Account { user, group }))) = (is_own, layout.account()) {
        let _ = fs::create_dir(path);
        if is_unused(path).unwrap_or(false) {
            let _ = chown(path, Some(user), Some(group));
        }
    }
}

pub(super) fn other_cluster(path: &Path) -> Failure {
    let message =
        format!("{} belongs to another cluster, or to a setup with files", path.display());
    Failure::new(CONFLICT, message)
        .hint("`nbdctl leave` undoes an earlier `init` or `join`")
        .hint("or move that setup away, or choose another place with --dir or --data-dir")
}

/// Makes a path absolute, and refuses the characters that units and their variables interpret.
pub(super) fn plain_path(path: &Path) -> Result<PathBuf, Failure> {
    let is_special = |c: char| c.is_control() || "\"'\\%".contains(c);
    let is_plain = |path: &PathBuf| path.to_str().is_some_and(|text| !text.contains(is_special));
    std::path::absolute(path).ok().filter(is_plain).ok_or_else(|| {
        Failure::usage(format!("cannot use the path {path:?}"))
            .hint("choose a path without quotes, backslashes and percent signs")
    })
}
