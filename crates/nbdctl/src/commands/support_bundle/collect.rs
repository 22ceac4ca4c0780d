//! Fetches the parts of a support bundle from the control API. A failed part does not stop the
//! others, and one deadline bounds all requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nbd_api::{NodeDiagnostics, Page};
use serde::Deserialize;
use serde_json::Value;

use crate::api::{ApiResponse, Client, Settings, Url, requests};
use crate::failure::{CONFLICT, FAILED, Failure, NOT_ALLOWED, NOT_FOUND, UNAVAILABLE};
use crate::human;

/// Number of concurrent requests. Hanging nodes thus wait together.
const REQUESTS_AT_ONCE: usize = 16;

/// Timeout of one request, three times as long as the control API waits for shards and nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Lists are cut after this many pages of 1000 items, so that the bundle stays small.
const PAGES_MAX: usize = 50;

/// The longest name of a node's directory, without the number that makes it unique.
const DIRECTORY_CHARS_MAX: usize = 56;

const NODES_FILE: &str = "nodes.json";
const PLAN_FILE: &str = "plan.json";
const EVENTS_FILE: &str = "events.json";

/// The collected files.
#[derive(Debug, Default)]
pub(super) struct Bundle {
    /// The contents by relative path.
    pub(super) files: BTreeMap<String, String>,
    /// One line for each part that is missing or incomplete, with the reason.
    pub(super) missing: Vec<String>,
}

/// One thing to fetch, and its path in the bundle.
struct Part {
    path: String,
    url: Url,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Text,
    Object,
    List,
    PagedList,
    /// The diagnostics of a node, which become a directory.
    Node,
}

/// The result of one part. A list can have both a file and a failure.
#[derive(Default)]
struct Fetched {
    files: Vec<(String, String)>,
    failure: Option<Failure>,
}

struct Collector<'a> {
    settings: &'a Settings,
    deadline: Instant,
}

/// # Errors
/// The control API refuses the token, or answers no request at all.
pub(super) fn collect(settings: &Settings, timeout: Duration) -> Result<Bundle, Failure> {
    let collector = Collector { settings, deadline: Instant::now() + timeout };
    let part = |path: &str, url: &Url, kind| Part { path: path.to_owned(), url: url.clone(), kind };
    let mut parts = vec![
        part("health.json", requests::health().url(), Kind::Object),
        part("cluster.json", requests::cluster().url(), Kind::Object),
        part("format-levels.json", requests::format_levels().url(), Kind::Object),
        part(NODES_FILE, requests::nodes().url(), Kind::List),
        part("shards.json", requests::shards().url(), Kind::List),
        part("operations.json", requests::operations().url(), Kind::List),
        part(PLAN_FILE, requests::plan().url(), Kind::Object),
        part(EVENTS_FILE, requests::events(Default::default(), 1000, None).url(), Kind::Object),
        part("control-metrics.txt", &Url::metrics(), Kind::Text),
    ];
    let mut fetched = collector.fetch_all(&parts);
    let failures = || fetched.iter().filter_map(|fetched| fetched.failure.as_ref());
    let is_empty = fetched.iter().all(|fetched| fetched.files.is_empty());
    if let Some(failure) = failures().find(|failure| is_empty || failure.code() == NOT_ALLOWED) {
        return Err(failure.clone());
    }
    // The long lists run beside the nodes, so that they cannot use up the time of the nodes.
    let mut later = vec![
        part("volumes.json", requests::volumes().url(), Kind::PagedList),
        part("sessions.json", requests::sessions(None, None).url(), Kind::PagedList),
    ];
    let nodes = fetched.iter().flat_map(|it| &it.files).find(|(path, _)| path == NODES_FILE);
    later.extend(node_parts(nodes.map_or("", |(_, text)| text)));
    fetched.extend(collector.fetch_all(&later));
    parts.extend(later);

    let mut bundle = Bundle::default();
    for (part, Fetched { files, failure }) in parts.iter().zip(fetched) {
        bundle.files.extend(files);
        // A cluster without a map has no plan, and an earlier control API lacks the routes.
        let is_absent = |it: &Failure| {
            [PLAN_FILE, EVENTS_FILE].contains(&&*part.path)
                && matches!(it.code(), CONFLICT | NOT_FOUND)
        };
        let failure = failure.filter(|it| !is_absent(it)).map(Failure::without_notes);
        bundle.missing.extend(failure.map(|failure| format!("{}: {failure}", part.path)));
    }
    Ok(bundle)
}

/// One part for each node in the text of [`NODES_FILE`].
fn node_parts(list: &str) -> Vec<Part> {
    #[derive(Deserialize)]
    struct Named {
        node: String,
    }
    let mut taken = BTreeSet::new();
    let part = |Named { node }| Part {
        path: format!("nodes/{}", directory(&node, &mut taken)),
        url: requests::node_diagnostics(&node).url().clone(),
        kind: Kind::Node,
    };
    serde_json::from_str::<Vec<Named>>(list).unwrap_or_default().into_iter().map(part).collect()
}

/// Turns a name from the network into a harmless and unique name of a directory.
fn directory(node: &str, taken: &mut BTreeSet<String>) -> String {
    let harmless = |(index, c): (usize, char)| {
        if c.is_ascii_alphanumeric() || index > 0 && matches!(c, '-' | '.') { c } else { '_' }
    };
    let mut name: String =
        node.chars().take(DIRECTORY_CHARS_MAX).enumerate().map(harmless).collect();
    // Some file systems ignore case.
    if name.is_empty() || taken.contains(&name.to_ascii_lowercase()) {
        name += &format!("+{}", taken.len());
    }
    taken.insert(name.to_ascii_lowercase());
    name
}

impl Collector<'_> {
    /// Fetches the parts concurrently. The results have the order of the parts.
    fn fetch_all(&self, parts: &[Part]) -> Vec<Fetched> {
        let next = AtomicUsize::new(0);
        let work = || {
            let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            let fetch = |index| Some((index, self.fetch(parts.get(index)?)));
            indexes.map_while(fetch).collect::<Vec<_>>()
        };
        thread::scope(|scope| {
            // If the system refuses threads, this thread does all the work.
            let spawn = |_| thread::Builder::new().spawn_scoped(scope, work).ok();
            let workers: Vec<_> =
                (1..parts.len().min(REQUESTS_AT_ONCE)).filter_map(spawn).collect();
            let mut done = BTreeMap::from_iter(work());
            for worker in workers {
                done.extend(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            }
            done.into_values().collect()
        })
    }

    fn fetch(&self, part: &Part) -> Fetched {
        let mut files = Vec::new();
        let failure = self.fetch_into(part, &mut files).err();
        Fetched { files, failure }
    }

    fn fetch_into(&self, part: &Part, files: &mut Vec<(String, String)>) -> Result<(), Failure> {
        let Part { path, url, kind } = part;
        match kind {
            Kind::Text => files.push((path.clone(), self.get(url)?.text)),
            Kind::Object => files.push((path.clone(), pretty(&self.get(url)?.parse()?))),
            Kind::List | Kind::PagedList => {
                let mut items = Vec::new();
                let listed = self.list(part, &mut items);
                if listed.is_ok() || !items.is_empty() {
                    files.push((path.clone(), pretty(&Value::Array(items))));
                }
                listed?;
            }
            Kind::Node => {
                let NodeDiagnostics { settings, metrics, log, .. } = self.get(url)?.parse()?;
                let log = log.iter().map(|line| human::visible(line) + "\n").collect();
                let texts = [("settings", settings), ("metrics", metrics), ("log", log)];
                files.extend(texts.map(|(name, text)| (format!("{path}/{name}.txt"), text)));
            }
        }
        Ok(())
    }

    /// Appends the items of a list. Fails if the list is incomplete.
    fn list(&self, part: &Part, items: &mut Vec<Value>) -> Result<(), Failure> {
        let limit = (part.kind == Kind::PagedList).then_some(1000);
        let (mut cursor, mut silent) = (None, BTreeSet::new());
        for _ in 0..PAGES_MAX {
            let url = part.url.clone().with_some("limit", limit).with_some("cursor", cursor);
            let page: Page<Value> = self.get(&url)?.parse()?;
            items.extend(page.items);
            silent.extend(page.missing_shards);
            cursor = page.next;
            if cursor.is_none() {
                return crate::output::check_complete(&Vec::from_iter(silent));
            }
        }
        Err(Failure::new(FAILED, format!("the list is cut after {} items", items.len())))
    }

    fn get(&self, url: &Url) -> Result<ApiResponse, Failure> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Failure::new(UNAVAILABLE, "the time of --timeout is over"));
        }
        Client::with_timeout(left.min(REQUEST_TIMEOUT), self.settings.clone()).get(url)
    }
}

fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn names_from_the_network_stay_within_their_directory() {
        let long = "x".repeat(300);
        let names =
            ["nbd-1-1.nbd", "..", "../../etc", "/a\nb", "", "NBD-1-1.nbd", "-ä", &long, &long];
        let list = Value::from_iter(names.map(|node| serde_json::json!({"node": node})));
        let paths: Vec<_> = node_parts(&list.to_string()).into_iter().map(|it| it.path).collect();
        let expected = ["nbd-1-1.nbd", "_.", "_._.._etc", "_a_b", "+4", "NBD-1-1.nbd+5", "__"];
        assert_eq!(paths[..7], expected.map(|name| format!("nodes/{name}")));
        assert_ne!(paths[7], paths[8]);
        let name_bytes_max = tar::Header::new_ustar().as_old().name.len();
        // The number of a duplicate can have seven more digits.
        assert!(format!("support-bundle/{}/settings.txt", paths[8]).len() + 7 <= name_bytes_max);
    }
}
