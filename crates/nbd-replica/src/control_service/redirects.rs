//! Executes calls about redirects and pending clones at the shard's leader.

use nbd_model::command::encode_redirect_step;
use nbd_model::limits::REDIRECTS_MAX;
use nbd_model::{Outcome, Redirect, RedirectStep, Rejection, VolumeInfo, shard_of};
use nbd_rpc::redirect::{NAMES_MAX, step_of};
use nbd_rpc::v1;
use tonic::Status;

use super::check;
use super::leader::{ControlLeader, encode_error, refused, unexpected, unknown_volume};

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
            names.iter().map(|name| reader.name_holder(name).into()).collect()
        });
        Ok(v1::LookUpNamesReply { holders: holders.await? })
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
            let (other, count) = (redirect.volume.creator(), self.shard.hosting.shard_count);
            if other.0 >= count.get() {
                let text =
                    format!("volume is in shard {other}, but the cluster has {count} shards");
                return Err(Status::invalid_argument(text));
            }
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

    /// Checks the name of a pending clone. No other shard could confirm a name of this shard.
    pub(super) fn check_foreign_name(&self, name: &str) -> Result<(), Status> {
        if shard_of(name.as_bytes(), self.shard.hosting.shard_count) != self.shard.group.shard() {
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
        let freed = || Status::unavailable("the name has become free just now: ask again");
        self.redirected(name).unwrap_or_else(freed)
    }

    /// Tells the caller to which clone the name leads, if it has a redirect.
    pub(super) fn redirected(&self, name: &str) -> Option<Status> {
        let id = self.reader().redirect(name)?.volume;
        let text = format!("the name belongs to a clone in shard {}", id.creator());
        Some(refused(v1::Conflict::Redirected, Some(&VolumeInfo::new(id, name, 0, "")), 0, &text))
    }
}
