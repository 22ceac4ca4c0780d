//! `nbdctl repo mount`.
//!
//! The kernel and a `server` process each get one end of a pair of sockets, so nobody else can
//! connect. The kernel disconnects when the mount ends, and that ends the server.

pub(crate) mod server;

use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::Context as _;
use nbd_attach::LocalDevice;
use nbd_mount::{Error, image, mounts};
use serde_json::json;

use self::server::{Server, Source};
use crate::api::ApiFlags;
use crate::commands::mount::point::{PointFlags, shown};
use crate::commands::mount::{boot, report, require_kernel};
use crate::failure::Failure;
use crate::human;
use crate::output::CommandContext;

/// Flags of `nbdctl repo mount`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Needs root, and a cluster only for a name. Only the data that you read is downloaded. The backup
never changes.

Examples:
  sudo nbdctl repo mount offsite db /mnt
  sudo -E nbdctl repo mount s3://bucket/prod db /mnt --at 2027-01-03
  sudo nbdctl repo mount /srv/repo vm1 /mnt --partition 2 --key-file prod.key
  sudo nbdctl umount /mnt")]
pub(super) struct Args {
    #[command(flatten)]
    source: Source,

    #[command(flatten)]
    point: PointFlags,

    /// The partition to mount. Default: the only one, or the only one with ext4 or XFS.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    partition: Option<u8>,
}

pub(super) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    if args.point.options.iter().any(|option| option == "rw") {
        return Err(Failure::usage("a backup is read-only: remove the option rw"));
    }
    let directory = args.point.directory()?;
    boot::refuse_other(&directory, None)?;
    let (socket, other_end) = UnixStream::pair().context("create a socket")?;
    let server = Server::start(&args.source, other_end, api_flags)?;
    let is_new = mount(args, &server, socket, &directory);
    if !matches!(is_new, Ok(true)) {
        server.wait_for_end();
    }
    let verb = if is_new? { "is mounted" } else { "is already mounted" };
    let (volume, Server { backup, time, .. }) = (&args.source.volume, server);
    let (name, at) = (human::name(volume), shown(&directory));
    let text = format!("the backup of {name} from {time} {verb} at {at}, read-only");
    report(&mut out, &text, &json!({"volume": volume, "id": backup, "directory": directory}))
}

/// Returns `false` if the backup is mounted there already.
fn mount(args: &Args, server: &Server, socket: UnixStream, path: &Path) -> Result<bool, Failure> {
    require_kernel()?;
    if let Some(present) = mounts::at(path)?
        && let Some((device, partition)) = present.partition()
    {
        let is_same_part = args.partition.is_none() || args.partition == partition;
        match Server::of(device).filter(|it| is_same_part && it.backup == server.backup) {
            Some(earlier) if earlier.runs() => return Ok(false),
            Some(_) => present.remove()?,
            None => return Err(Error::Occupied(present.point).into()),
        }
    }
    let local = LocalDevice::start(socket.as_fd(), server.size, &server.label())?;
    image::mount(local.device, args.partition, &args.point.options, path)?;
    Ok(true)
}
