//! What a project has in this shard, and what a command would add. The log knows no quotas.

use std::sync::Arc;

use nbd_model::command::{CreateVolumeBody, NameVolume};
use nbd_model::quota::{Amount, project_of};
use nbd_model::{Command, Lineage, Outcome, Rejection, VolumeId};

use super::reader::ShardReader;
use super::state::Metadata;

impl ShardReader {
    /// What counts towards the quota of `project`, and the splits at the same instant. The time
    /// does not depend on the number of volumes.
    #[must_use]
    pub fn project_amount(&self, project: &str) -> (Amount, Arc<Lineage>) {
        let metadata = &self.shard.state.read().metadata;
        (metadata.volumes.amount_of(project), Arc::clone(&metadata.members.lineage))
    }

    /// The most that `command` would add to a project if it were applied now.
    ///
    /// # Errors
    /// The outcome of a command that would have no effect now. Do not propose it, because a
    /// deletion could free its name first.
    pub fn growth(&self, command: &Command<'_>) -> Result<Amount, Outcome> {
        let metadata = &self.shard.state.read().metadata;
        let check_free = |body: &CreateVolumeBody<'_>, needs_redirect| {
            metadata.creation_conflict(self.shard.id, body, needs_redirect).map_or(Ok(()), Err)
        };
        let size_of = |snapshot| metadata.snapshots.get(snapshot).map_or(0, |it| it.size);
        match command {
            Command::CreateVolume { size, body }
            | Command::CreateFilledVolume { size, body, .. } => {
                check_free(body, false).map(|()| Amount::volume(*size))
            }
            Command::CloneVolume { source, needs_redirect, body } => {
                check_free(body, *needs_redirect)?;
                let size = metadata.whole_content(*source).and_then(|id| metadata.check_source(id));
                size.map(Amount::volume).map_err(Outcome::Rejected)
            }
            Command::NameVolume(naming) => metadata.growth_by_name(naming),
            Command::ResizeVolume(resize) => metadata.growth_to(resize.volume, resize.size),
            Command::RollbackVolume(rollback) => {
                let volume = metadata.volumes.get(rollback.volume);
                match volume.and_then(|volume| volume.rollback_with(rollback.key)) {
                    Some(_) => Ok(Amount::ZERO),
                    None => metadata.growth_to(rollback.volume, size_of(rollback.snapshot)),
                }
            }
            Command::EndFill(end) => metadata.growth_to(end.volume, end.back_to.map_or(0, size_of)),
            _ => Ok(Amount::ZERO),
        }
    }
}

impl Metadata {
    fn growth_to(&self, id: VolumeId, size: u64) -> Result<Amount, Outcome> {
        let volume = self.live_volume(id).ok_or(Outcome::Rejected(Rejection::UnknownVolume))?;
        Ok(Amount::resize(volume.size, size))
    }

    fn growth_by_name(&self, naming: &NameVolume<'_>) -> Result<Amount, Outcome> {
        let NameVolume { volume: seen, name, .. } = *naming;
        self.naming_conflict(seen.id, name).map_or(Ok(()), Err)?;
        self.check_unchanged(seen).map_err(Outcome::Rejected)?;
        let volume = self.volumes.get(seen.id);
        let new = volume.filter(|it| it.is_deleted() || project_of(&it.name) != project_of(name));
        Ok(new.map_or(Amount::ZERO, |volume| Amount::volume(volume.size)))
    }
}
