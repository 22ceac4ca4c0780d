//! `nbdctl attach`, `detach` and `devices`: volumes as block devices of the kernel.
//!
//! The crate `nbd-attach` makes the devices that survive lost connections. `nbd-client` makes the
//! others: with several connections, or where the cluster or the kernel is too old.
//!
//! - `command`: builds and runs the commands of `nbd-client`.
//! - `nbd_client`: detects which form of device name the installed `nbd-client` accepts.
//! - `detach`, `list`: the commands `detach` and `devices`.

mod command;
mod detach;
mod list;
mod nbd_client;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nbd_api::CreateVolume;
use nbd_attach::{
    AttachOptions, Device, DialError, Error, Growth, Machine, Migration, STATE_DIRECTORY,
    SYS_BLOCK, Target, WriterFile, WriterId, risks,
};
use nbd_copy::volume_ref::{self, Existence, NBD_HINT, VolumeRef};
use nbd_copy::{ControlApi, NbdServers};
use nbd_model::writer::WriterRefusal;
use nbd_proto::ExportName;
use nbd_service::{ByteSize, HumanDuration};

use self::command::ClientCommand;
pub(crate) use self::detach::{DetachArgs, detach};
pub(crate) use self::list::{ListArgs, list};
use crate::api::{ApiFlags, Client, Settings};
use crate::failure::{CONFLICT, FAILED, Failure, NOT_FOUND, UNAVAILABLE};
use crate::human;
use crate::nbd_address::{self, NbdServer, block_on};

/// Block sizes that every kernel supports: powers of two up to the smallest page size.
const BLOCK_SIZES: [u64; 4] = [512, 1024, 2048, 4096];

/// The flags that make no device with a writer ID, or that end an earlier writer.
const NOT_WITH_MIGRATION: [&str; 5] = ["read_only", "writer_file", "connections", "print", "grow"];

/// How long to wait at least for the volume's shard to elect a leader.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const NO_MANAGER: &str = "\
    no device manager runs, so I/O waits forever after a lost connection; \
    run `systemctl enable --now nbd-attach` or `nbdctl service nbd-attach`";

/// Flags of `nbdctl attach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Needs the kernel's nbd module, and root. The device is the only writer of its volume. The service
nbd-attach reconnects it after a lost connection.
nbdctl checks with the control API that the volume exists. If it does not, the exit code is 2. If
the volume has another writer, the exit code is 3.

With --block-size 4096, new file systems write whole blocks of 4 KiB, which is faster. Images with a
partition table usually need 512.

Examples:
  sudo nbdctl attach vol1 --nbd lb1:10809,lb2:10809
  sudo nbdctl attach vol2 --create --size 10GiB --block-size 4096
  sudo nbdctl attach vol1@monday
  sudo nbdctl attach --grow /dev/nbd0
  nbdctl attach vol1 --device /dev/nbd3 --print")]
pub(crate) struct AttachArgs {
    /// The name of the volume, or VOLUME@SNAPSHOT for a read-only device with a snapshot.
    #[arg(required_unless_present = "grow")]
    volume: Option<ExportName>,

    /// Create the volume if it does not exist.
    #[arg(long)]
    create: bool,

    /// The size of the new volume, for example 10GiB. Default: the default size of the cluster.
    #[arg(long, requires = "create", value_name = "SIZE")]
    #[arg(value_parser = crate::size::parse_and_warn)]
    size: Option<ByteSize>,

    /// The device to use. Default: the first free /dev/nbdN.
    #[arg(long, value_name = "/dev/nbdN")]
    device: Option<Device>,

    /// The block size of the device: 512, 1024, 2048 or 4096 bytes. The size of the volume must be
    /// a multiple of the block size.
    #[arg(long, default_value = "512", value_name = "SIZE", value_parser = block_size)]
    block_size: u64,

    /// The NBD addresses of load balancers or replicas, separated by commas. The device uses the
    /// nearest one. Default: `nbd` of the configuration file, else 127.0.0.1:10809.
    #[arg(long, env = "NBDCTL_NBD", value_name = "ADDR")]
    #[arg(value_parser = NbdServer::parse, value_delimiter = ',')]
    nbd: Vec<NbdServer>,

    /// Whether `nbd` has the addresses that the TLS directory has learnt.
    #[arg(skip)]
    follows_cluster: bool,

    /// The number of connections. With several, nbd-client attaches the device: it has no writer
    /// ID and ends with its load balancer. Default: 1, and 4 wherever nbd-client is used.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    connections: Option<u32>,

    /// Make a read-only device. Any number of them can exist beside the writer.
    #[arg(long)]
    read_only: bool,

    /// Record the writer ID in this file, which is created if it is missing. After a crash of this
    /// machine, the next attach then replaces the old device at once.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["connections", "print"])]
    writer_file: Option<PathBuf>,

    /// Let another host follow this writer with --incoming, for a live migration.
    #[arg(long, conflicts_with_all = NOT_WITH_MIGRATION)]
    migratable: bool,

    /// Follow a migratable writer. The device reads at once, and its first write takes the volume
    /// from that writer. The device is itself migratable.
    #[arg(long, conflicts_with_all = NOT_WITH_MIGRATION, conflicts_with = "create")]
    incoming: bool,

    /// How long to wait for a server, or for another writer to lose the volume.
    #[arg(long, default_value = "0s", value_name = "TIME")]
    retry_for: HumanDuration,

    /// Attach nothing, but give this device the present size of its volume.
    #[arg(long, value_name = "/dev/nbdN")]
    #[arg(conflicts_with_all = ["volume", "create", "device", "block_size", "connections"])]
    #[arg(conflicts_with_all = ["read_only", "writer_file", "retry_for", "print"])]
    grow: Option<Device>,

    /// Only print a command with which nbd-client attaches the volume.
    #[arg(long)]
    print: bool,

    #[command(flatten)]
    state: StateFlag,
}

impl AttachArgs {
    const fn migration(&self) -> Migration {
        match (self.incoming, self.migratable) {
            (true, _) => Migration::Incoming,
            (false, true) => Migration::Migratable,
            (false, false) => Migration::Off,
        }
    }

    /// After a power failure, the control API can answer long before the replicas do.
    fn leader_timeout(&self) -> Duration {
        LEADER_TIMEOUT.max(self.retry_for.get())
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct StateFlag {
    /// The directory in which devices are recorded for the device manager.
    #[arg(long, env = "NBD_ATTACH_STATE_DIR", default_value = STATE_DIRECTORY, value_name = "DIR")]
    pub(super) state_dir: PathBuf,
}

impl StateFlag {
    pub(super) fn machine(&self) -> Machine {
        Machine::new(self.state_dir.clone())
    }
}

/// Parses the value of `--block-size`.
fn block_size(text: &str) -> Result<u64, String> {
    let size = text.parse().map(ByteSize::bytes).map_err(|error| error.to_string())?;
    match BLOCK_SIZES.contains(&size) {
        true => Ok(size),
        false => Err("use 512, 1024, 2048 or 4096".to_owned()),
    }
}

pub(crate) fn attach(mut args: AttachArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    if args.nbd.is_empty() && args.volume.is_some() {
        args.nbd = NbdServer::configured(api_flags)?;
        args.follows_cluster = Settings::load(api_flags)?.is_nbd_learnt;
    }
    match (&args.volume, args.grow) {
        (Some(volume), _) => block_on(attach_volume(&args, volume, api_flags))?,
        (None, Some(device)) => block_on(grow(&args.state.machine(), device))?,
        (None, None) => unreachable!("clap requires one of them"),
    }
}

async fn attach_volume(
    args: &AttachArgs,
    volume: &ExportName,
    api_flags: &ApiFlags,
) -> Result<(), Failure> {
    check_size(args, volume, args.size.map(ByteSize::bytes))?;
    let migrates = args.migration() != Migration::Off;
    if migrates {
        check_migration(volume)?;
    }
    let api_flags = NbdServer::complete(&args.nbd, api_flags)?;
    let tls = Settings::load(&api_flags)?.tls.map(std::path::absolute).transpose();
    let tls = tls.context("find the TLS directory")?;
    let servers = NbdServer::all(&args.nbd, tls.as_deref())?;
    let nbd = if args.print { servers.first() } else { servers.pick().await };
    let command = |read_only| ClientCommand::attach(args, volume, read_only, nbd, tls.as_deref());
    let is_direct = !args.print && args.connections.unwrap_or(1) == 1 && kernel_blocker().is_none();
    let attaches = is_direct || (!args.print && command(args.read_only).can_run());
    let known = find(args, volume, &servers, &api_flags, attaches).await?;
    check_size(args, volume, known.as_ref().map(VolumeRef::size))?;
    let snapshot = known.as_ref().filter(|known| known.is_snapshot());
    let read_only = args.read_only || snapshot.is_some();
    let direct =
        if is_direct { attach_directly(args, volume, snapshot, tls.clone()).await? } else { None };
    let device = match direct {
        Some(device) => device,
        None => {
            let command = command(read_only);
            if !command.run(args.print)? {
                return Ok(());
            }
            command.device
        }
    };
    risks::warnings(Path::new(risks::PROC)).iter().for_each(|warning| warn(warning));
    println!("{} is {device}", human::name(volume.as_str()));
    if migrates {
        if args.incoming {
            println!("its first write takes the volume from the present writer");
        }
        println!("give it to the virtual machine with cache=none, and do not mount it");
        println!("to detach it: nbdctl detach {device}");
        return Ok(());
    }
    if snapshot.is_some() {
        println!("to mount an ext4 file system in it: mount -o ro,noload {device} /mnt");
    }
    if !read_only {
        println!("for a new file system: mkfs.ext4 {device} && mount {device} /mnt");
    }
    println!("to detach it: umount /mnt && nbdctl detach {device}");
    Ok(())
}

/// Refuses what cannot migrate. A device of `nbd-client` would be a shared writer.
fn check_migration(volume: &ExportName) -> Result<(), Failure> {
    let name = human::name(volume.as_str());
    if volume.as_str().contains('@') {
        return Err(Failure::usage(format!(
            "{name} cannot migrate: --migratable and --incoming need a volume, not a snapshot"
        )));
    }
    let refuse = |blocker| Err(Failure::new(FAILED, format!("cannot attach {name}: {blocker}")));
    kernel_blocker().map_or(Ok(()), refuse)
}

/// Makes a device that can be reconnected. Returns `None` if the cluster or the kernel is too old.
async fn attach_directly(
    args: &AttachArgs,
    volume: &ExportName,
    snapshot: Option<&VolumeRef>,
    tls: Option<PathBuf>,
) -> Result<Option<Device>, Failure> {
    let file = args.writer_file.as_deref().map(WriterFile::open).transpose()?;
    let target = Target {
        volume: snapshot
            .map_or_else(|| volume_ref::volume_name(volume), VolumeRef::name)
            .to_owned(),
        writer_id: WriterId::random(),
        read_only: args.read_only || snapshot.is_some(),
        snapshot: snapshot.map(|snapshot| snapshot.id().to_owned()),
        servers: args.nbd.iter().map(ToString::to_string).collect(),
        follows_cluster: args.follows_cluster,
        preference: nbd_address::preference()?,
        tls,
        migration: args.migration(),
    };
    let (device, block_size, retry_for) = (args.device, args.block_size, args.retry_for.get());
    let machine = args.state.machine();
    match machine.attach(target, file, AttachOptions { device, block_size, retry_for }).await {
        Ok(device) => {
            if machine.has_manager() == Some(false) {
                warn(NO_MANAGER);
            }
            Ok(Some(device))
        }
        Err(why @ (Error::OldKernel | Error::Dial(DialError::Unsupported(_))))
            if args.writer_file.is_none() && args.migration() == Migration::Off =>
        {
            warn(&format!("{why}; using nbd-client, whose device ends with its load balancer"));
            Ok(None)
        }
        // The usual hints advise a fence, which would stop the running virtual machine.
        Err(error @ Error::Dial(DialError::Refused(_))) if args.incoming => {
            Err(Failure::new(CONFLICT, error.to_string())
                .hint("--incoming follows only writers that were attached with --migratable"))
        }
        Err(error) => Err(error.into()),
    }
}

async fn grow(machine: &Machine, device: Device) -> Result<(), Failure> {
    if let Some(blocker) = kernel_blocker() {
        return Err(Failure::new(FAILED, format!("cannot grow {device}: {blocker}")));
    }
    let Growth { from, to } = machine.grow(device).await?;
    if to == from {
        println!("{device} already has the size of its volume, {}", human::exact_size(to));
    } else {
        println!(
            "{device} has grown from {} to {}",
            human::exact_size(from),
            human::exact_size(to)
        );
    }
    let mut mounted = device.to_string();
    if let Some(mapping) = device.encrypted_mapping(Path::new(SYS_BLOCK)) {
        println!("to grow its encrypted mapping: cryptsetup resize {mapping}");
        mounted = format!("/dev/mapper/{mapping}");
    }
    println!("to grow its file system: resize2fs {mounted}, or xfs_growfs /mnt");
    Ok(())
}

/// Rejects a volume whose size is known and is not a multiple of the block size. The kernel would
/// cut off the last block.
fn check_size(args: &AttachArgs, volume: &ExportName, size: Option<u64>) -> Result<(), Failure> {
    let block_size = args.block_size;
    match size {
        Some(size) if size % block_size != 0 => Err(Failure::usage(format!(
            "volume {} has {}, which is not a multiple of --block-size {block_size}",
            human::name(volume.as_str()),
            human::exact_size(size)
        ))),
        _ => Ok(()),
    }
}

/// Checks that the volume exists, because attaching to a mistyped name may create a volume. Returns
/// the volume or snapshot, if known. Creates nothing unless `attaches` is set.
async fn find(
    args: &AttachArgs,
    volume: &ExportName,
    nbd: &NbdServers,
    api_flags: &ApiFlags,
    attaches: bool,
) -> Result<Option<VolumeRef>, Failure> {
    let settings = Settings::load(api_flags)?;
    let tls = nbd_address::certificates(&settings)?;
    let client: Arc<dyn ControlApi> = Arc::new(Client::new(settings));
    let found = volume_ref::find(&client, nbd, tls.as_ref(), volume, args.leader_timeout());
    let why = match found.await? {
        Existence::Exists(known) => return Ok(Some(known)),
        Existence::Missing(_) if args.create && !attaches => return Ok(None),
        Existence::Missing(_) if args.create => {
            let named = CreateVolume::named(volume_ref::volume_name(volume));
            let volume = CreateVolume { size: args.size.map(ByteSize::bytes), ..named };
            return Ok(Some(VolumeRef::create(client, nbd, Duration::ZERO, volume, None).await?));
        }
        Existence::Missing(missing) => {
            return Err(volume_ref::suggest_create(missing, volume).into());
        }
        Existence::Unlisted(_, missing) if attaches && !args.create => return Err(missing.into()),
        // A client from `join` may not look volumes up. The NBD server's list has checked the name.
        Existence::Unknown(_) if args.follows_cluster && !args.create => return Ok(None),
        Existence::Unlisted(why, _) | Existence::Unknown(why) => why,
    };
    eprintln!("cannot check whether volume {} exists: {why}", human::name(volume.as_str()));
    Ok(None)
}

/// The reason why this process cannot change devices, if any.
pub(super) fn kernel_blocker() -> Option<String> {
    if !Path::new("/sys/module/nbd").exists() && !Path::new(SYS_BLOCK).join("nbd0").exists() {
        let text = "the kernel's nbd module is not loaded (`modprobe nbd` as root)";
        return Some(text.to_owned());
    }
    (!rustix::process::geteuid().is_root()).then(|| "root privileges are required".to_owned())
}

pub(super) fn warn(text: &str) {
    nbd_service::stderr::print_line(&format!("warning: {}", human::visible(text)));
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let with_code = |code| Self::new(code, error.to_string());
        match &error {
            Error::Dial(dial)
                if matches!(dial.writer_refusal(), Some(WriterRefusal::OtherWriter { .. })) =>
            {
                with_code(CONFLICT)
                    .hint("`nbdctl session list` shows the clients")
                    .hint("--retry-for 75s waits until a dead writer has lost the volume")
                    .hint("`nbdctl volume fence` takes the volume from its single writer at once")
            }
            // A server has answered, so the address is right.
            Error::Dial(DialError::NotReady(_)) => with_code(UNAVAILABLE),
            Error::Dial(DialError::Unavailable(_)) => with_code(UNAVAILABLE).hint(NBD_HINT),
            Error::Dial(DialError::Unsupported(_)) => {
                with_code(CONFLICT).hint("upgrade all services, and run `nbdctl cluster upgrade`")
            }
            Error::Dial(DialError::NoVolume) => with_code(NOT_FOUND),
            Error::Dial(DialError::Invalid(_)) | Error::BlockSize { .. } => {
                Self::usage(error.to_string())
            }
            Error::Dial(DialError::Refused(_))
            | Error::Mounted(_)
            | Error::WriterInUse(_)
            | Error::Disconnected(_) => with_code(CONFLICT),
            _ => with_code(FAILED),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: AttachArgs,
    }

    #[test]
    fn only_a_new_single_writer_can_migrate() {
        for flag in ["--migratable", "--incoming"] {
            let parse =
                |other| <Line as clap::Parser>::try_parse_from(["attach", "v", flag, other]);
            assert!(parse("--block-size=4096").is_ok());
            assert_eq!(parse("--create").is_ok(), flag == "--migratable");
            for other in ["--read-only", "--writer-file=f", "--connections=1", "--print"] {
                assert!(parse(other).is_err(), "{flag} {other}");
            }
        }
    }

    #[test]
    fn retry_for_extends_the_wait_for_a_leader() {
        for (flag, seconds) in [("--retry-for=0s", 60), ("--retry-for=5m", 300)] {
            let Line { args } = clap::Parser::parse_from(["attach", "vol1", flag]);
            assert_eq!(args.leader_timeout(), Duration::from_secs(seconds));
        }
    }

    #[test]
    fn block_sizes_are_those_of_the_kernel() {
        for (text, size) in [("512", 512), ("4096", 4096), ("4KiB", 4096), ("1k", 1024)] {
            assert_eq!(block_size(text), Ok(size), "{text}");
        }
        for text in ["0", "256", "513", "1536", "8192", "4096.5", "big", ""] {
            assert!(block_size(text).is_err(), "{text}");
        }
    }
}
