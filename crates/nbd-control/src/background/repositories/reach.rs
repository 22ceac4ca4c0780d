//! Which control APIs can use a repository. Each tries it regularly, and publishes the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nbd_api::{HealthWarning, WarningKind};

use tokio::time::{sleep, timeout};

use super::questions::too_slow;
use super::{Entry, Repositories};
use crate::background::Background;
use crate::background::tasks::{run_each, until};
use crate::service::state::Api;

const TOPIC: &str = "repository-reach";

/// Each check costs one small read.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// After a failure, somebody may be waiting for the effect of a repair.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Longer than the timeout of a connection, whose error says more.
pub(super) const CHECK_PATIENCE: Duration = Duration::from_secs(12);

/// The result of the last check, if one has ended.
type Checked = Option<Result<(), String>>;

/// The results of one process, by the revision of their entry.
pub(super) type Note = BTreeMap<u64, Checked>;

/// What the running control APIs say about one repository.
#[derive(Debug, Default)]
pub(super) struct Reach {
    pub(super) reached: Vec<String>,
    /// The causes, by control API.
    pub(super) failed: BTreeMap<String, String>,
    /// Those that have no result yet.
    pub(super) pending: Vec<String>,
}

impl Reach {
    pub(super) fn of(api: &Api, entry: &Entry) -> Self {
        Self::from_notes(api.peers.notes(TOPIC), entry.revision)
    }

    fn from_notes(notes: Vec<(String, Note)>, revision: u64) -> Self {
        let mut reach = Self::default();
        for (peer, mut note) in BTreeMap::from_iter(notes) {
            match note.remove(&revision).flatten() {
                Some(Ok(())) => reach.reached.push(peer),
                Some(Err(cause)) => _ = reach.failed.insert(peer, cause),
                None => reach.pending.push(peer),
            }
        }
        reach
    }

    fn suits(&self, peer: &str) -> bool {
        let all_fail = self.reached.is_empty() && self.pending.is_empty();
        all_fail || self.reached.iter().any(|it| it == peer)
    }

    /// What a list of repositories tells the operator.
    pub(super) fn remarks(&self, name: &str, entry: &Entry) -> Vec<String> {
        let failed = self.failed.iter();
        let failed = failed.map(|(peer, cause)| format!("{peer} cannot use it: {cause}"));
        let alone = self.warning(name, entry.access.is_directory());
        let alone = alone.filter(|_| !self.reached.is_empty());
        failed.chain(alone.map(|it| format!("{}: {}", it.message, it.advice))).collect()
    }

    fn warning(&self, name: &str, is_directory: bool) -> Option<HealthWarning> {
        let (kind, message, advice) = match (&self.reached[..], self.failed.first_key_value()) {
            ([], Some((peer, cause))) => (
                WarningKind::RepositoryUnreachable,
                format!(
                    "no control API can use the repository {name}, so it gets no backups; {peer} \
                     reports: {cause}"
                ),
                "remove the cause, or give it new credentials with `nbdctl repo add --replace`",
            ),
            ([only], failed) if is_directory || failed.is_some() => (
                WarningKind::RepositoryOnOneMachine,
                format!(
                    "only one control API, {only}, can use the repository {name}, so its backups \
                     stop if that machine is lost"
                ),
                if is_directory {
                    "mount the directory for a control API on another machine, or use a bucket"
                } else {
                    "check the network and the proxy variables of the other control APIs"
                },
            ),
            _ => return None,
        };
        Some(HealthWarning::new(kind, message, advice).of_peer(name))
    }
}

/// Whether this process should take on work with a repository. If no control API can use it, each
/// is suited, so that the failure gets recorded.
pub(crate) fn is_suited(api: &Api, name: &str) -> bool {
    let record = api.stored::<Repositories>();
    record.by_name.get(name).is_none_or(|entry| Reach::of(api, entry).suits(api.peers.name()))
}

pub(crate) fn warnings(api: &Api) -> Vec<HealthWarning> {
    let record = api.stored::<Repositories>();
    let warnings = record.by_name.iter().filter_map(|(name, entry)| {
        let is_directory = entry.access.is_directory();
        // Without a leader, it is unknown which other machines have the directory.
        let is_known = api.peers.has_leader() || !is_directory;
        Reach::of(api, entry).warning(name, is_directory).filter(|_| is_known)
    });
    warnings.collect()
}

/// The other control APIs that have a sealing key.
pub(super) fn other_checkers(api: &Api) -> Vec<String> {
    let peers = api.peers.notes::<Note>(TOPIC).into_iter().map(|(peer, _)| peer);
    peers.filter(|peer| peer != api.peers.name()).collect()
}

/// Checks each repository until the shutdown.
pub(super) async fn run_checks(api: &Arc<Background>) {
    // Even an empty note tells the others that this process has a sealing key.
    api.peers.publish(TOPIC, &Note::new());
    let next = |running: &BTreeSet<u64>| {
        let record = api.stored::<Repositories>();
        let entry = record.by_name.values().find(|it| !running.contains(&it.revision))?;
        Some((entry.revision, check_while_listed(api, entry.clone())))
    };
    run_each(&api.shutdown, Duration::ZERO, next).await;
}

async fn check_while_listed(api: &Background, entry: Entry) {
    let is_gone =
        || api.stored::<Repositories>().by_name.values().all(|it| it.revision != entry.revision);
    change_note(api, |note| note.insert(entry.revision, None));
    tokio::select! {
        biased;
        () = until(is_gone) => {}
        () = check_regularly(api, &entry) => {}
    }
    change_note(api, |note| note.remove(&entry.revision));
}

fn change_note<T>(api: &Background, change: impl FnOnce(&mut Note) -> T) {
    let mut note = api.repositories.checked.lock();
    change(&mut note);
    api.peers.publish(TOPIC, &*note);
}

async fn check_regularly(api: &Background, entry: &Entry) {
    let publish = |result| change_note(api, |note| note.insert(entry.revision, Some(result)));
    let mut works = false;
    loop {
        // A bucket with versions would keep each write, so it gets one only while in doubt.
        let mut check = Box::pin(check(api, entry, !works || entry.access.is_directory()));
        let result = match timeout(CHECK_PATIENCE, &mut check).await {
            Ok(result) => result,
            Err(_) => {
                publish(Err(too_slow(CHECK_PATIENCE)));
                // On a file server that hangs, each new attempt would block another thread.
                check.await
            }
        };
        works = result.is_ok();
        publish(result);
        sleep(if works { CHECK_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

async fn check(api: &Background, entry: &Entry, writes: bool) -> Result<(), String> {
    let repository = entry.open(api).await?;
    if writes { entry.access.try_writing(api, repository).await } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sign is a control API: it succeeds, fails, or has checked only earlier credentials.
    fn reach(signs: &str) -> Reach {
        let notes = signs.char_indices().map(|(peer, sign)| {
            let result = if sign == '-' { Err("denied".to_owned()) } else { Ok(()) };
            (peer.to_string(), Note::from([(u64::from(sign != '?'), Some(result))]))
        });
        Reach::from_notes(notes.collect(), 1)
    }

    #[test]
    fn a_failing_process_takes_work_only_if_all_fail() {
        for (signs, suits) in [("+?", true), ("--", true), ("-+", false), ("-?", false)] {
            assert_eq!(reach(signs).suits("0"), suits, "{signs}");
        }
    }

    #[test]
    fn health_warns_if_one_machine_or_none_has_the_repository() {
        for (signs, is_directory, expected) in [
            ("+", true, Some("repository_on_one_machine")),
            ("+", false, None),
            ("+-", false, Some("repository_on_one_machine")),
            ("++-", true, None),
            ("-?", false, Some("repository_unreachable")),
            ("??", true, None),
        ] {
            let kind = reach(signs).warning("r", is_directory).map(|it| it.kind);
            assert_eq!(kind.as_deref(), expected, "{signs}");
        }
    }
}
