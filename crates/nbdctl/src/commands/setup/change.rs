//! Applies new flags to a machine that has its certificates. It needs no invitation and no leader.
//!
//! `setup.toml` gets the new settings first, and keeps the former ones until all other files have
//! followed. So any repeat of the command completes an interrupted change.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use nbd_ca::Authority;

use super::layout::Layout;
use super::machine::Machine;
use super::progress::Progress;
use super::{settings, systemd};
use crate::failure::{CONFLICT, Failure};

/// Checks the change, and records it. Does nothing if the flags change nothing.
pub(super) fn begin(
    layout: &Layout,
    wanted: &Machine,
    peers: &[String],
    progress: &mut Progress,
) -> Result<(), Failure> {
    let Some(present) = progress.machine.clone() else { return Ok(()) };
    if present == *wanted && peers.iter().all(|peer| progress.nodes.contains(peer)) {
        return Ok(());
    }
    // A second change may overtake the first, whose certificates must then not stay.
    certify(layout, progress)?;
    progress.add_nodes(peers);
    (progress.former, progress.machine) = (Some(present), Some(wanted.clone()));
    Ok(progress.save(layout, progress.stage)?)
}

/// Brings the certificates and the settings of `nbdctl` in line with a change that has begun.
pub(super) fn certify(layout: &Layout, progress: &Progress) -> Result<(), Failure> {
    let Some((former, machine)) = progress.former.as_ref().zip(progress.machine.as_ref()) else {
        return Ok(());
    };
    let (former, new) = (former.application(), machine.application());
    if former != new {
        Authority::open(&layout.tls())?.move_machine(&former, &new)?;
    }
    Ok(settings::write_access(layout, Some(machine), None)?)
}

/// Changes a machine that is set up. Returns whether it has, and has stopped the services for that.
pub(super) fn apply(
    layout: &Layout,
    wanted: &Machine,
    peers: &[String],
    progress: &mut Progress,
) -> Result<bool, Failure> {
    if let Some(present) = progress.machine.as_ref().filter(|present| *present != wanted) {
        wanted.check_ports(Some(present))?;
        wanted.check_encryption(layout)?;
        if wanted.data_dir != present.data_dir {
            check_moved_data(layout, present, wanted, progress)?;
        }
    }
    begin(layout, wanted, peers, progress)?;
    let Some(former) = &progress.former else { return Ok(false) };
    if layout.uses_systemd() {
        systemd::systemctl(&["stop"], &systemd::units(wanted))?;
    }
    if let Some(account) = layout.account()?.filter(|_| former.data_dir != wanted.data_dir) {
        account.take(&wanted.data_dir)?;
    }
    certify(layout, progress)?;
    settings::write_services(layout, wanted, progress)?;
    progress.former = None;
    progress.save(layout, progress.stage)?;
    Ok(true)
}

/// A node that starts from an old copy has forgotten writes and votes.
fn check_moved_data(
    layout: &Layout,
    present: &Machine,
    wanted: &Machine,
    progress: &Progress,
) -> Result<(), Failure> {
    let (old, new, name) = (present.data_dir.display(), wanted.data_dir.display(), &wanted.name);
    let refuse = |problem: String, hint: String| Err(Failure::new(CONFLICT, problem).hint(hint));
    wanted.check_data(progress.cluster_id.as_deref())?;
    if wanted.identity().is_none() {
        return refuse(
            format!("{new} has no data of node {name}"),
            format!(
                "move the data there first; for an empty disk, join with the token of \
             `nbdctl invite machine {name} --replace`"
            ),
        );
    }
    if present.identity().is_none() {
        return Ok(());
    }
    let [_, _, unit] = systemd::units(present);
    if layout.uses_systemd() && systemd::is_active(&unit)? {
        let hint = format!("run `systemctl stop {unit}`, and copy the directory after that");
        return refuse(format!("the node still runs in {old}"), hint);
    }
    if last_write(&wanted.data_dir) < last_write(&present.data_dir) {
        let hint = format!("empty {new}, and copy {old} again with `cp -a`");
        return refuse(format!("{new} is older than {old}"), hint);
    }
    Ok(())
}

/// The last change of any file below `path`, in whole seconds. Some copies drop the fraction.
fn last_write(path: &Path) -> Option<u64> {
    let metadata = fs::metadata(path).ok()?;
    if metadata.is_dir() {
        return fs::read_dir(path).ok()?.flatten().filter_map(|it| last_write(&it.path())).max();
    }
    Some(metadata.modified().ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
}
