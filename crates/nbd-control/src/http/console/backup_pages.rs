//! Fetches the pages about backups. Each merges the lists of all repositories.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::{Extension, Json};
use futures_util::future::join_all;
use nbd_api::ProblemType;
use nbd_api::repository::Backup;
use nbd_console::upkeep_pages::{BackupsPage, LastBackup, LastBackups, VolumeBackupsPage};
use nbd_console::{Frame, PAGE_ROWS, REFRESH_HEADER};
use nbd_health::paging::cursor;

use super::common::{Answer, html, survey, with_health};
use super::values::{params, required};
use crate::background::operations::recorded;
use crate::background::repositories::search::{self, Found, Summary, Wanted};
use crate::background::{Context, repositories};
use crate::http::input::Params;
use crate::http::{jobs, volume_list};
use crate::service::problem::ErrorResponse;

/// How long a page waits for a repository.
const SEARCH_DEADLINE: Duration = Duration::from_secs(10);

pub(super) async fn all(
    api: Context,
    Extension(frame): Extension<Frame>,
    headers: HeaderMap,
    given: Params,
) -> Answer {
    let after = given.one("after").unwrap_or_default();
    let list = async {
        match headers.contains_key(REFRESH_HEADER) {
            true => Ok(LastBackups::default()),
            false => last_backups(&api, after).await,
        }
    };
    let jobs = async {
        match api.caller.project {
            Some(_) => Ok(Vec::new()),
            None => jobs::list(api.scope(), params(&[])).await.map(|Json(page)| page.items),
        }
    };
    let (overview, list, jobs) = tokio::join!(survey(&api), list, jobs);
    Ok(html(&BackupsPage {
        frame: with_health(frame, &api, &overview),
        repositories: repositories::list(&api),
        jobs: jobs?,
        operations: recorded(&api).collect(),
        after: after.to_owned(),
        list: list?,
    }))
}

pub(super) async fn of_volume(
    api: Context,
    Extension(frame): Extension<Frame>,
    given: Params,
) -> Answer {
    let name = required(&given, "name")?;
    let wanted = Wanted::Backups { volume: name.to_owned(), before: given.cursor()? };
    let (overview, (lists, failures)) = tokio::join!(survey(&api), search_all(&api, &wanted));
    let key = |backup: &Summary| Reverse((backup.taken, backup.id));
    let (mut rows, mut ends) = (BTreeMap::new(), Vec::new());
    for (repository, found) in lists {
        ends.extend(found.backups.last().filter(|_| found.has_more).map(key));
        for summary in found.backups {
            let position = key(&summary);
            let Summary { id, volume, taken, group, size, .. } = summary;
            let backup = Backup { id: id.to_string(), volume, taken, group, size };
            rows.insert(position, (repository.clone(), backup));
        }
    }
    let (backups, last) = first_page(rows, &ends);
    Ok(html(&VolumeBackupsPage {
        frame: with_health(frame, &api, &overview),
        name: name.to_owned(),
        backups,
        failures,
        is_first: given.one("cursor").is_none(),
        next: last.map(|Reverse(position)| cursor(&position)),
    }))
}

/// The names that follow `after`, in the cluster or in any repository.
async fn last_backups(api: &Context, after: &str) -> Result<LastBackups, ErrorResponse> {
    let after = (!after.is_empty()).then(|| after.to_owned());
    let cursor = after.clone().map(volume_list::cursor_after).unwrap_or_default();
    let asked = params(&[("cursor", &cursor), ("limit", &PAGE_ROWS.to_string())]);
    let wanted = Wanted::Volumes { after, labels: Default::default() };
    let (volumes, (lists, failures)) =
        tokio::join!(volume_list::list(api.scope(), asked), search_all(api, &wanted));
    let (mut rows, mut ends) = (BTreeMap::new(), Vec::new());
    let lacks_shards = match volumes {
        Ok(Json(page)) => {
            ends.extend(page.next.and_then(|_| page.items.last()).map(|it| it.volume.name.clone()));
            for volume in page.items.into_iter().map(|listed| listed.volume) {
                let name = volume.name.clone();
                rows.insert(name.clone(), LastBackup { name, volume: Some(volume), newest: None });
            }
            !page.missing_shards.is_empty()
        }
        // The backups matter most while the cluster is down.
        Err(failure) if failure.problem().kind == ProblemType::Unavailable => true,
        Err(failure) => return Err(failure),
    };
    for (repository, found) in lists {
        ends.extend(found.backups.last().filter(|_| found.has_more).map(|it| it.volume.clone()));
        for Summary { volume: name, taken, .. } in found.backups {
            let row =
                rows.entry(name.clone()).or_insert(LastBackup { name, volume: None, newest: None });
            row.newest = row.newest.take().max(Some((taken, repository.clone())));
        }
    }
    let (rows, next) = first_page(rows, &ends);
    Ok(LastBackups { rows, next, failures, lacks_shards })
}

/// One page from each repository that answers, with its name, and the errors of the others.
async fn search_all(api: &Context, wanted: &Wanted) -> (Vec<(String, Found)>, Vec<String>) {
    let searches = repositories::list(api).into_iter().map(|repository| async move {
        let search = search::find(api, &repository.name, wanted.clone(), PAGE_ROWS);
        let answer = tokio::time::timeout(SEARCH_DEADLINE, search).await;
        (repository.name, answer)
    });
    let (mut lists, mut failures) = (Vec::new(), Vec::new());
    for (name, answer) in join_all(searches).await {
        let lacking = |cause: &str| format!("this list lacks the backups in {name}: {cause}");
        match answer {
            Ok(Ok(found)) => lists.push((name, found)),
            Ok(Err(failure)) => failures.push(lacking(&failure.problem().detail)),
            Err(_) => failures.push(lacking("it has not answered in time. Try again")),
        }
    }
    (lists, failures)
}

/// The first rows of merged lists, and the key of the last one if more follow.
///
/// `ends` has the last key of each list that goes on. A row behind one may lack that list's part.
fn first_page<K: Ord, V>(rows: BTreeMap<K, V>, ends: &[K]) -> (Vec<V>, Option<K>) {
    let has_more = !ends.is_empty() || rows.len() > PAGE_ROWS;
    let complete = rows.into_iter().take_while(|(key, _)| ends.iter().all(|end| key <= end));
    let (mut keys, rows): (Vec<K>, Vec<V>) = complete.take(PAGE_ROWS).unzip();
    (rows, keys.pop().filter(|_| has_more))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_when_it_is_full_or_where_one_list_has_stopped() {
        let page = |count: usize, ends: &[usize]| {
            let (rows, last) = first_page((1..=count).map(|key| (key, key)).collect(), ends);
            (rows.len(), last)
        };
        assert_eq!(page(PAGE_ROWS, &[]), (PAGE_ROWS, None));
        assert_eq!(page(PAGE_ROWS + 1, &[]), (PAGE_ROWS, Some(PAGE_ROWS)));
        assert_eq!(page(9, &[9, 3]), (3, Some(3)));
    }
}
