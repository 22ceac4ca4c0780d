//! `nbdctl detach`: ends a block device.

use nbd_api::command::Command;
use nbd_attach::{Device, Error, Listed, Machine, State};

use super::command::ClientCommand;
use super::{StateFlag, kernel_blocker};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};

/// Flags of `nbdctl detach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sudo nbdctl detach /dev/nbd0
  sudo nbdctl detach --volume vol1")]
pub(crate) struct DetachArgs {
    /// The device, as /dev/nbdN.
    #[arg(required_unless_present = "volume", value_parser = device)]
    device: Option<Device>,

    /// Detach the device of this volume.
    #[arg(long, value_name = "NAME", conflicts_with = "device")]
    volume: Option<String>,

    /// Detach a device that is mounted. Its requests fail, also those that wait for a connection.
    #[arg(long)]
    force: bool,

    /// Only print a command with which nbd-client detaches the device.
    #[arg(long)]
    print: bool,

    #[command(flatten)]
    state: StateFlag,
}

pub(crate) fn detach(args: &DetachArgs) -> Result<(), Failure> {
    let machine = args.state.machine();
    let device = match args.device {
        Some(device) => device,
        None => device_of(&machine, args.volume.as_deref().unwrap_or_default())?,
    };
    let is_direct = !args.print && kernel_blocker().is_none();
    let is_detached = match is_direct.then(|| machine.detach(device, args.force)) {
        Some(Ok(())) => true,
        None | Some(Err(Error::Unmanaged(_))) => ClientCommand::detach(device).run(args.print)?,
        Some(Err(error)) => return Err(error.into()),
    };
    if is_detached {
        println!("{device} is detached");
    }
    Ok(())
}

/// Parses a device. Other tools take the name of the volume in its place.
fn device(text: &str) -> Result<Device, String> {
    let by_volume = || Command::new("detach", &[]).option("--volume", text).line(None);
    text.parse().map_err(|error| format!("{error}; for a volume, use `{}`", by_volume()))
}

fn device_of(machine: &Machine, volume: &str) -> Result<Device, Failure> {
    let mut devices = machine.list()?;
    devices.retain(|listed| listed.target.as_ref().is_some_and(|target| target.volume == volume));
    let has_failed = |listed: &Listed| matches!(listed.state, State::Failed { .. });
    if !devices.iter().all(has_failed) {
        devices.retain(|listed| !has_failed(listed));
    }
    match &devices[..] {
        [listed] => Ok(listed.device),
        [] => Err(Failure::new(NOT_FOUND, format!("no device has volume {volume:?}"))),
        _ => Err(Failure::new(CONFLICT, format!("several devices have volume {volume:?}"))),
    }
    .map_err(|failure| failure.hint("`nbdctl devices` lists the devices"))
}
