//! Proposes the commands that take snapshots.

use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::Role;
use nbd_front::RunError;
use nbd_model::{Outcome, VolumeId};

use super::{Admitted, HostedShard};
use crate::disk::space::fence::CountsHeld;

/// Delay before the next request if a checkpoint has not flushed the layers, as on a full disk.
const LAYERS_POLL: Duration = Duration::from_millis(200);

impl HostedShard {
    /// Proposes a command that takes a snapshot of `volumes`, or that gives them a new branch.
    /// Overwrites need new slots after it; see [`crate::disk::space::fence`]. So every such command
    /// must use this function, or [`Admitted::run_with_snapshots`] if it can grow a project.
    ///
    /// Waits without a timeout while a volume has too many snapshots that no checkpoint covers.
    /// Dropping the future is safe, but the command may still take effect.
    pub async fn run_snapshot_command(
        &self,
        volumes: &[VolumeId],
        command: Bytes,
    ) -> Result<Outcome, RunError> {
        Admitted::unchecked(self, command).run_with_snapshots(volumes).await
    }

    pub(super) async fn admit_snapshot(
        &self,
        volumes: &[VolumeId],
    ) -> Result<CountsHeld, RunError> {
        loop {
            self.wait_for_layers(volumes).await?;
            let held = self.group.space().snapshots.hold_counts(volumes).await;
            // Another command may have added a layer meanwhile.
            if !self.has_too_many_layers(volumes) {
                return Ok(held);
            }
        }
    }

    /// Waits until checkpoints have made room for another snapshot of each volume.
    pub(super) async fn wait_for_layers(&self, volumes: &[VolumeId]) -> Result<(), RunError> {
        while self.has_too_many_layers(volumes) {
            if self.group.status().role != Role::Leader {
                return Err(RunError::NotLeader);
            }
            self.hosting.reservations.checkpoints.attempt().await;
            if self.has_too_many_layers(volumes) {
                tokio::time::sleep(LAYERS_POLL).await;
            }
        }
        Ok(())
    }

    fn has_too_many_layers(&self, volumes: &[VolumeId]) -> bool {
        volumes.iter().any(|volume| self.group.reader().has_too_many_layers(*volume))
    }
}
