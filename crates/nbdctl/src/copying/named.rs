//! Opens a repository by its name in the cluster, with the key and credentials of the cluster.

use std::path::Path;

use anyhow::Context as _;
use nbd_api::repository::RepositoryAccess;
use nbd_api_client::ListScope;
use nbd_backup::store::{Location, PortableSettings, StoreErrorKind};
use nbd_backup::{Error, Key, Repository};

use crate::api::{ApiFlags, Client, Settings, requests};
use crate::failure::{Failure, NOT_FOUND};

/// The name that `path` may be. Each name is a valid path too.
pub(crate) fn as_name(path: &Path) -> Option<&str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let name = path.to_str()?;
    (name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_plain))
        .then_some(name)
}

/// The name in the cluster that `path` may be. A repository in that directory comes first.
pub(crate) fn possible_name(path: &Path) -> Option<&str> {
    as_name(path).filter(|_| !path.join("repository.json").exists())
}

/// What the cluster says about a name.
pub(crate) enum Answer {
    Known(RepositoryAccess),
    Unknown,
    /// The user may have meant a path, and have no cluster at all.
    Missing(Failure),
}

/// Fails if the cluster has the repository, but does not hand out its key.
pub(crate) async fn ask(name: &str, api_flags: &ApiFlags) -> Result<Answer, Failure> {
    let (name, api_flags) = (name.to_owned(), api_flags.clone());
    let ask = move || {
        let client = Client::new(Settings::load(&api_flags)?);
        match client.collect(&requests::repositories(), ListScope::Unpaged) {
            Ok(page) if page.items.iter().any(|it| it.name == name) => {
                client.ask(&requests::repository_access(&name)).map(Answer::Known)
            }
            Ok(_) => Ok(Answer::Unknown),
            Err(failure) => Ok(Answer::Missing(failure)),
        }
    };
    tokio::task::spawn_blocking(ask).await.context("ask the cluster")?
}

pub(crate) async fn open(access: &RepositoryAccess) -> Result<Repository, Failure> {
    let RepositoryAccess { location, id, key, variables, ca_certificates } = access.clone();
    let variables = variables.into_iter().map(|(name, value)| (name, value.0)).collect();
    let elsewhere = || {
        Failure::new(NOT_FOUND, format!("this machine does not find the repository at {location}"))
            .hint("mount it, or use a machine that `nbdctl repo list` shows as REACHED-BY")
    };
    let settings = PortableSettings { variables, ca_certificates };
    let store = match location.parse::<Location>()?.open_for_user(&settings) {
        Err(error) if error.kind() == StoreErrorKind::NoStore => return Err(elsewhere()),
        opened => opened?,
    };
    match Repository::open(store, &Key::parse(key.0.as_bytes())?).await {
        Ok(repository) if repository.id().to_string() == id => Ok(repository),
        Ok(_) | Err(Error::NoRepository | Error::WrongKey) => Err(elsewhere()),
        Err(error) => Err(error.into()),
    }
}
