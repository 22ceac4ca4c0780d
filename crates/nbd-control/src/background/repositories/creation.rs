//! Creates a repository that is missing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nbd_backup::store::{Location, Store, is_unused};
use nbd_backup::{Error, Key, Repository};
use nbd_service::workers::run_blocking;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::questions::{Question, Reply, ask};
use super::reach::{CHECK_PATIENCE, other_checkers};
use super::{Access, Secrets};
use crate::background::Background;

/// Asks whether a directory of another machine has a repository.
#[derive(Serialize, Deserialize)]
pub(super) struct HasRepository(PathBuf);

impl Question for HasRepository {
    const TOPIC: &'static str = "repository-sought";
    const ANSWER_TOPIC: &'static str = "repository-seen";
    const PATIENCE: Duration = Duration::from_secs(6);
    type Answer = bool;

    fn answer(self, api: &Arc<Background>) -> BoxFuture<'_, Reply<Self>> {
        let exists = async move {
            let store = run_blocking(move || Location::Directory(self.0).open(None)).await;
            let Ok(store) = store else { return Ok(false) };
            Repository::exists(&*store).await.map_err(|error| error.to_string())
        };
        Box::pin(api.copies.threads.run(exists))
    }
}

/// What has become of a request to create a repository.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Creation {
    NotNeeded,
    Done,
    Refused(String),
    /// The repository may exist now.
    TimedOut,
}

pub(super) async fn create_if_missing(
    api: &Arc<Background>,
    access: &Access,
    secrets: Secrets,
) -> Creation {
    // This machine may only lack the mount of a share that others have.
    if access.is_directory() {
        let question = HasRepository(access.location.clone().into());
        let deadline = Instant::now() + HasRepository::PATIENCE;
        let replies = ask(api, other_checkers(api), question, deadline).await;
        if replies.values().any(|reply| *reply != Ok(false)) {
            return Creation::NotNeeded;
        }
    }
    let creation = api.copies.threads.run(create(access.location.clone(), secrets));
    match timeout(CHECK_PATIENCE, creation).await {
        Ok(Ok(false)) => Creation::NotNeeded,
        Ok(Ok(true)) => Creation::Done,
        Ok(Err(error)) => Creation::Refused(access.explain(&error)),
        Err(_) => Creation::TimedOut,
    }
}

async fn create(location: String, Secrets { key, settings }: Secrets) -> Result<bool, Error> {
    let (key, location) = (Key::parse(key.as_bytes())?, location.parse::<Location>()?);
    let open = move || -> Result<(Arc<dyn Store>, bool), Error> {
        Ok(match &location {
            // A missing parent can be a disk that is not mounted.
            Location::Directory(path) if path.parent().is_some_and(Path::is_dir) => {
                (location.create(None)?, is_unused(path).unwrap_or(false))
            }
            _ => (location.open_with(&settings)?, true),
        })
    };
    let (store, is_free) = run_blocking(open).await?;
    if Repository::exists(&*store).await? {
        return Ok(false);
    }
    if Repository::has_volumes(&*store).await? {
        let advice = "it has lost its repository.json; run `nbdctl repo init` with its key";
        return Err(Error::Invalid(advice.to_owned()));
    }
    if !is_free {
        let advice = "the directory has other files, and no repository; name a new directory";
        return Err(Error::Invalid(advice.to_owned()));
    }
    Repository::init(store, &key).await.map(|_| true)
}
