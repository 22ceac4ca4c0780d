//! `nbdctl umount`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::builder::NonEmptyStringValueParser;
use nbd_mount::{Directories, mounts};
use serde_json::json;

use super::plan::Plan;
use super::point::{resolve, shown};
use super::{boot, report};
use crate::api::ApiFlags;
use crate::commands::attach::StateFlag;
use crate::commands::repo::mount::server::Server;
use crate::failure::{CONFLICT, FAILED, Failure};
use crate::human;
use crate::output::CommandContext;

/// Flags of `nbdctl umount`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Needs root. The volume keeps its data, and other machines can then mount it. If nothing is mounted,
the command succeeds. If programs still use the files, nothing changes, and the exit code is 3.

Examples:
  sudo nbdctl umount /srv/db
  sudo nbdctl umount db")]
pub(crate) struct Args {
    /// The directory, or the name of a volume. A backup needs its directory.
    #[arg(value_name = "DIR|VOLUME", value_parser = NonEmptyStringValueParser::new())]
    name: String,

    #[command(flatten)]
    state: StateFlag,
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    // Other users cannot see the mounts at boot.
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(FAILED, "only root can unmount").hint("use sudo"));
    }
    let (directories, plans) = (Directories::new(&args.state.state_dir), boot::plans());
    let points = find(&args.name, &directories, &plans)?;
    let mut lines = Vec::new();
    // Inner mounts must go first.
    for point in points.iter().rev() {
        unmount(point, &directories)?;
        lines.push(format!("{} is unmounted", shown(point)));
        if plans.iter().any(|plan| plan.directory == *point) {
            boot::remove(point)?;
            lines.push("it is no longer mounted at boot".to_owned());
        }
    }
    directories.release(&args.name)?;
    if lines.is_empty() {
        lines.push(format!("nbdctl has no mount of {}", human::name(&args.name)));
    }
    let points: Vec<_> = points.iter().map(|point| point.to_string_lossy()).collect();
    report(&mut out, &lines.join("\n"), &json!({"directories": points}))
}

/// The directories that `name` means. The name of a volume can look like a path.
fn find(
    name: &str,
    directories: &Directories,
    plans: &[Plan],
) -> Result<BTreeSet<PathBuf>, Failure> {
    let planned = plans.iter().filter(|plan| plan.target.volume == name);
    let mut points: BTreeSet<_> = planned.map(|plan| plan.directory.clone()).collect();
    points.extend(directories.points(name)?);
    let Ok(path) = resolve(Path::new(name)) else { return Ok(points) };
    let has_device = mounts::has_device(&path)?;
    if !has_device && plans.iter().all(|plan| plan.directory != path) {
        return Ok(points);
    }
    if Path::new(name).is_relative() && points.iter().any(|point| *point != path) {
        let message = format!("{} is both a volume and a directory", human::name(name));
        return Err(Failure::new(CONFLICT, message).hint("give the full path of the directory"));
    }
    Ok(BTreeSet::from([path]))
}

fn unmount(point: &Path, directories: &Directories) -> Result<(), Failure> {
    if let Some(volume) = directories.volume_at(point)? {
        return Ok(directories.unmount(&volume, point)?);
    }
    // This is a backup, or a device that was detached by force.
    if let Some(mount) = mounts::at(point)?
        && let Some((device, _)) = mount.partition()
    {
        let server = Server::of(device);
        mount.remove_detached()?;
        server.iter().for_each(Server::wait_for_end);
    }
    Ok(())
}
