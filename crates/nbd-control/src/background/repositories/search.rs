//! Lists and finds the backups that a caller may see.
//!
//! A backup belongs to the project whose name its volume had at that time. A rename thus gives the
//! new project no earlier content, and the old project no later content.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nbd_access::Principal;
use nbd_api::{Labels, Timestamp};
use nbd_backup::{Backup, Catalog, Error, Id, Repository, VolumeId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::questions::{Question, Reply, ask, ask_here};
use super::reach::Reach;
use super::scans::{self, Purpose};
use super::{Entry, HIDDEN_CAUSE, json_bytes};
use crate::background::{Background, Context};
use crate::service::problem::ErrorResponse;

/// The room in a note for a search, and for its result.
const NOTE_BYTES_MAX: usize = 10 << 10;

/// A question and its answer each need up to two seconds.
const TRAVEL_TIME: Duration = Duration::from_secs(5);

/// Leaves a part of a search's time for the backups of its volume.
const SCAN_PATIENCE: Duration = Duration::from_secs(16);

/// The check of a group only leads to a warning, so it must not make a search fail.
const GROUP_PATIENCE: Duration = Duration::from_secs(3);

const STILL_SCANNING: &str = "the control API is still reading it; try again in a minute";

/// Which backups to find.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Wanted {
    /// The newest one under each name, in the order of the names.
    Volumes {
        after: Option<String>,
        /// A name is left out unless that backup has all these labels.
        #[serde(default)]
        labels: Labels,
    },
    /// Those of one volume, newest first.
    Backups {
        volume: String,
        before: Option<(Timestamp, Id)>,
    },
    /// The one that the name means at a time, or now.
    Newest {
        volume: String,
        at: Option<Timestamp>,
    },
    WithId {
        volume: String,
        id: Id,
    },
}

/// What callers need of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) id: Id,
    pub(crate) directory: VolumeId,
    pub(crate) volume: String,
    pub(crate) taken: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
    /// Only the search for a single backup finds this out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_group_incomplete: bool,
    /// Whether a job has selected the volume for the group by labels.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_group_labels: bool,
    pub(crate) size: u64,
    /// Only the search itself needs them, and they might not fit into a note.
    #[serde(skip)]
    labels: Labels,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Found {
    pub(crate) backups: Vec<Summary>,
    pub(crate) has_more: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Search {
    repository: String,
    /// An encoded [`Principal`].
    caller: String,
    wanted: Wanted,
    limit: usize,
    bytes_max: Option<usize>,
}

/// Finds up to `limit` backups. Asks another control API if only that can use the repository.
pub(crate) async fn find(
    api: &Context,
    repository: &str,
    wanted: Wanted,
    limit: usize,
) -> Result<Found, ErrorResponse> {
    let reach = Reach::of(api, &Entry::named(api, repository)?);
    if wanted.volume().is_some_and(|volume| !api.caller.manages(volume)) {
        return Ok(Found::default());
    }
    let caller = api.caller.encode();
    let search = Search { repository: repository.into(), caller, wanted, limit, bytes_max: None };
    let is_here = reach.reached.iter().any(|peer| peer == api.peers.name());
    let reply = match reach.reached.first() {
        Some(peer) if !is_here => forward(&api.background, peer, search).await,
        _ => ask_here(&api.background, search).await,
    };
    reply.map_err(|cause| {
        let known = reach.failed.get(api.peers.name());
        let known = known.filter(|_| cause == STILL_SCANNING && reach.reached.is_empty());
        let cause = known.unwrap_or(&cause);
        ErrorResponse::unavailable(match api.caller.project {
            Some(_) if cause != STILL_SCANNING => HIDDEN_CAUSE.to_owned(),
            _ => format!("cannot search the repository {repository}: {cause}"),
        })
    })
}

async fn forward(api: &Background, peer: &str, search: Search) -> Reply<Search> {
    let search = Search { bytes_max: Some(NOTE_BYTES_MAX), ..search };
    if json_bytes(&search) <= NOTE_BYTES_MAX {
        let deadline = Instant::now() + Search::PATIENCE + TRAVEL_TIME;
        match ask(api, vec![peer.to_owned()], search, deadline).await.remove(peer) {
            // The next name alone is too long for a note.
            Some(Ok(found)) if found.has_more && found.backups.is_empty() => {}
            Some(reply) => return reply,
            None => {}
        }
    }
    Err(format!("this control API cannot use it; send the request to {peer}"))
}

impl Question for Search {
    const TOPIC: &'static str = "repository-search";
    const ANSWER_TOPIC: &'static str = "repository-found";
    const PATIENCE: Duration = Duration::from_secs(20);
    type Answer = Found;

    fn answer(self, api: &Arc<Background>) -> BoxFuture<'_, Reply<Self>> {
        Box::pin(async move {
            let entry = Entry::named(api, &self.repository);
            let entry = entry.map_err(|error| error.problem().detail.clone())?;
            let slot = {
                let mut slots = api.repositories.scans.lock().await;
                slots.retain(|_, slot| Arc::strong_count(slot) > 1);
                Arc::clone(slots.entry(entry.revision).or_default())
            };
            let jobs = crate::background::jobs::results_digest(api, &self.repository);
            let is_newest = matches!(self.wanted, Wanted::Newest { .. });
            let purpose = if is_newest { Purpose::Restore } else { Purpose::List };
            let shared = scans::share(slot, jobs, purpose, scan(Arc::clone(api), entry.clone()));
            let shared = timeout(SCAN_PATIENCE, shared).await;
            let (scanned, turn) = shared.map_err(|_| STILL_SCANNING.to_owned())??;
            let found = api.copies.threads.run(self.run(scanned)).await;
            scans::settle(turn, purpose);
            found.map_err(|error| entry.access.explain(&error))
        })
    }
}

async fn scan(api: Arc<Background>, entry: Entry) -> Result<(Repository, Catalog), String> {
    let repository = entry.open(&api).await?;
    let reader = repository.clone();
    let catalog = api.copies.threads.run(async move { reader.catalog().await }).await;
    // Its request may be gone.
    let catalog = catalog.inspect_err(|error| tracing::warn!(%error, "cannot list the backups"));
    Ok((repository, catalog.map_err(|error| entry.access.explain(&error))?))
}

impl Search {
    async fn run(self, scanned: Arc<(Repository, Catalog)>) -> Result<Found, Error> {
        let (repository, catalog) = &*scanned;
        let candidates = match &self.wanted {
            Wanted::Volumes { .. } => summaries(repository, catalog.newest()),
            Wanted::Newest { volume, at } => {
                summaries(repository, &catalog.find(volume, *at).await?)
            }
            Wanted::Backups { volume, .. } => history(repository, catalog, volume, None).await?,
            Wanted::WithId { volume, id } => {
                history(repository, catalog, volume, Some(*id)).await?
            }
        };
        let mut found = self.select(candidates);
        if matches!(self.wanted, Wanted::Newest { .. } | Wanted::WithId { .. })
            && let Some(backup) = found.backups.first_mut()
            && backup.group.is_some()
        {
            let check = repository.is_group_incomplete(backup.directory, backup.id);
            let answer = timeout(GROUP_PATIENCE, check).await;
            backup.is_group_incomplete = matches!(answer, Ok(Ok(true)));
        }
        Ok(found)
    }

    fn select(&self, mut backups: Vec<Summary>) -> Found {
        let caller = Principal::decode(&self.caller);
        backups.retain(|it| caller.manages(&it.volume));
        match &self.wanted {
            Wanted::Volumes { after, labels } => {
                backups.retain(|it| Some(&it.volume) > after.as_ref());
                backups.sort_by(|a, b| (&a.volume, b.taken).cmp(&(&b.volume, a.taken)));
                backups.dedup_by(|a, b| a.volume == b.volume);
                backups.retain(|it| {
                    labels.iter().all(|(name, value)| it.labels.get(name) == Some(value))
                });
            }
            Wanted::Backups { before, .. } => {
                backups.retain(|it| before.is_none_or(|before| (it.taken, it.id) < before));
                backups.sort_by_key(|it| Reverse((it.taken, it.id)));
            }
            Wanted::Newest { .. } => backups.truncate(1),
            Wanted::WithId { id, .. } => backups.retain(|it| it.id == *id),
        }
        let (count, mut bytes) = (backups.len(), 0);
        backups.truncate(self.limit);
        if let Some(bytes_max) = self.bytes_max {
            backups.retain(|it| {
                bytes += json_bytes(it);
                bytes <= bytes_max
            });
        }
        Found { has_more: backups.len() < count, backups }
    }
}

impl Wanted {
    fn volume(&self) -> Option<&str> {
        match self {
            Self::Volumes { .. } => None,
            Self::Backups { volume, .. }
            | Self::Newest { volume, .. }
            | Self::WithId { volume, .. } => Some(volume),
        }
    }
}

/// The backups under `name`, and the earlier ones of the volumes that were renamed to it.
async fn history(
    repository: &Repository,
    catalog: &Catalog,
    name: &str,
    only: Option<Id>,
) -> Result<Vec<Summary>, Error> {
    let directories = Vec::from_iter(catalog.named(name));
    let mut found = Vec::new();
    for (directory, present_name) in directories {
        let mut backups = match only {
            Some(id) => Vec::from_iter(repository.find_id(directory, id).await?),
            None => repository.list(directory).await?.backups,
        };
        backups.retain(|it| present_name == name || it.volume == name);
        found.extend(summaries(repository, &backups));
    }
    Ok(found)
}

fn summaries<'a>(
    repository: &Repository,
    backups: impl IntoIterator<Item = &'a Backup>,
) -> Vec<Summary> {
    let summary = |backup: &Backup| Summary {
        id: backup.id,
        directory: repository.directory_of(backup),
        volume: backup.volume.clone(),
        taken: backup.snapshot.created,
        group: backup.group.as_ref().map(|group| group.id.clone()),
        is_group_incomplete: false,
        has_group_labels: !backup.group_labels().is_empty(),
        size: backup.snapshot.size,
        labels: backup.settings.labels.clone(),
    };
    backups.into_iter().map(summary).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One of the backups of a volume that has had these names. Its size is its number.
    fn backup(number: u8) -> Summary {
        let names = ["lab/db", "shop/old", "shop/db", "shop/db"];
        let id = format!("{number:032x}");
        Summary {
            id: id.parse().unwrap(),
            directory: id.parse().unwrap(),
            volume: names[usize::from(number)].to_owned(),
            taken: Timestamp::from_second(number.into()).unwrap(),
            group: None,
            is_group_incomplete: false,
            has_group_labels: false,
            size: number.into(),
            labels: Labels::new(),
        }
    }

    fn select(caller: &str, wanted: Wanted, bytes_max: Option<usize>) -> (Vec<u64>, bool) {
        let (repository, caller) = (String::new(), caller.to_owned());
        let search = Search { repository, caller, wanted, limit: 2, bytes_max };
        let found = search.select((0..4).map(backup).collect());
        (found.backups.iter().map(|it| it.size).collect(), found.has_more)
    }

    #[test]
    fn a_project_finds_no_backup_from_the_time_in_another_project() {
        let by_id = Wanted::WithId { volume: "shop/db".into(), id: backup(0).id };
        assert_eq!(select("admin", by_id.clone(), None), (vec![0], false));
        assert_eq!(select("shop/web", by_id, None), (vec![], false));
        let all = Wanted::Volumes { after: None, labels: Labels::new() };
        assert_eq!(select("shop/web", all, None), (vec![3, 1], false));
    }

    #[test]
    fn a_page_ends_at_its_limit_or_when_the_note_is_full() {
        let page = |before| Wanted::Backups { volume: "shop/db".into(), before };
        assert_eq!(select("admin", page(None), None), (vec![3, 2], true));
        assert_eq!(select("admin", page(None), Some(200)), (vec![3], true));
        let next = page(Some((backup(2).taken, backup(2).id)));
        assert_eq!(select("admin", next, None), (vec![1, 0], false));
    }
}
