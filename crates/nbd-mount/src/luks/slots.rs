//! Finds the key that opens a volume, and replaces earlier keys by the current one.
//!
//! A slot that was added by hand can need 1 GiB of memory for each attempt. Such a slot is tried
//! only if no other one fits.

use std::iter;

use tracing::info;

use super::cryptsetup;
use super::header::Header;
use crate::disk::Disk;
use crate::keys::Key;
use crate::{Error, Keys};

/// A key, and the slot that it has opened.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fit<'a> {
    key: &'a Key,
    slot: u8,
}

/// Calls `opens` until a key fits a slot. The current key comes first.
pub(super) fn find<'a>(
    header: &Header,
    keys: &'a Keys,
    opens: impl Fn(&Key, u8) -> Result<bool, Error>,
) -> Result<Fit<'a>, Error> {
    for is_costly in [false, true] {
        for key in iter::once(&keys.current).chain(&keys.previous) {
            for slot in header.slots.iter().filter(|slot| slot.is_costly == is_costly) {
                if opens(key, slot.number)? {
                    return Ok(Fit { key, slot: slot.number });
                }
            }
        }
    }
    Err(Error::WrongKey)
}

/// Adds the current key before it removes any slot, so a listed key fits after a kill at any step.
pub(super) fn change(disk: &Disk, header: &Header, keys: &Keys, fit: Fit<'_>) -> Result<(), Error> {
    let lacks_current = *fit.key != keys.current;
    let mut earlier = Vec::from_iter(lacks_current.then_some(fit.slot));
    for slot in header.slots.iter().filter(|slot| slot.number != fit.slot && !slot.is_costly) {
        for key in &keys.previous {
            if header.opens(disk, key, slot.number)? {
                earlier.push(slot.number);
                break;
            }
        }
    }
    if !earlier.is_empty() {
        // While one version of the settings is written, only the other one opens the volume.
        header.update(disk, cryptsetup::repair)?;
    }
    if lacks_current {
        header.update(disk, |copy| cryptsetup::add_key(disk, copy, fit.key, &keys.current))?;
    }
    for slot in earlier {
        cryptsetup::remove_slot(disk, slot, &keys.current)?;
        info!(device = %disk.path.display(), slot, "removed an earlier key");
    }
    match header.slots.iter().find(|slot| slot.number != fit.slot && slot.is_costly) {
        Some(slot) if !keys.previous.is_empty() => Err(Error::UntestedSlot(slot.number)),
        _ => Ok(()),
    }
}
