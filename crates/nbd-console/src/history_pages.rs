//! The pages that look back or ahead: charts, events, capacity, deleted volumes and one node.

#![expect(missing_docs, reason = "most fields hold a resource of the control API, by its name")]

use askama::Template;
use nbd_api::{
    Capacity, DeletedVolume, Event, Events, HealthWarning, History, HistoryRange, Node,
    NodeCapacity, NodeDiagnostics, Page, TlsSettings, WarningKind,
};

use crate::chart::{self, Chart, Timeline};
use crate::format::{HasStatus as _, Number as _, Text as _, Time as _, Words as _, listed};
use crate::incident::{self, EventRow};
use crate::{Frame, action, link};

/// A page shows this many events beside its main subject.
pub const EVENT_ROWS: usize = 10;

/// The page of a node shows this many lines of its log.
const LOG_LINES: usize = 20;

/// The kinds of events that the charts of the cluster and of nodes mark. Changes of volumes would
/// hide them.
pub const MARKED_KINDS: [&str; 12] = [
    "node_down",
    "node_up",
    "node_started",
    "node_stopped",
    "leader_missing",
    "leader_changed",
    "planner_acted",
    "resync_started",
    "resync_ended",
    "shard_split",
    "data_repaired",
    "cluster_upgraded",
];

/// The charts of the cluster, of a node or of a volume.
#[derive(Debug, Template)]
#[template(path = "history.html", whitespace = "minimize")]
pub struct HistoryPage {
    pub frame: Frame,
    /// At most one of these two is not empty.
    pub node: String,
    pub volume: String,
    pub history: History,
    /// The events to mark, newest first.
    pub events: Vec<Event>,
    /// The nodes and the busiest volumes, whose charts the page links to.
    pub nodes: Vec<String>,
    pub busiest: Vec<String>,
}

impl HistoryPage {
    fn title(&self) -> String {
        match [&self.node, &self.volume].into_iter().find(|name| !name.is_empty()) {
            Some(name) => format!("History of {}", name.short()),
            None => "History".to_owned(),
        }
    }

    fn link(range: HistoryRange, node: &str, volume: &str) -> String {
        let page = if volume.is_empty() {
            link::history_of_node(node)
        } else {
            link::history_of_volume(volume)
        };
        link::with(&page, &[("range", range.as_str())])
    }

    /// The title and the address of each subject, and whether the page shows it.
    fn subjects(&self) -> Vec<(String, String, bool)> {
        let subject = |title: String, node: &str, volume: &str| {
            let is_shown = self.node == node && self.volume == volume;
            (title, Self::link(self.history.range, node, volume), is_shown)
        };
        let mut all = vec![subject("Cluster".to_owned(), "", "")];
        all.extend(self.nodes.iter().map(|it| subject(format!("Node {}", it.short()), it, "")));
        all.extend(self.busiest.iter().map(|it| subject(format!("Volume {}", it.short()), "", it)));
        all
    }

    /// The title and the address of each range, and whether the page shows it.
    fn ranges(&self) -> Vec<(&'static str, String, bool)> {
        let link = |range| Self::link(range, &self.node, &self.volume);
        let ranges = ["1 hour", "1 day", "30 days"].into_iter().zip(HistoryRange::ALL);
        ranges.map(|(title, range)| (title, link(range), range == self.history.range)).collect()
    }

    fn charts(&self) -> Vec<Chart> {
        chart::charts(&self.history, self.volume.is_empty())
    }

    fn timeline(&self) -> Timeline {
        Timeline::of(&self.history, &self.events)
    }

    fn event_rows(&self) -> Vec<EventRow<'_>> {
        incident::fold(&self.events, EVENT_ROWS)
    }
}

/// One page of events.
#[derive(Debug, Template)]
#[template(path = "events.html", whitespace = "minimize")]
pub struct EventsPage {
    pub frame: Frame,
    /// The filters and the position, as the API's parameters. Empty means absent.
    pub volume: String,
    pub node: String,
    pub cursor: String,
    pub view: EventView,
    pub events: Events,
}

/// Which rows the list of events has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventView {
    /// The events of an incident share a row.
    Summary,
    All,
    Warnings,
}

impl EventView {
    const ALL: [Self; 3] = [Self::Summary, Self::All, Self::Warnings];

    /// Reads the parameter `show`, which is empty if it is absent.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|view| view.as_str() == text)
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Summary => "",
            Self::All => "all",
            Self::Warnings => "warnings",
        }
    }
}

impl EventsPage {
    fn link(&self, cursor: &str) -> String {
        link::with(&self.link_to(self.view), &[("cursor", cursor)])
    }

    fn link_to(&self, view: EventView) -> String {
        link::with(&link::events_of(&self.volume, &self.node), &[("show", view.as_str())])
    }

    /// The title and the address of each view, and whether the page shows it.
    fn views(&self) -> Vec<(&'static str, String, bool)> {
        let views = ["Summary", "Every event", "Warnings only"].into_iter().zip(EventView::ALL);
        views.map(|(title, view)| (title, self.link_to(view), view == self.view)).collect()
    }

    fn event_rows(&self) -> Vec<EventRow<'_>> {
        match self.view {
            EventView::Summary => incident::fold(&self.events.items, usize::MAX),
            _ => self.events.items.iter().map(EventRow::single).collect(),
        }
    }
}

/// What uses the disks, and when they are full.
#[derive(Debug, Template)]
#[template(path = "capacity.html", whitespace = "minimize")]
pub struct CapacityPage {
    pub frame: Frame,
    pub capacity: Capacity,
    /// `None` below format level 6.
    pub keep_deleted_seconds: Option<u64>,
}

/// One part of the bar of a disk.
struct Part {
    title: &'static str,
    bytes: u64,
    /// Its start and its width, in percent.
    start: String,
    width: String,
}

/// The parts of a node's disk, without the free one.
fn parts(node: &NodeCapacity) -> Vec<Part> {
    let NodeCapacity { volumes, snapshots, deleted, log, other, .. } = *node;
    let percent = |bytes: u64| {
        let hundredths = (u128::from(bytes) * 10_000).checked_div(node.size.into()).unwrap_or(0);
        format!("{}.{:02}", hundredths / 100, hundredths % 100)
    };
    let mut end = 0_u64;
    let part = |(title, bytes)| {
        let start = end;
        end = start.saturating_add(bytes);
        Part { title, bytes, start: percent(start), width: percent(bytes) }
    };
    let titles = ["Volumes", "Snapshots", "Deleted", "Log", "Other"];
    titles.into_iter().zip([volumes, snapshots, deleted, log, other]).map(part).collect()
}

impl CapacityPage {
    /// The sizes of all volumes, in percent of the usable space.
    fn promised_percent(&self) -> Option<u64> {
        let Capacity { provisioned, usable, .. } = self.capacity;
        (u128::from(provisioned) * 100).checked_div(usable.into())?.try_into().ok()
    }
}

/// One page of the deleted volumes that are kept.
#[derive(Debug, Template)]
#[template(path = "deleted.html", whitespace = "minimize")]
pub struct DeletedPage {
    pub frame: Frame,
    /// Empty on the first page.
    pub cursor: String,
    pub volumes: Page<DeletedVolume>,
    pub keep_deleted_seconds: u64,
}

impl DeletedPage {
    fn link(cursor: &str) -> String {
        link::with(link::DELETED, &[("cursor", cursor)])
    }
}

/// One node, with all that can explain why it is slow.
#[derive(Debug, Template)]
#[template(path = "node.html", whitespace = "minimize")]
pub struct NodePage {
    pub frame: Frame,
    pub node: Node,
    /// The warnings that name the node.
    pub warnings: Vec<HealthWarning>,
    /// `None` if the node does not answer.
    pub diagnostics: Option<NodeDiagnostics>,
    pub tls: Option<TlsSettings>,
    /// Newest first.
    pub events: Vec<Event>,
}

impl NodePage {
    fn event_rows(&self) -> Vec<EventRow<'_>> {
        incident::fold(&self.events, EVENT_ROWS)
    }

    /// The other ends of the node's broken links.
    fn broken_links(&self) -> Vec<&str> {
        let broken = self
            .warnings
            .iter()
            .filter(|warning| warning.kind.parse() == Ok(WarningKind::LinkDown));
        let ends = broken.flat_map(|warning| warning.node.iter().chain(&warning.peer));
        let others = ends.filter(|end| **end != self.node.node).map(String::as_str);
        std::collections::BTreeSet::from_iter(others).into_iter().collect()
    }

    fn log(&self) -> String {
        let all = self.diagnostics.iter().flat_map(|diagnostics| &diagnostics.log);
        let skipped = all.clone().count().saturating_sub(LOG_LINES);
        all.skip(skipped).map(|line| nbd_api::text::visible(line) + "\n").collect()
    }
}
