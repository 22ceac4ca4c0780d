//! `nbdctl attach` and `nbdctl detach`: use volumes as block devices through the kernel's NBD
//! client.
//!
//! - `device`: finds a free device.
//! - `nbd_client`: detects which form of device name the installed `nbd-client` accepts.

mod device;
mod nbd_client;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nbd_api::{CreateVolume, Labels};
use nbd_proto::ExportName;
use nbd_service::{ByteSize, HostPort};

use self::device::{Device, SYS_BLOCK};
use self::nbd_client::NameForm;
use crate::api::ApiFlags;
use crate::failure::Failure;
use crate::human;
use crate::shell::{self, find_program};
use crate::volume_ref::{self, Existence, VolumeRef};

/// The program that attaches and detaches devices.
const NBD_CLIENT: &str = "nbd-client";

/// Block sizes that every kernel supports: powers of two up to the smallest page size.
const BLOCK_SIZES: [u64; 4] = [512, 1024, 2048, 4096];

/// The kernel's request timeout in seconds. With several connections, the default is 30 s. A
/// cluster without a majority can pause for longer and then recover.
const TIMEOUT_S: u32 = 600;

/// How long to wait for the volume's shard to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `nbdctl attach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Needs nbd-client, the kernel's nbd module, and root. --print only shows the command.
nbdctl checks with the control API that the volume exists. If it does not, the exit code is 2.

With --block-size 4096, new file systems write whole blocks of 4 KiB, which is faster. Images with a
partition table usually need 512.

Examples:
  sudo nbdctl attach vol1
  sudo nbdctl attach vol2 --create --size 10GiB --block-size 4096
  nbdctl attach vol1 --device /dev/nbd3 --print")]
pub(crate) struct AttachArgs {
    /// The name of the volume.
    volume: ExportName,

    /// Create the volume if it does not exist.
    #[arg(long)]
    create: bool,

    /// The size of the new volume, for example 10GiB. Default: the default size of the cluster.
    #[arg(long, requires = "create", value_name = "SIZE")]
    size: Option<ByteSize>,

    /// The device to use. Default: the first free /dev/nbdN.
    #[arg(long, value_name = "/dev/nbdN")]
    device: Option<Device>,

    /// The block size of the device: 512, 1024, 2048 or 4096 bytes. The size of the volume must be
    /// a multiple of the block size.
    #[arg(long, default_value = "512", value_name = "SIZE", value_parser = block_size)]
    block_size: u64,

    /// The NBD address of the load balancer or of any replica.
    #[arg(long, env = "NBDCTL_NBD", default_value = "127.0.0.1:10809", value_name = "ADDR")]
    #[arg(value_parser = crate::nbd_address::parse)]
    nbd: HostPort,

    /// The number of connections. With several, requests from different CPUs run in parallel.
    #[arg(long, default_value_t = 4, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=64))]
    connections: u32,

    /// Print the command without running it.
    #[arg(long)]
    print: bool,
}

/// Flags of `nbdctl detach`.
#[derive(Debug, clap::Args)]
pub(crate) struct DetachArgs {
    /// The device, as /dev/nbdN.
    device: Device,

    /// Print the command without running it.
    #[arg(long)]
    print: bool,
}

/// An `nbd-client` command, and the reason why it cannot run here, if any.
#[derive(Debug)]
struct ClientCommand {
    /// One command for each form of device name to try, the most likely first.
    commands: Vec<Vec<String>>,
    blocker: Option<String>,
}

/// Parses the value of `--block-size`.
fn block_size(text: &str) -> Result<u64, String> {
    let size = text.parse().map(ByteSize::bytes).map_err(|error| error.to_string())?;
    match BLOCK_SIZES.contains(&size) {
        true => Ok(size),
        false => Err("use 512, 1024, 2048 or 4096".to_owned()),
    }
}

pub(crate) fn attach(args: &AttachArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    check_size(args, args.size.map(ByteSize::bytes))?;
    let sys_block = Path::new(SYS_BLOCK);
    let device = args.device.unwrap_or_else(|| Device::free(sys_block));
    let busy = device.is_busy(sys_block).then(|| format!("{device} is in use"));
    let plan = ClientCommand::new(busy.or_else(blocker), |form| {
        attach_arguments(args, &form.name(device))
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the async runtime")?;
    let size = runtime.block_on(find(args, api_flags, !args.print && plan.blocker.is_none()))?;
    check_size(args, size)?;
    if plan.run(args.print)? {
        let volume = &args.volume;
        println!("{volume} is {device}");
        println!("for a new file system: mkfs.ext4 {device} && mount {device} /mnt");
        println!("to detach it: umount /mnt && nbdctl detach {device}");
    }
    Ok(())
}

/// Rejects a volume whose size is known and is not a multiple of the block size. The kernel would
/// cut off the last block.
fn check_size(args: &AttachArgs, size: Option<u64>) -> Result<(), Failure> {
    let AttachArgs { volume, block_size, .. } = args;
    match size {
        Some(size) if size % block_size != 0 => Err(Failure::usage(format!(
            "volume {volume} has {}, which is not a multiple of --block-size {block_size}",
            human::exact_size(size)
        ))),
        _ => Ok(()),
    }
}

/// Checks that the volume exists, because attaching to a mistyped name may create a volume. Returns
/// the size, if known. Creates nothing unless `attaches` is set.
async fn find(
    args: &AttachArgs,
    api_flags: &ApiFlags,
    attaches: bool,
) -> Result<Option<u64>, Failure> {
    let AttachArgs { volume, nbd, .. } = args;
    let why = match volume_ref::find(api_flags, nbd, volume, LEADER_TIMEOUT).await? {
        Existence::Exists(known) => return Ok(Some(known.size())),
        Existence::Missing(_) if args.create && !attaches => return Ok(None),
        Existence::Missing(_) if args.create => {
            let volume = CreateVolume {
                name: volume_ref::volume_name(volume).to_owned(),
                size: args.size.map(ByteSize::bytes),
                description: String::new(),
                labels: Labels::default(),
            };
            return VolumeRef::create(api_flags, nbd, Duration::ZERO, volume, None)
                .await
                .map(|known| Some(known.size()));
        }
        Existence::Missing(missing) => {
            return Err(missing.hint("use --create to create the volume"));
        }
        Existence::Unlisted(_, missing) if attaches && !args.create => return Err(missing),
        Existence::Unlisted(why, _) | Existence::Unknown(why) => why,
    };
    eprintln!("cannot check whether volume {volume} exists: {why}");
    Ok(None)
}

pub(crate) fn detach(args: &DetachArgs) -> Result<(), nbd_service::Failure> {
    let device = args.device;
    let free = !device.is_busy(Path::new(SYS_BLOCK));
    let not_attached = || format!("{device} is not attached");
    let plan = ClientCommand::new(blocker().or_else(|| free.then(not_attached)), |form| {
        vec![NBD_CLIENT.to_owned(), "-d".to_owned(), form.name(device)]
    });
    if plan.run(args.print)? {
        println!("{device} is detached");
    }
    Ok(())
}

impl ClientCommand {
    fn new(blocker: Option<String>, command: impl Fn(NameForm) -> Vec<String>) -> Self {
        let commands = forms().iter().map(|form| command(*form)).collect();
        Self { commands, blocker }
    }

    /// Runs the command, or only prints it if `print` is set. Returns whether the command ran.
    fn run(&self, print: bool) -> Result<bool> {
        let line = shell::line(&self.commands[0]);
        if print {
            println!("{line}");
            if let Some(blocker) = &self.blocker {
                eprintln!("the command cannot run here: {blocker}");
            }
            return Ok(false);
        }
        if let Some(blocker) = &self.blocker {
            println!("{line}");
            bail!("the command above cannot run here: {blocker}");
        }
        let program = find_program(NBD_CLIENT).context("cannot find nbd-client")?;
        let mut failed = None;
        for command in &self.commands {
            let status = Command::new(&program).args(&command[1..]).status();
            let status = status.context("start nbd-client")?;
            if status.success() {
                return Ok(true);
            }
            failed = Some((command, status));
        }
        let (command, status) = failed.context("no nbd-client command to run")?;
        println!("{}", shell::line(command));
        bail!("the command above failed with {status}")
    }
}

/// The forms of device name that the installed `nbd-client` may accept.
fn forms() -> &'static [NameForm] {
    find_program(NBD_CLIENT).map_or(&[NameForm::Path][..], |program| NameForm::of(&program))
}

/// The first device in the form that the installed `nbd-client` accepts, for examples.
pub(crate) fn example_device() -> String {
    forms()[0].name(Device::FIRST)
}

/// Builds the command line of `nbd-client`.
///
/// - `-block-size`: 512 by default, because partition tables of images use this sector size.
/// - `-connections`: safe, because the cluster keeps all connections consistent.
/// - `-timeout`: see [`TIMEOUT_S`].
/// - `-persist`: reconnects when a load balancer is replaced.
fn attach_arguments(args: &AttachArgs, device: &str) -> Vec<String> {
    let AttachArgs { volume, nbd, connections, block_size, .. } = args;
    let (host, port) = (nbd.host(), nbd.port().to_string());
    let (connections, timeout) = (connections.to_string(), TIMEOUT_S.to_string());
    let block_size = block_size.to_string();
    let mut arguments = vec![NBD_CLIENT, host.trim_matches(['[', ']']), &port];
    arguments.extend([device, "-name", volume.as_str(), "-block-size", &block_size]);
    arguments.extend(["-connections", &connections, "-timeout", &timeout, "-persist"]);
    arguments.into_iter().map(str::to_owned).collect()
}

/// The reason why `nbd-client` cannot run on this machine, if any.
fn blocker() -> Option<String> {
    if find_program(NBD_CLIENT).is_none() {
        let text = "nbd-client is not installed (`apt install nbd-client` on Debian and Ubuntu, \
                    `dnf install nbd` on Fedora)";
        return Some(text.to_owned());
    }
    if !Path::new(SYS_BLOCK).join("nbd0").exists() {
        let text = "the kernel's nbd module is not loaded (`modprobe nbd` as root)";
        return Some(text.to_owned());
    }
    (!rustix::process::geteuid().is_root()).then(|| "root privileges are required".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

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
