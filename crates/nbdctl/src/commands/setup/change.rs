//! Applies new flags to a machine that has its certificates. It needs no invitation and no leader.
//!
//! `setup.toml` gets the new settings first, and keeps the former ones until all other files have
//! followed. So any repeat of the command completes an interrupted change.

use nbd_ca::Authority;

use super::layout::Layout;
use super::machine::Machine;
use super::progress::Progress;
use super::{moved_data, settings, systemd};
use crate::failure::Failure;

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
    for (old, _) in moved_data::moves(&present, wanted) {
        if old.number == 1 {
            progress.first_data_dir.get_or_insert(old.data_dir);
        } else {
            progress.former_dirs.push(old.data_dir);
        }
    }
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
        for (old, new) in moved_data::moves(present, wanted) {
            moved_data::check(layout, &old, &new, progress)?;
        }
    }
    begin(layout, wanted, peers, progress)?;
    let Some(former) = &progress.former else { return Ok(false) };
    if layout.uses_systemd() {
        systemd::stop_machine(wanted)?;
    }
    let moves = moved_data::moves(former, wanted);
    if let Some(account) = layout.account()? {
        moves.iter().try_for_each(|(_, new)| account.take(&new.data_dir))?;
    }
    certify(layout, progress)?;
    settings::write_services(layout, wanted, progress)?;
    moves.iter().try_for_each(|(old, new)| moved_data::mark_left(old, new))?;
    progress.former = None;
    progress.save(layout, progress.stage)?;
    Ok(true)
}
