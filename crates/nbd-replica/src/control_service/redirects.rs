//! Executes calls about redirects and pending clones at the shard's leader.

use nbd_model::command::encode_redirect_step;
use nbd_model::limits::REDIRECTS_MAX;
use nbd_model::redirect::{Answer, Side};
use nbd_model::{NameHolder, Outcome, Redirect, RedirectStep, Rejection, ShardId};
use nbd_rpc::redirect::{NAMES_MAX, questions_of, step_of};
use nbd_rpc::{conflict, v1};
use tonic::Status;

use super::check;
use super::leader::{ControlLeader, encode_error, refused, unexpected, unknown_volume};
use super::moved::{Subject, not_mine};

/// A step goes to the owner of the name, or to that of the id.
pub(super) fn subject(request: &v1::StepRedirectRequest) -> Subject {
    match step_of(request).is_some_and(RedirectStep::is_for_home_shard) {
        true => Subject::change().name(&request.name),
        false => Subject::change().id(request.volume),
    }
}

impl ControlLeader<'_> {
    pub(super) async fn look_up_names(
        &self,
        request: &v1::LookUpNamesRequest,
    ) -> Result<v1::LookUpNamesReply, Status> {
        let names = &request.names;
        if names.len() > NAMES_MAX {
            let text = format!("names has {} entries: must have at most {NAMES_MAX}", names.len());
            return Err(Status::invalid_argument(text));
        }
        let holders = self.read_as_leader(|reader| {
            names.iter().map(|name| reader.name_holder(name)).collect::<Vec<_>>()
        });
        let (holders, lineage) = (holders.await?, self.reader().lineage());
        let shard = self.shard.group.shard();
        if request.volumes.len() != names.len() && !lineage.is_empty() {
            let text = format!("shard {shard} took part in a split: upgrade the control API");
            return Err(refused(v1::Conflict::UpgradeRequired, None, 0, &text));
        }
        // A shard that was given up with its parent does not know the ids that it had received.
        let may_forget = self.shard.group.status().term.recovery() > 0;
        let answers = questions_of(request).zip(holders).map(|((side, redirect), holder)| {
            let gone =
                (may_forget && side == Side::Volume).then_some(Answer::Holder(NameHolder::Nobody));
            let answer = side.answer(shard, &lineage, &redirect, holder).or(gone);
            answer.map(Into::into).ok_or_else(not_mine)
        });
        Ok(v1::LookUpNamesReply { holders: answers.collect::<Result<_, _>>()? })
    }

    pub(super) async fn step_redirect(
        &self,
        request: &v1::StepRedirectRequest,
    ) -> Result<v1::StepRedirectReply, Status> {
        let unknown =
            || Status::invalid_argument(format!("step is {}: must be 1 to 4", request.step));
        let step = step_of(request).ok_or_else(unknown)?;
        check::name(&request.name)?;
        let redirect = Redirect::new(request.name.as_str(), check::volume(request.volume)?);
        self.require_snapshots().await?;
        let shard = self.shard.group.shard();
        if step == RedirectStep::Set {
            self.check_shard_exists(redirect.volume.creator())?;
            let admitted = self.shard.admit_volume(&redirect.name);
            admitted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        match self.run(encode_redirect_step(step, &redirect).map_err(encode_error)?).await? {
            Outcome::NameHolder(holder) => {
                Ok(v1::StepRedirectReply { holder: Some(holder.into()) })
            }
            Outcome::Rejected(Rejection::LimitReached) => {
                let text = format!(
                    "shard {shard} holds the names of {REDIRECTS_MAX} clones in other shards: \
                     choose another name, or delete some clones"
                );
                Err(refused(v1::Conflict::LimitReached, None, 0, &text))
            }
            Outcome::Rejected(Rejection::BadCommand) => Err(Status::invalid_argument(format!(
                "shard {shard} cannot take this step for a clone in shard {}",
                redirect.volume.creator()
            ))),
            other => Err(unexpected(&other)),
        }
    }

    /// Refuses a redirect that no shard could ever release.
    fn check_shard_exists(&self, shard: ShardId) -> Result<(), Status> {
        let config = self.cluster.current();
        if config.shard_map().nodes_of(shard).is_some() {
            return Ok(());
        }
        let count = config.shard_map().shards().count();
        let text = format!("volume is in shard {shard}, but the cluster has {count} shards");
        // The map of this node may lack a split for a moment.
        let may_be_new = self.cluster.map().is_some_and(|map| map.placement.follows_map());
        Err(if may_be_new { Status::unavailable(text) } else { Status::invalid_argument(text) })
    }

    /// Checks a pending name. No other shard could confirm a name of this shard.
    pub(super) fn check_foreign_name(&self, name: &str) -> Result<(), Status> {
        let hashes = self.reader().lineage().hashes(self.shard.group.shard());
        if !hashes.contains(name, self.shard.hosting.settings.shard_count) {
            return Ok(());
        }
        Err(Status::invalid_argument("needs_redirect is set, but the name belongs to this shard"))
    }

    /// The error of a look-up that has found no volume with this name.
    pub(super) fn not_here(&self, name: &str) -> Status {
        self.redirected(name).unwrap_or_else(unknown_volume)
    }

    /// The error of a creation that the log has rejected with [`Rejection::Redirected`].
    pub(super) fn name_is_redirected(&self, name: &str) -> Status {
        let freed = || Status::unavailable("the name is changing hands just now: ask again");
        self.redirected(name).unwrap_or_else(freed)
    }

    /// Tells the caller to which clone the name leads, if it has a redirect.
    pub(super) fn redirected(&self, name: &str) -> Option<Status> {
        let Redirect { volume, shard, .. } = self.reader().redirect(name)?;
        let detail = v1::ConflictDetail {
            conflict: v1::Conflict::Redirected.into(),
            volume: Some(v1::Volume { id: volume.0, name: name.to_owned(), ..Default::default() }),
            redirect_shard: (shard != volume.creator()).then_some(shard.0),
            sessions: 0,
        };
        Some(conflict(&detail, format!("the name belongs to a clone in shard {shard}")))
    }
}
