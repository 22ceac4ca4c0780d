//! The backup repositories that the cluster knows.
//!
//! - `changes`: adds and removes them.
//! - `creation`: creates a missing one.
//! - `reach`: which control APIs can use each of them, and the warnings about that.
//! - `requested`: the backups that an admin asks for.
//! - `search`: lists and finds backups.
//! - `scans`: shares the slow part of a search among requests.
//! - `questions`: lets other control APIs do what needs their machine.

mod changes;
mod creation;
mod questions;
mod reach;
pub(crate) mod requested;
mod scans;
pub(crate) mod search;

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_api::enrolment::Secret;
use nbd_api::repository::RepositoryAccess;
use nbd_api::saved_settings::SavedRepository;
use nbd_backup::store::{Location, PortableSettings, StoreErrorKind};
use nbd_backup::{Catalog, Error, Id, Key, Repository};
use nbd_model::cluster_map::RecordKind;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

pub(crate) use self::changes::{add, remove};
use self::reach::Reach;
pub(crate) use self::reach::{is_suited, warnings};
use crate::background::Background;
use crate::service::problem::{ErrorResponse, shortened};
use crate::service::records::Record;
use crate::service::scope::Scope;
use crate::service::sealing::Sealed;
use crate::service::state::Api;

/// The most characters of a failure in a note or a record.
pub(crate) const CAUSE_CHARS_MAX: usize = 500;

/// All that a project learns of a repository's failure, whose text names paths and servers.
pub(crate) const HIDDEN_CAUSE: &str = "the repository cannot be read: ask an admin of the cluster";

/// What the requests of one process share.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// By the revision of their entry, so that a repository that hangs delays no other.
    scans: Mutex<BTreeMap<u64, scans::Slot<(Repository, Catalog)>>>,
    /// The notes of a process have room for one question.
    asking: Mutex<()>,
    /// The results of this process's  checks.
    checked: parking_lot::Mutex<reach::Note>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Repositories {
    by_name: BTreeMap<String, Entry>,
    /// The oldest is first. An earlier release drops them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    requested: Vec<requested::Requested>,
}

impl Record for Repositories {
    const KIND: RecordKind = RecordKind::Repositories;
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    id: Id,
    /// Random, and new after each change. Checks of earlier credentials thus do not count.
    revision: u64,
    access: Access,
}

/// All that opens a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Access {
    location: String,
    secrets: Sealed,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Secrets {
    key: String,
    settings: PortableSettings,
}

impl Access {
    fn seal(api: &Api, location: String, secrets: &Secrets) -> Result<Self, ErrorResponse> {
        Ok(Self { secrets: api.seal(&Self::purpose(&location), secrets)?, location })
    }

    fn unseal(&self, api: &Api) -> Result<Secrets, ErrorResponse> {
        api.unseal(&Self::purpose(&self.location), &self.secrets)
    }

    /// Binds the secrets to their location, which is not sealed.
    fn purpose(location: &str) -> String {
        format!("repository {location}")
    }

    fn is_directory(&self) -> bool {
        self.location.starts_with('/')
    }

    async fn open(&self, api: &Background) -> Result<Repository, String> {
        let secrets = self.unseal(api).map_err(|error| error.problem().detail.clone())?;
        let opened = api.copies.threads.run(secrets.open(self.location.clone())).await;
        opened.map_err(|error| self.explain(&error))
    }

    async fn try_writing(&self, api: &Background, repository: Repository) -> Result<(), String> {
        let written = api.copies.threads.run(async move { repository.try_writing().await }).await;
        written.map_err(|error| self.explain(&error))
    }

    /// A directory that works in the admin's shell can be closed or invisible to a service.
    fn explain(&self, error: &Error) -> String {
        use StoreErrorKind::{Denied, NoStore};

        let is_closed = matches!(error, Error::Store(it) if matches!(it.kind(), Denied | NoStore));
        let advice = if is_closed && self.is_directory() {
            ". The control API's user must own the directory: `chown -R cinderblock: DIR`. Under \
             systemd, it must be in /mnt, /media, /srv or /var/backups, or in ReadWritePaths= of \
             nbd-control.service"
        } else {
            ""
        };
        shortened(&error.to_string(), CAUSE_CHARS_MAX - advice.len()) + advice
    }
}

impl Secrets {
    async fn open(self, location: String) -> Result<Repository, Error> {
        let (key, location) = (Key::parse(self.key.as_bytes())?, location.parse::<Location>()?);
        // A file server that hangs blocks this call.
        let store =
            nbd_service::workers::spawn_blocking(move || location.open_with(&self.settings)).await;
        let store = store.map_err(|_| Error::Stopped)??;
        Repository::open(store, &key).await
    }
}

impl Entry {
    fn named(api: &Api, name: &str) -> Result<Self, ErrorResponse> {
        api.stored::<Repositories>().by_name.get(name).cloned().ok_or_else(|| unknown(name))
    }

    async fn open(&self, api: &Background) -> Result<Repository, String> {
        let repository = self.access.open(api).await?;
        let (found, id) = (repository.id(), self.id);
        if found != id {
            return Err(format!(
                "another repository is there, with the ID {found} instead of {id}; check what is \
                 mounted, or add the repository again"
            ));
        }
        Ok(repository)
    }

    /// A project sees only the name and the ID.
    fn view(&self, api: &Scope, name: &str) -> nbd_api::repository::Repository {
        let (location, warnings, reached_by) = if api.caller.project.is_some() {
            Default::default()
        } else {
            let reach = Reach::of(api, self);
            (self.access.location.clone(), reach.remarks(name, self), reach.reached)
        };
        let (name, id) = (name.to_owned(), self.id.to_string());
        nbd_api::repository::Repository { name, location, id, reached_by, warnings, created: false }
    }
}

pub(crate) fn exists(api: &Api, name: &str) -> bool {
    api.stored::<Repositories>().by_name.contains_key(name)
}

/// Opens a repository, and checks its ID. The error is not for projects.
pub(crate) async fn open(api: &Background, name: &str) -> Result<Repository, ErrorResponse> {
    let entry = Entry::named(api, name)?;
    entry.open(api).await.map_err(|cause| {
        ErrorResponse::unavailable(format!("cannot open the repository {name}: {cause}"))
    })
}

/// The secrets with which an admin opens a repository.
pub(crate) fn access(api: &Api, name: &str) -> Result<RepositoryAccess, ErrorResponse> {
    let Entry { id, access, .. } = Entry::named(api, name)?;
    let Secrets { key, settings } = access.unseal(api)?;
    Ok(RepositoryAccess {
        location: access.location,
        id: id.to_string(),
        key: Secret(key),
        variables: settings.variables.into_iter().map(|(name, it)| (name, Secret(it))).collect(),
        ca_certificates: settings.ca_certificates,
    })
}

/// Without secrets, because the key of one repository must open no other.
pub(super) fn saved(api: &Api) -> Vec<SavedRepository> {
    let saved = |(name, entry): (&String, &Entry)| SavedRepository {
        name: name.clone(),
        location: entry.access.location.clone(),
        id: entry.id.to_string(),
    };
    api.stored::<Repositories>().by_name.iter().map(saved).collect()
}

pub(crate) fn list(api: &Scope) -> Vec<nbd_api::repository::Repository> {
    let record = api.stored::<Repositories>();
    record.by_name.iter().map(|(name, entry)| entry.view(api, name)).collect()
}

/// Checks the repositories and answers other control APIs, until the shutdown.
pub(crate) async fn run(api: &Arc<Background>) {
    tokio::select! {
        () = reach::run_checks(api) => {}
        () = questions::keep_answering::<Access>(api) => {}
        () = questions::keep_answering::<creation::HasRepository>(api) => {}
        () = questions::keep_answering::<search::Search>(api) => {}
    }
}

/// The room that `value` takes in a note or a record.
pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

fn unknown(name: &str) -> ErrorResponse {
    let detail = format!("the cluster has no repository {name:?}: `nbdctl repo add` adds one");
    ErrorResponse::not_found(detail)
}
