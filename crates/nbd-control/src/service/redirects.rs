//! Finds, creates and deletes volumes by name, also if the name leads to another shard.
//!
//! A clone lives in the shard of its source. [`protocol`] gives it a name that hashes to another
//! shard, the name's home shard. A volume in its home shard needs no additional call.

use std::time::Duration;

use nbd_health::cluster::{CallError, Cluster, Conflict, Route};
use nbd_model::redirect::protocol::{self, Publication, Shards};
use nbd_model::redirect::{Answer, Side};
use nbd_model::{NameHolder, Redirect, RedirectStep, ShardId, VolumeId};
use nbd_rpc::redirect::{answer_of, answers_of, look_up_request, step_request};
use nbd_rpc::v1;
use nbd_service::tasks::TaskSet;

use super::state::{Api, Deadline, now_ms};
use crate::limits::SHARDS_AT_ONCE;

/// A home shard that only elects a leader answers sooner.
const SEARCH_AFTER: Duration = Duration::from_secs(1);

/// The leaders of all shards, for the duration of one request.
struct Leaders<'a> {
    cluster: &'a Cluster,
    deadline: Deadline,
}

impl Shards for Leaders<'_> {
    type Error = CallError;

    fn home_of(&self, name: &str) -> ShardId {
        self.cluster.shard_of(name)
    }

    async fn look_up(
        &self,
        shard: ShardId,
        side: Side,
        redirects: &[Redirect],
    ) -> Result<Vec<Answer>, CallError> {
        self.cluster.discover(shard, self.deadline.left()).await?;
        let request = look_up_request(side, redirects);
        let (_, reply) = self.cluster.look_up_names(shard, self.deadline.left(), request).await?;
        let answers = answers_of(reply, redirects.len()).ok_or_else(|| incomplete(shard))?;
        for answer in &answers {
            if let Answer::Moved(origin) = answer {
                self.cluster.learn_split(*origin);
            }
        }
        Ok(answers)
    }

    async fn commit(
        &self,
        shard: ShardId,
        step: RedirectStep,
        redirect: &Redirect,
    ) -> Result<Answer, CallError> {
        let request = step_request(step, redirect);
        let reply = self.cluster.step_redirect(shard, self.deadline.left(), request).await?;
        reply.holder.and_then(answer_of).ok_or_else(|| incomplete(shard))
    }
}

fn incomplete(shard: ShardId) -> CallError {
    CallError::Unavailable { shard, reason: "the reply is incomplete".to_owned() }
}

fn name_taken(name: &str) -> CallError {
    let message = format!("volume {name:?} exists already: choose another name");
    CallError::Conflict { message, conflict: Conflict::VolumeExists }
}

/// The clone to which the home shard has referred a call.
fn referral<T>(answer: &Result<T, CallError>) -> Option<Redirect> {
    match answer {
        Err(CallError::Conflict { conflict: Conflict::Redirected(to), .. }) => Some(to.clone()),
        _ => None,
    }
}

/// Sends `call` to the home shard of `name`, and follows a redirect.
pub(crate) async fn by_name<T, F: Future<Output = Result<T, CallError>>>(
    api: &Api,
    name: &str,
    call: impl Fn(Route) -> F,
) -> Result<T, CallError> {
    let answer = call(api.cluster.shard_of(name).into()).await;
    let Some(redirect) = referral(&answer) else { return answer };
    api.cluster.discover(redirect.shard, api.list_deadline()).await?;
    call(Route::from(&redirect)).await
}

/// Like [`by_name`], also while a shard on the way is down. After a recovery, the search can find a
/// clone that has lost the name. So no change of the volume may rest on it.
pub(crate) async fn by_name_or_search<T, F: Future<Output = Result<T, CallError>>>(
    api: &Api,
    name: &str,
    call: impl Fn(Route) -> F,
) -> Result<T, CallError> {
    let direct = async {
        tokio::time::sleep(SEARCH_AFTER).await;
        call(search(api, name).await?).await.ok()
    };
    tokio::select! {
        biased;
        answer = by_name(api, name, &call) => answer,
        Some(answer) = direct => Ok(answer),
    }
}

/// Looks for a volume outside its home shard.
async fn search(api: &Api, name: &str) -> Option<Route> {
    let (all, home) = (api.cluster.shards(), api.cluster.shard_of(name));
    let mut others = all.ids().into_iter().filter(|shard| *shard != home);
    // The list is sorted by name, so the exact name comes first.
    let request =
        v1::ListVolumesRequest { prefix: name.to_owned(), limit: 1, ..Default::default() };
    let (mut calls, time) = (TaskSet::new(), api.list_deadline());
    loop {
        for shard in others.by_ref().take(SHARDS_AT_ONCE - calls.len()) {
            let (cluster, route, request) =
                (api.cluster.clone(), all.route(shard), request.clone());
            calls.spawn(async move { (shard, cluster.list_volumes(route, time, request).await) });
        }
        if let Ok((shard, Ok(page))) = calls.join_next().await?
            && let Some(volume) = page.volumes.iter().find(|volume| volume.name == name)
        {
            return Some(Route::from(shard).following(VolumeId(volume.id)));
        }
    }
}

/// Runs `create`, which creates the volume `name` in its home shard. The redirect of a deleted
/// clone is no obstacle.
pub(crate) async fn create_at_home<T, F: Future<Output = Result<T, CallError>>>(
    api: &Api,
    name: &str,
    deadline: Deadline,
    create: impl Fn() -> F,
) -> Result<T, CallError> {
    let answer = create().await;
    let Some(redirect) = referral(&answer) else { return answer };
    let leaders = Leaders { cluster: &api.cluster, deadline };
    if protocol::release(&leaders, &redirect).await? {
        create().await
    } else {
        Err(name_taken(name))
    }
}

/// The volume that has `name`, or the clone for which the name is reserved, with its shard.
pub(crate) async fn holder(
    api: &Api,
    name: &str,
    deadline: Deadline,
) -> Result<Option<(ShardId, u64)>, CallError> {
    let request = v1::GetVolumeRequest { name: name.to_owned(), ..Default::default() };
    match api.cluster.get_volume(api.cluster.shard_of(name), deadline.left(), request).await {
        Ok((shard, reply)) => Ok(reply.volume.map(|volume| (shard, volume.id))),
        Err(CallError::NotFound { .. }) => Ok(None),
        Err(CallError::Conflict { conflict: Conflict::Redirected(clone), .. }) => {
            // The redirect may name an earlier shard. An empty look-up finds the present one.
            api.cluster.discover(clone.shard, deadline.left()).await?;
            let request = v1::LookUpNamesRequest::default();
            let (shard, _) = api.cluster.look_up_names(&clone, deadline.left(), request).await?;
            Ok(Some((shard, clone.volume.0)))
        }
        Err(error) => Err(error),
    }
}

/// Creates a clone at the end of `route`, whichever shard its name belongs to.
pub(crate) async fn create_clone(
    api: &Api,
    route: Route,
    request: &v1::CloneVolumeRequest,
    deadline: Deadline,
) -> Result<v1::CreateVolumeReply, CallError> {
    let (name, shard) = (request.name.as_str(), route.shard);
    let create = || api.cluster.clone_volume(route.clone(), deadline.left(), request.clone());
    if !request.needs_redirect {
        return create_at_home(api, name, deadline, create).await;
    }
    let leaders = Leaders { cluster: &api.cluster, deadline };
    check_home_shard(&leaders, name).await?;
    let reply = create().await?;
    let volume = VolumeId(reply.volume.as_ref().ok_or_else(|| incomplete(shard))?.id);
    match protocol::publish(&leaders, &Redirect { name: name.into(), volume, shard }).await? {
        Publication::Done => Ok(reply),
        Publication::NameTaken => Err(name_taken(name)),
        Publication::CloneGone => {
            let reason = "it has removed the unfinished clone: try again".to_owned();
            Err(CallError::Unavailable { shard, reason })
        }
    }
}

/// The name of `volume`, as redirects know it.
pub(crate) fn name_of(shard: ShardId, volume: &v1::Volume) -> Redirect {
    let id = if volume.name_id == 0 { volume.id } else { volume.name_id };
    Redirect { name: volume.name.as_str().into(), volume: VolumeId(id), shard }
}

/// Renames or undeletes `volume`, whichever shard `name` belongs to. Frees its old name.
pub(crate) async fn give_name(
    api: &Api,
    mut shard: ShardId,
    volume: &v1::Volume,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, v1::Volume), CallError> {
    loop {
        let old = name_of(shard, volume);
        let request = v1::NameVolumeRequest {
            target: None,
            volume: volume.id,
            name_id: old.volume.0,
            is_deleted: volume.kept_until_ms != 0,
            name: name.to_owned(),
            needs_redirect: api.cluster.shard_of(name) != shard,
            now_ms: now_ms(),
        };
        let mut named = v1::Volume::default();
        let naming = async { take_name(api, shard, &request, deadline).await.map(|it| named = it) };
        match delete(api, &old, deadline, naming).await {
            // The volume or the name has moved, so the need for a redirect may have changed.
            Err(CallError::Split { .. }) if !deadline.left().is_zero() => {
                let by_id = Redirect { volume: VolumeId(volume.id), ..old };
                let request = v1::LookUpNamesRequest::default();
                (shard, _) = api.cluster.look_up_names(&by_id, deadline.left(), request).await?;
            }
            result => return result.map(|()| (shard, named)),
        }
    }
}

async fn take_name(
    api: &Api,
    shard: ShardId,
    request: &v1::NameVolumeRequest,
    deadline: Deadline,
) -> Result<v1::Volume, CallError> {
    let (name, route) = (request.name.as_str(), api.cluster.shards().route(shard));
    let ask = || api.cluster.name_volume(route.clone(), deadline.left(), request.clone());
    let leaders = Leaders { cluster: &api.cluster, deadline };
    let reply = match request.needs_redirect {
        true => ask().await?,
        false => create_at_home(api, name, deadline, ask).await?,
    };
    let volume = reply.volume.ok_or_else(|| incomplete(shard))?;
    if reply.wanted_id == 0 {
        return Ok(volume);
    }
    let wanted = Redirect { name: name.into(), volume: VolumeId(reply.wanted_id), shard };
    match protocol::publish(&leaders, &wanted).await? {
        Publication::Done => Ok(v1::Volume { name: name.to_owned(), ..volume }),
        Publication::NameTaken => Err(name_taken(name)),
        Publication::CloneGone => {
            let reason = "a client or another request has used the volume meanwhile".to_owned();
            Err(CallError::Unavailable { shard, reason })
        }
    }
}

/// Fails if the home shard is down or has a volume of this name. This only avoids a clone that
/// would be discarded; the log decides about the name later.
async fn check_home_shard(leaders: &Leaders<'_>, name: &str) -> Result<(), CallError> {
    let wanted = [Redirect::new(name, VolumeId(0))];
    match protocol::holders(leaders, leaders.home_of(name), Side::Home, &wanted).await?[..] {
        [NameHolder::Volume(_)] => Err(name_taken(name)),
        _ => Ok(()),
    }
}

/// Runs `deletion`, which deletes `volume`, and frees the volume's name.
pub(crate) async fn delete(
    api: &Api,
    volume: &Redirect,
    deadline: Deadline,
    deletion: impl Future<Output = Result<(), CallError>>,
) -> Result<(), CallError> {
    let leaders = Leaders { cluster: &api.cluster, deadline };
    protocol::delete(&leaders, volume, deletion).await
}
