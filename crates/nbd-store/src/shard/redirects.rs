//! Redirects and pending clones: the effect of their commands, and queries.
//!
//! [`nbd_model::redirect::protocol`] explains who proposes the commands, and why they are safe.

use nbd_model::limits::REDIRECTS_MAX;
use nbd_model::{LogIndex, NameHolder, Outcome, Redirect, RedirectStep, Rejection, VolumeId};

use super::naming::Consent;
use super::reader::ShardReader;
use super::state::{Metadata, ShardState};

impl Metadata {
    fn name_holder(&self, name: &str) -> NameHolder {
        let wanted = || self.volumes.by_wanted(name)?.wanted.as_ref();
        match self.volumes.by_name(name) {
            Some(volume) if volume.needs_redirect => NameHolder::Pending(volume.name_id),
            Some(volume) => NameHolder::Volume(volume.name_id),
            None => match (wanted(), self.redirects.get(name)) {
                (Some((_, name_id)), _) => NameHolder::Pending(*name_id),
                (None, Some(to)) => NameHolder::Redirect(to.volume),
                (None, None) => NameHolder::Nobody,
            },
        }
    }
}

impl ShardState {
    /// Applies a step if the name has the holder that the step expects. So a step that arrives
    /// late or twice does no harm.
    pub(super) fn redirect_step(
        &mut self,
        index: LogIndex,
        step: RedirectStep,
        name: &str,
        volume: VolumeId,
    ) -> Outcome {
        let is_for_home = step.is_for_home_shard();
        if is_for_home && !self.metadata.may_own_name(self.shard, name) {
            return Outcome::Rejected(Rejection::Moved);
        }
        if is_for_home == self.metadata.members.lineage.owns_id(self.shard, volume) {
            return Outcome::Rejected(Rejection::BadCommand);
        }
        let metadata = &mut self.metadata;
        match (step, metadata.name_holder(name)) {
            (RedirectStep::Set, NameHolder::Nobody) => {
                if metadata.redirects.len() >= REDIRECTS_MAX {
                    return Outcome::Rejected(Rejection::LimitReached);
                }
                metadata.redirects.insert(Redirect::new(name, volume));
            }
            (RedirectStep::Remove, NameHolder::Redirect(id)) if id == volume => {
                metadata.redirects.remove(name);
            }
            (RedirectStep::Confirm | RedirectStep::Discard, NameHolder::Pending(id))
                if id == volume =>
            {
                let is_confirmed = step == RedirectStep::Confirm;
                if let Some(renamed) = metadata.volumes.by_wanted(name).map(|volume| volume.id) {
                    metadata.end_naming(renamed, is_confirmed);
                } else if is_confirmed {
                    metadata.volumes.change(id, |clone| clone.needs_redirect = false);
                } else if let Err(rejection) = self.delete_volume(index, id, Consent::FULL) {
                    return Outcome::Rejected(rejection);
                }
            }
            _ => {}
        }
        Outcome::NameHolder(self.metadata.name_holder(name))
    }
}

impl ShardReader {
    /// What the name means in this shard.
    #[must_use]
    pub fn name_holder(&self, name: &str) -> NameHolder {
        self.shard.state.read().metadata.name_holder(name)
    }

    /// The clone in another shard to which the name leads.
    #[must_use]
    pub fn redirect(&self, name: &str) -> Option<Redirect> {
        self.shard.state.read().metadata.redirects.get(name).cloned()
    }

    /// At most `limit` redirects whose names follow `after`, in order.
    #[must_use]
    pub fn redirects_after(&self, after: &str, limit: usize) -> Vec<Redirect> {
        self.shard.state.read().metadata.redirects.after(after).take(limit).collect()
    }

    /// The present and the pending names of at most `limit` volumes with higher ids than `after`.
    /// Also returns the `after` of the next page, which is 0 at the end.
    #[must_use]
    pub fn names_after(&self, after: VolumeId, limit: usize) -> (Vec<Redirect>, VolumeId) {
        let (state, shard) = (self.shard.state.read(), self.shard.id);
        let volumes = Vec::from_iter(state.metadata.volumes.created_after(after).take(limit));
        let names = volumes.iter().flat_map(|it| {
            let present = (!it.is_deleted()).then(|| (it.name.clone(), it.name_id));
            present.into_iter().chain(it.wanted.clone())
        });
        let next =
            volumes.last().filter(|_| volumes.len() == limit).map_or(VolumeId(0), |it| it.id);
        (names.map(|(name, volume)| Redirect { name, volume, shard }).collect(), next)
    }
}
