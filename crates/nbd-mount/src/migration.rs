//! Raw devices that pass from machine to machine with a running virtual machine.
//!
//! A device may wait behind the writer of another machine, and its first write ends that writer.
//! So only the virtual machine writes to these devices.

use std::path::Path;
use std::time::Duration;

use nbd_attach::{Migration, Target};
use tracing::debug;

use crate::bind::bind_file;
use crate::devices::{block_on, retry};
use crate::limits::SECTOR_BYTES;
use crate::{Attached, Error, Mounter, mounts};

impl Mounter {
    /// Attaches an existing volume beside its migratable writer, unless it has a working device.
    ///
    /// # Errors
    /// The volume is missing, or no server grants it within `retry_for`.
    pub fn attach_migratable(&self, volume: &str, retry_for: Duration) -> Result<(), Error> {
        if self.migratable_devices(volume)?.iter().all(Attached::has_failed) {
            self.last_device(volume, retry_for)?;
        }
        Ok(())
    }

    /// Shows a device that no other writer follows as the file `to`. Attaches one if necessary.
    ///
    /// # Errors
    /// No server grants the volume within `retry_for`, or `to` has another mount.
    pub fn bind_migratable(
        &self,
        volume: &str,
        to: &Path,
        retry_for: Duration,
    ) -> Result<(), Error> {
        if mounts::at(to)?.is_some() {
            // A repeated call keeps its device, even after the virtual machine has left it.
            return self.bind_device(volume, to, false);
        }
        bind_file(self.last_device(volume, retry_for)?.device.to_string(), to)
    }

    /// An earlier device is of no use: the next write of the running virtual machine would end it.
    pub(crate) fn last_device(&self, volume: &str, retry_for: Duration) -> Result<Attached, Error> {
        let [migratable, incoming] = self.migrating_targets(volume)?;
        retry(retry_for, || {
            for attached in self.migratable_devices(volume)? {
                if !attached.has_failed() && block_on(attached.target.is_last_writer())?? {
                    return Ok(attached);
                }
                // Unused devices would fill the queue of writers.
                if let Err(error) = self.detach_device(&attached) {
                    debug!(volume, %error, "an earlier device stays");
                }
            }
            // Only the first of these ends a silent writer.
            match self.try_attach(&migratable, SECTOR_BYTES) {
                Err(error) if error.refusal().is_some() => self.try_attach(&incoming, SECTOR_BYTES),
                attached => attached,
            }
        })
    }

    /// Each has its own writer ID. A failed incoming attach can leave a waiting entry. With that
    /// ID, the next migratable attach would wait too, and a change of keys would take the volume.
    fn migrating_targets(&self, volume: &str) -> Result<[Target; 2], Error> {
        Ok([
            Target { migration: Migration::Migratable, ..self.new_target(volume, false)? },
            Target { migration: Migration::Incoming, ..self.new_target(volume, false)? },
        ])
    }

    pub(crate) fn migratable_devices(&self, volume: &str) -> Result<Vec<Attached>, Error> {
        Ok(self.devices(volume)?.into_iter().filter(Attached::is_migratable).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::Flags;

    #[test]
    fn a_migratable_attach_cannot_continue_a_waiting_writer() {
        let mounter = Mounter::new(Flags { nbd: Vec::new(), state_dir: "unused".into() }, None);
        let [first, second] = mounter.migrating_targets("vm").unwrap();
        assert_eq!(first.migration, Migration::Migratable);
        assert_eq!(second.migration, Migration::Incoming);
        assert_ne!(first.writer_id, second.writer_id);
    }
}
