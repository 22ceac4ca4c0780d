//! `nbdctl mount`: creates, attaches, formats and mounts a volume.
//!
//! - `point`: the directory and the options, which `repo mount` also takes.
//! - `plan`: what to mount where, and the attempts to do so.
//! - `boot`, `unit`: the stored plans, and the systemd unit of each.
//! - `umount`: the command that undoes all of this.

pub(super) mod boot;
mod plan;
pub(super) mod point;
pub(crate) mod umount;
mod unit;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use nbd_api::{CreateVolume, ENCRYPTION_LABEL};
use nbd_attach::{STATE_DIRECTORY, Target, WriterId, risks};
use nbd_copy::volume_ref::{self, Existence, VolumeRef};
use nbd_copy::{ControlApi, NbdServers, export_name};
use nbd_mount::{Directories, Error, FileSystem, HEADER_BYTES, KeyError, Keys, Outcome, mounts};
use nbd_service::{ByteSize, HumanDuration};
use serde_json::{Value, json};

use self::plan::Plan;
use self::point::PointFlags;
use super::attach::{LEADER_TIMEOUT, NO_MANAGER, StateFlag, kernel_blocker, warn};
use super::setup::systemd;
use crate::api::{ApiFlags, Client, Settings};
use crate::failure::{CONFLICT, FAILED, Failure};
use crate::human;
use crate::nbd_address::{self, NbdServer, block_on};
use crate::output::{CommandContext, Output};

/// How long to wait for another process of this machine to start or to end.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The value of the encryption label for the volumes that `--key-file` creates.
const KEY_IN_FILE: &str = "file";

/// Flags of `nbdctl mount`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Needs root. A volume is formatted only if it has no data at all. Repeating the command does no harm.
If the volume is missing, the exit code is 2. If it has another writer or other content, or the
directory is in use, the exit code is 3. A wrong key also gives 3.

Examples:
  sudo nbdctl mount db /srv/db --size 20GiB --at-boot
  sudo nbdctl mount logs /srv/logs --size 1TiB --type xfs --options noatime
  sudo nbdctl mount shop /srv/shop --size 20GiB --key-file /root/shop.key
  sudo nbdctl mount db@monday /mnt
  sudo nbdctl umount /mnt")]
pub(crate) struct Args {
    /// The name of the volume, or VOLUME@SNAPSHOT for a read-only mount of a snapshot.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,

    #[command(flatten)]
    point: PointFlags,

    /// Create the volume with this size, for example 20GiB, if it does not exist.
    #[arg(long, short, value_name = "SIZE", value_parser = crate::size::parse_and_warn)]
    size: Option<ByteSize>,

    /// The file system: ext4 or xfs. Default: the one that the volume has, else ext4.
    #[arg(long = "type", short = 't', alias = "fs", value_name = "TYPE")]
    file_system: Option<FileSystem>,

    /// Never write to the volume. Any number of machines can mount it in this way.
    #[arg(long, short)]
    read_only: bool,

    /// Encrypt a blank volume, or open an encrypted one, with the key in this file. A directory
    /// has the file `key`, and up to 8 keys to replace, from `previous-1` on. Needs cryptsetup.
    #[arg(long, value_name = "PATH")]
    key_file: Option<PathBuf>,

    /// Also mount it at each boot, as soon as the cluster answers. Needs systemd.
    #[arg(long)]
    at_boot: bool,

    /// The NBD addresses of load balancers or replicas, separated by commas. Default: `nbd` of the
    /// configuration file, else 127.0.0.1:10809.
    #[arg(long, env = "NBDCTL_NBD", value_name = "ADDR")]
    #[arg(value_parser = NbdServer::parse, value_delimiter = ',')]
    nbd: Vec<NbdServer>,

    /// How long to wait for a server, or for another writer to lose the volume.
    #[arg(long, default_value = "0s", value_name = "TIME")]
    retry_for: HumanDuration,

    #[command(flatten)]
    state: StateFlag,
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    let directory = args.point.directory()?;
    args.check(&directory)?;
    // Links stay unresolved, because a new key may come with a new target.
    let key_file = args.key_file.as_deref().map(std::path::absolute).transpose();
    let key_file = key_file.context("find the key file")?;
    let keys = key_file.as_deref().map(Keys::read).transpose()?;
    require_kernel()?;
    if keys.is_some() {
        nbd_mount::require_encryption()?;
    }
    start_manager(&args.state);
    let plan = Plan {
        directory,
        options: args.point.options.clone(),
        state_dir: point::resolve(&args.state.state_dir)?,
        key_file,
        target: args.target(api_flags)?,
    };
    let outcome = plan.mount_now(args.file_system, keys.as_ref(), args.retry_for.get())?;
    let unit = args.at_boot.then(|| boot::add(&plan)).transpose().inspect_err(|_| {
        if outcome != Outcome::Unchanged {
            // The first error explains more than a second one.
            let _ = plan.unmount();
        }
    })?;
    if args.state.machine().has_manager() == Some(false) {
        warn(NO_MANAGER);
    }
    risks::warnings(Path::new(risks::PROC)).iter().for_each(|warning| warn(warning));
    let mut text = plan.describe(outcome);
    if outcome == Outcome::Unchanged
        && let Some(size) = plan.grow()
    {
        text += &format!("\nit has grown to {}", human::size(size));
    }
    if let Some(unit) = &unit {
        text += "\nit is mounted at each boot; a service that uses it needs these lines in [Unit]:";
        text += &format!("\n  Requires={unit}\n  After={unit}");
    }
    let formatted = matches!(outcome, Outcome::Formatted(_));
    let result = json!({
        "volume": args.volume, "directory": plan.directory, "formatted": formatted, "unit": unit,
    });
    report(&mut out, &text, &result)
}

impl Args {
    fn is_read_only(&self) -> bool {
        self.read_only || self.point.options.iter().any(|option| option == "ro")
    }

    /// Finds what would stop the mount, before a volume is created for it.
    fn check(&self, directory: &Path) -> Result<(), Failure> {
        if let Some(size) = self.size {
            if self.is_read_only() || self.volume.contains('@') {
                return Err(Failure::usage("a read-only mount creates no volume: remove --size"));
            }
            let kind = self.file_system.unwrap_or_default();
            let least = kind.size_min() + if self.key_file.is_some() { HEADER_BYTES } else { 0 };
            if size.bytes() < least {
                let least = human::size(least);
                return Err(Failure::usage(format!("{kind} needs a --size of at least {least}")));
            }
        }
        if self.at_boot && self.key_file.as_deref().is_some_and(|it| !is_stored(it, directory)) {
            return Err(Failure::usage("--at-boot needs a key file on a disk, outside the mount"));
        }
        let present = Directories::new(&self.state.state_dir).volume_at(directory)?;
        let has_device = mounts::has_device(directory)?;
        if has_device && present.as_ref() != Some(&self.volume) {
            return Err(Error::Occupied(directory.to_owned()).into());
        }
        if self.at_boot && !systemd::is_running() {
            return Err(Failure::usage("--at-boot needs systemd, which does not run here"));
        }
        boot::refuse_other(directory, Some(self.volume.as_str()))
    }

    fn target(&self, api_flags: &ApiFlags) -> Result<Target, Failure> {
        let is_chosen = !self.nbd.is_empty();
        let nbd = if is_chosen { self.nbd.clone() } else { NbdServer::configured(api_flags)? };
        let settings = Settings::load(&NbdServer::complete(&nbd, api_flags)?)?;
        let tls = settings.tls.as_deref().map(std::path::absolute).transpose();
        let tls = tls.context("find the TLS directory")?;
        let follows_cluster = !is_chosen && settings.is_nbd_learnt;
        let servers = NbdServer::all(&nbd, tls.as_deref())?;
        let known = block_on(self.find_or_create(settings, &servers))??;
        let snapshot = known.filter(VolumeRef::is_snapshot);
        Ok(Target {
            volume: snapshot.as_ref().map_or(&*self.volume, VolumeRef::name).to_owned(),
            writer_id: WriterId::random(),
            read_only: self.is_read_only() || snapshot.is_some(),
            snapshot: snapshot.map(|snapshot| snapshot.id().to_owned()),
            servers: nbd.iter().map(ToString::to_string).collect(),
            follows_cluster,
            preference: nbd_address::preference()?,
            migration: nbd_attach::Migration::Off,
            tls,
        })
    }

    /// `None` if the control API does not tell, as for a client that has only a certificate.
    async fn find_or_create(
        &self,
        settings: Settings,
        nbd: &NbdServers,
    ) -> Result<Option<VolumeRef>, Failure> {
        let (export, retry_for) = (export_name(&self.volume)?, self.retry_for.get());
        let tls = nbd_address::certificates(&settings)?;
        let api: Arc<dyn ControlApi> = Arc::new(Client::new(settings));
        let (size, timeout) = (self.size.map(ByteSize::bytes), LEADER_TIMEOUT.max(retry_for));
        // Only the NBD server can identify a snapshot.
        nbd.require(retry_for).await?;
        match volume_ref::find(&api, nbd, tls.as_ref(), &export, timeout).await? {
            // A blank volume would otherwise be formatted in plain text.
            Existence::Exists(known) if known.is_encrypted() && self.key_file.is_none() => {
                Err(Error::NoKey.into())
            }
            Existence::Exists(known) => {
                if size.is_some_and(|size| size != known.size()) {
                    let size = human::size(known.size());
                    warn(&format!("the volume exists, and keeps its size of {size}"));
                }
                Ok(Some(known))
            }
            Existence::Unknown(_) => Ok(None),
            Existence::Missing(_) if size.is_some() => {
                let mut volume = CreateVolume { size, ..CreateVolume::named(self.volume.as_str()) };
                if self.key_file.is_some() {
                    volume.labels.insert(ENCRYPTION_LABEL.to_owned(), KEY_IN_FILE.to_owned());
                }
                Ok(Some(VolumeRef::create(api, nbd, retry_for, volume, None).await?))
            }
            Existence::Unlisted(why, missing) if size.is_some() => {
                Err(Failure::from(missing).note(format!("it cannot be created: {why}")))
            }
            Existence::Missing(missing) | Existence::Unlisted(_, missing) => {
                Err(Failure::from(missing).hint("--size SIZE creates a volume"))
            }
        }
    }
}

/// Whether a key can be read again at boot, which is not so for a pipe or for `/dev/stdin`.
fn is_stored(key_file: &Path, directory: &Path) -> bool {
    (key_file.is_file() || key_file.is_dir())
        && !["/dev", "/proc"].iter().any(|it| key_file.starts_with(it))
        && key_file.canonicalize().is_ok_and(|it| !it.starts_with(directory))
}

/// Loads the kernel's driver. Fails unless this process can then make devices.
pub(super) fn require_kernel() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(FAILED, "only root can mount").hint("use sudo"));
    }
    if kernel_blocker().is_some() {
        // The next check reports a failure.
        let _ = Command::new("modprobe").arg("nbd").output();
    }
    kernel_blocker().map_or(Ok(()), |why| Err(Failure::new(FAILED, format!("cannot mount: {why}"))))
}

/// Without the package's unit, the user gets a warning later.
fn start_manager(state: &StateFlag) {
    let runs = || state.machine().has_manager() == Some(true);
    if !runs()
        && state.state_dir == Path::new(STATE_DIRECTORY)
        && systemd::systemctl(&["start"], &["nbd-attach".to_owned()]).is_ok()
    {
        wait_briefly(runs);
    }
}

/// Waits until `is_done`, but at most for [`PROCESS_TIMEOUT`].
pub(super) fn wait_briefly(is_done: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !is_done() && started_at.elapsed() < PROCESS_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
    }
}

pub(super) fn report(out: &mut Output, text: &str, result: &Value) -> Result<(), Failure> {
    if out.is_json() { out.print(&format!("{result:#}\n")) } else { out.print_message(text) }
}

impl From<KeyError> for Failure {
    fn from(error: KeyError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Attach(nbd_attach::Error::WriterInUse(device)) => {
                Self::new(CONFLICT, format!("{device} has this volume, but has other settings"))
                    .hint("run `nbdctl umount VOLUME` first")
            }
            Error::Attach(nbd_attach::Error::Mounted(device)) => {
                Self::new(CONFLICT, format!("{device} is still in use, perhaps by a container"))
                    .hint("stop its users, and run `nbdctl umount VOLUME`")
            }
            Error::Attach(error) => error.into(),
            Error::Program { reason, .. } if reason.contains("target is busy") => {
                Self::new(CONFLICT, message).hint("`fuser -vm DIR` shows the programs that use it")
            }
            Error::Program { .. } | Error::File { .. } | Error::NoCryptsetup | Error::NoDmCrypt => {
                Self::new(FAILED, message)
            }
            Error::NoPartitions | Error::UnclearPartition(_) => Self::usage(message),
            Error::Occupied(_) => {
                Self::new(CONFLICT, message).hint("run `nbdctl umount DIR` first")
            }
            Error::NoKey => Self::new(CONFLICT, message).hint("`nbdctl mount --key-file` opens it"),
            Error::UnknownData => Self::new(CONFLICT, message)
                .hint("for partitions and other file systems, use `nbdctl attach`"),
            _ => Self::new(CONFLICT, message),
        }
    }
}
