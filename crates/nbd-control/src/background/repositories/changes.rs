//! Adds and removes repositories.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nbd_api::ProblemType;
use nbd_api::repository::{AddRepository, Repository};
use nbd_backup::store::{Location, PortableSettings};
use nbd_backup::{Id, Key};
use nbd_model::EventKind;
use nbd_rpc::v1::Event;
use tokio::time::{Instant, sleep, timeout_at};

use super::creation::{Creation, create_if_missing};
use super::questions::{Question, Reply, ask, ask_here, too_slow};
use super::reach::{CHECK_PATIENCE, Reach, other_checkers};
use super::{Access, Entry, Repositories, Secrets, json_bytes, unknown};
use crate::background::tasks::POLL_INTERVAL;
use crate::background::{Background, Context, jobs, restores};
use crate::service::problem::ErrorResponse;
use crate::service::records::check_name;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// The notes of a process have room for a failure of each.
const REPOSITORIES_MAX: usize = 16;

/// The secrets travel in a note. This has room for a chain of three certificates.
const SECRETS_BYTES_MAX: usize = 8 << 10;

/// For the attempts of all control APIs. An HTTP connection may be idle for 30 s.
const TRIAL_TIME: Duration = Duration::from_secs(19);

/// Until this age of a request, its reply waits for each control API to check the new entry. One
/// behind a firewall needs [`CHECK_PATIENCE`].
const REPLY_TIME: Duration = Duration::from_secs(24);

impl Question for Access {
    const TOPIC: &'static str = "repository-trial";
    const ANSWER_TOPIC: &'static str = "repository-tried";
    const PATIENCE: Duration = CHECK_PATIENCE;
    type Answer = Id;

    fn answer(self, api: &Arc<Background>) -> BoxFuture<'_, Reply<Self>> {
        Box::pin(async move {
            let repository = self.open(api).await?;
            let id = repository.id();
            self.try_writing(api, repository).await.map(|()| id)
        })
    }
}

/// Stores a repository, if at least one control API can open it and write to it.
pub(crate) async fn add(
    api: &Context,
    request: AddRepository,
) -> Result<Repository, ErrorResponse> {
    let (name, began) = (request.name.as_str(), Instant::now());
    check_name("/name", name)?;
    let location = parse_location(&request.location)?;
    let known = Entry::named(api, name).ok();
    let secrets = secrets_of(api, &request, known.as_ref())?;
    let access = Access::seal(api, location, &secrets)?;
    let deadline = began + TRIAL_TIME;
    // A known name has backups somewhere, so a missing repository means a wrong location.
    let creation = match request.create && known.is_none() {
        true => create_if_missing(&api.background, &access, secrets).await,
        false => Creation::NotNeeded,
    };
    // Another control API may reach what this one cannot.
    let tried = timeout_at(deadline + POLL_INTERVAL, try_out(&api.background, &access, deadline));
    let tried = tried.await.unwrap_or_else(|_| Err(unusable(&access, &too_slow(TRIAL_TIME))));
    let id = tried.map_err(|error| match &creation {
        Creation::NotNeeded => error,
        Creation::Refused(cause) => unusable(&access, cause),
        // After an invalid request, the caller would delete its new key.
        Creation::Done | Creation::TimedOut => ErrorResponse::conflict(format!(
            "the repository may exist now, but {}",
            error.problem().detail
        )),
    })?;
    let new = Entry { id, revision: rand::random(), access };
    let store = |record: &mut Repositories| {
        match record.by_name.get(name) {
            Some(old) if is_same(api, old, &new) => return Ok(old.clone()),
            Some(_) if !request.replace => {
                return Err(ErrorResponse::conflict(format!(
                    "the repository {name} exists with other settings: --replace changes them"
                )));
            }
            Some(old) if old.id != new.id => require_unused(api, name)
                .map_err(|error| error.after("the location has a repository with another ID"))?,
            None if record.by_name.len() >= REPOSITORIES_MAX => {
                let detail = format!("the cluster has {REPOSITORIES_MAX} repositories: remove one");
                return Err(ErrorResponse::new(ProblemType::LimitReached, detail));
            }
            _ => {}
        }
        record.by_name.insert(name.to_owned(), new.clone());
        Ok(new.clone())
    };
    let entry = api.change_stored(store).await?;
    if entry == new {
        let (kind, verb) = match known {
            Some(_) => (EventKind::RepositoryChanged, "changed"),
            None => (EventKind::RepositoryAdded, "added"),
        };
        let message = format!("{verb} the repository {name} at {}", entry.access.location);
        api.record(Event::of(kind, message));
    }
    while !Reach::of(api, &entry).pending.is_empty() && began.elapsed() < REPLY_TIME {
        sleep(POLL_INTERVAL).await;
    }
    let (reach, mut view) = (Reach::of(api, &entry), entry.view(api, name));
    view.created = creation == Creation::Done;
    for peer in api.peers.names() {
        if reach.pending.contains(&peer) {
            view.warnings.push(format!("{peer} is still trying it: see `nbdctl repo list` later"));
        } else if !reach.reached.contains(&peer) && !reach.failed.contains_key(&peer) {
            view.warnings.push(format!("{peer} cannot use it without a sealing key"));
        }
    }
    Ok(view)
}

/// Forgets a repository and its secrets. Its backups stay.
pub(crate) async fn remove(api: &Scope, name: &str) -> Result<(), ErrorResponse> {
    let remove = |record: &mut Repositories| {
        record.by_name.remove(name).ok_or_else(|| unknown(name))?;
        require_unused(api, name)
    };
    api.change_stored(remove).await?;
    api.record(Event::of(EventKind::RepositoryRemoved, format!("removed the repository {name}")));
    Ok(())
}

fn parse_location(text: &str) -> Result<String, ErrorResponse> {
    let problem = match text.parse::<Location>() {
        _ if text.contains(char::is_control) => "contains an unprintable character".to_owned(),
        Ok(Location::Directory(path)) if path.is_absolute() => {
            return Ok(PathBuf::from_iter(path.components()).display().to_string());
        }
        Ok(Location::Directory(_)) => "must be s3://BUCKET/PREFIX or an absolute path".to_owned(),
        Ok(bucket) => return Ok(bucket.to_string()),
        Err(error) => error.to_string(),
    };
    Err(ErrorResponse::invalid("/location", problem))
}

/// A `known` repository keeps its key, so that new credentials do not need the key file.
fn secrets_of(
    api: &Api,
    request: &AddRepository,
    known: Option<&Entry>,
) -> Result<Secrets, ErrorResponse> {
    let key = match (&request.key, known) {
        (Some(key), _) => Key::parse(key.0.as_bytes())
            .map_err(|error| ErrorResponse::invalid("/key", error.to_string()))?
            .to_file(),
        (None, Some(known)) => known.access.unseal(api)?.key,
        (None, None) => return Err(ErrorResponse::invalid("/key", "a new repository needs it")),
    };
    let variables = request.variables.iter().map(|(name, value)| (name.clone(), value.0.clone()));
    let ca_certificates = request.ca_certificates.clone();
    let settings = PortableSettings { variables: variables.collect(), ca_certificates };
    if json_bytes(&settings) > SECRETS_BYTES_MAX {
        let detail = format!(
            "the variables and CA certificates exceed {SECRETS_BYTES_MAX} bytes: name a file with \
             only the server's CA, or unset AWS_CA_BUNDLE"
        );
        return Err(ErrorResponse::new(ProblemType::Invalid, detail));
    }
    Ok(Secrets { key, settings })
}

/// The ID that this control API finds, or else another one.
async fn try_out(
    api: &Arc<Background>,
    access: &Access,
    deadline: Instant,
) -> Result<Id, ErrorResponse> {
    let cause = match ask_here(api, access.clone()).await {
        Ok(id) => return Ok(id),
        Err(cause) => cause,
    };
    let others = ask(api, other_checkers(api), access.clone(), deadline).await;
    let mut causes = vec![cause.clone()];
    for (peer, reply) in others {
        match reply {
            Ok(id) => return Ok(id),
            Err(same) if same == cause => {}
            Err(other) => causes.push(format!("{peer} reports: {other}")),
        }
    }
    Err(unusable(access, &causes.join("; ")))
}

fn unusable(access: &Access, cause: &str) -> ErrorResponse {
    let detail = format!("no control API can use {}: {cause}", access.location);
    ErrorResponse::new(ProblemType::Invalid, detail)
}

/// Sealing the same secrets twice gives different bytes.
fn is_same(api: &Api, old: &Entry, new: &Entry) -> bool {
    old.id == new.id
        && old.access.location == new.access.location
        && old.access.unseal(api).ok() == new.access.unseal(api).ok()
}

fn require_unused(api: &Api, name: &str) -> Result<(), ErrorResponse> {
    let backups = super::requested::using(api, name);
    let (users, advice) = match (jobs::using(api, name), restores::using(api, name)) {
        (jobs, _) if !jobs.is_empty() => (jobs, "remove each job with `nbdctl job rm`"),
        (_, restores) if !restores.is_empty() => (restores, "wait for each restore, or cancel it"),
        _ if !backups.is_empty() => (backups, "wait for each backup, or cancel it"),
        _ => return Ok(()),
    };
    let users = users.join(", ");
    Err(ErrorResponse::conflict(format!("the repository {name} is in use by {users}: {advice}")))
}
