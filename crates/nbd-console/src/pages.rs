//! The pages that show the cluster. The template of each page has the same name.

#![expect(missing_docs, reason = "most fields hold a resource of the control API, by its name")]

use std::cmp::Reverse;

use askama::Template;
use nbd_api::command::Command;
use nbd_api::text::shell_word;
use nbd_api::{
    Balancer, Cluster, ClusterActivity, ClusterHealth, Event, History, Labels, ListedVolume,
    MemberRole, Node, Operation, Page, Plan, Problem, Session, Shard, ShardCopies, ShardHealth,
    Snapshot, SnapshotGroup, StopCheck, VolumeActivity, VolumeDetails,
};
use nbd_model::cluster_map::DiskName;
use nbd_model::label_names::RESERVED_PREFIX;

use crate::figures::{self, Direction};
use crate::format::{HasStatus as _, Number as _, Text as _, Time as _, Words as _, listed};
use crate::incident::{self, EventRow};
use crate::verdict::Verdict;
use crate::{Frame, action, link, repair};

/// The start page shows at most this many shards and operations, so that it stays small.
const START_ROWS_MAX: usize = 12;

/// With more shards, their list has one row for each.
pub const DETAILED_SHARDS_MAX: usize = 12;

/// The page of a volume shows this many snapshots, unless the user asks for all.
const SNAPSHOT_ROWS: usize = 10;

/// The start page and the page of a volume show this many rows of events.
const LATEST_EVENT_ROWS: usize = 5;

/// A row of the volume list shows at most this many labels.
const ROW_LABELS_MAX: usize = 3;

/// The orders of the volume list: the API's parameter `sort`, and its description.
const ORDERS: [(&str, &str); 10] = [
    ("name", "Name, A to Z"),
    ("-name", "Name, Z to A"),
    ("-size", "Largest first"),
    ("size", "Smallest first"),
    ("-allocated", "Most used first"),
    ("allocated", "Least used first"),
    ("-created", "Newest first"),
    ("created", "Oldest first"),
    ("-modified", "Last changed first"),
    ("modified", "Last changed last"),
];

/// The health of the cluster, and its main figures.
#[derive(Debug, Template)]
#[template(path = "start.html", whitespace = "minimize")]
pub struct StartPage {
    pub frame: Frame,
    pub cluster: Cluster,
    pub health: ClusterHealth,
    /// The shards that answer, sorted by number.
    pub shards: Vec<Shard>,
    pub nodes: Vec<Node>,
    pub operations: Vec<Operation>,
    /// `None` if no shard answers.
    pub activity: Option<ClusterActivity>,
    /// The last hour, for the small charts.
    pub history: Option<History>,
    /// `None` if the cluster has no map, or the planner does not answer.
    pub plan: Option<Plan>,
    /// Newest first.
    pub events: Vec<Event>,
}

/// A shard in a table. A shard that is down has no details.
struct ShardRow<'a> {
    health: &'a ShardHealth,
    details: Option<&'a Shard>,
}

impl<'a> ShardRow<'a> {
    fn new(health: &'a ShardHealth, shards: &'a [Shard]) -> Self {
        let index = shards.binary_search_by_key(&health.shard, |shard| shard.shard);
        Self { health, details: index.ok().map(|index| &shards[index]) }
    }

    /// The nodes of the shard, with that of the leader first.
    fn nodes(&self) -> String {
        let mut members = Vec::from_iter(self.details.iter().flat_map(|shard| &shard.members));
        members.sort_by_key(|member| member.role != MemberRole::Leader);
        Vec::from_iter(members.iter().map(|member| member.node.short())).join(", ")
    }
}

impl StartPage {
    fn verdict(&self) -> Verdict {
        Verdict::of(self)
    }

    fn event_rows(&self) -> Vec<EventRow<'_>> {
        incident::fold(&self.events, LATEST_EVENT_ROWS)
    }

    fn directions(&self) -> [Direction; 2] {
        figures::of(self.activity.as_ref(), self.history.as_ref())
    }

    fn busiest(&self) -> &[VolumeActivity] {
        self.activity.as_ref().map_or(&[], |activity| &activity.busiest)
    }

    /// The shards in the worst state.
    fn rows(&self) -> Vec<ShardRow<'_>> {
        let mut all: Vec<_> = self.health.shards.iter().collect();
        all.sort_by_key(|shard| Reverse(shard.status));
        all.into_iter().take(START_ROWS_MAX).map(|it| ShardRow::new(it, &self.shards)).collect()
    }

    fn first_operations(&self) -> &[Operation] {
        &self.operations[..self.operations.len().min(START_ROWS_MAX)]
    }

    /// The node with the least space for new data.
    fn fullest(&self) -> Option<&Node> {
        self.nodes.iter().filter(|node| node.writable.is_some()).min_by_key(|node| node.writable)
    }

    /// Marks a count that lacks the shards that do not answer.
    fn total(&self, count: String) -> String {
        match (self.shards.is_empty(), self.cluster.missing_shards.is_empty()) {
            (true, _) => crate::format::UNKNOWN.to_owned(),
            (false, true) => count,
            (false, false) => format!("≥\u{a0}{count}"),
        }
    }
}

/// The filters and the position of the volume list, as the API's parameters. Empty means absent.
#[derive(Debug, Clone, Default)]
pub struct VolumeQuery {
    pub prefix: String,
    pub contains: String,
    pub label: String,
    pub sort: String,
    pub cursor: String,
}

impl VolumeQuery {
    fn link(&self, cursor: &str) -> String {
        link::with(&self.link_with(&self.sort), &[("cursor", cursor)])
    }

    fn link_with(&self, sort: &str) -> String {
        let Self { prefix, contains, label, .. } = self;
        link::with(
            link::VOLUMES,
            &[("prefix", prefix), ("q", contains), ("label", label), ("sort", sort)],
        )
    }

    fn order(&self) -> &str {
        if self.sort.is_empty() { "name" } else { &self.sort }
    }

    /// The first page in this order. A second click on the same title reverses it.
    fn sorted_link(&self, order: &str) -> String {
        match order.strip_prefix('-') {
            _ if self.order() != order => self.link_with(order),
            Some(reversed) => self.link_with(reversed),
            None => self.link_with(&format!("-{order}")),
        }
    }

    /// Marks the title of the column by which the list is sorted.
    fn arrow(&self, order: &str) -> &'static str {
        match self.order().trim_start_matches('-') == order.trim_start_matches('-') {
            false => "",
            true if self.order().starts_with('-') => " ↓",
            true => " ↑",
        }
    }

    fn is_sorted_by(&self, order: &str) -> bool {
        self.sort == order
    }

    const fn is_filtered(&self) -> bool {
        !self.prefix.is_empty() || !self.contains.is_empty() || !self.label.is_empty()
    }
}

/// One page of volumes.
#[derive(Debug, Template)]
#[template(path = "volumes.html", whitespace = "minimize")]
pub struct VolumesPage {
    pub frame: Frame,
    pub query: VolumeQuery,
    /// The volumes, or why the query is invalid.
    pub volumes: Result<Page<ListedVolume>, Problem>,
}

/// One volume with its clients and snapshots.
#[derive(Debug, Template)]
#[template(path = "volume.html", whitespace = "minimize")]
pub struct VolumePage {
    pub frame: Frame,
    pub details: VolumeDetails,
    /// The volume's shard, if it has answered. A project sees only its number of copies.
    pub shard: Option<Shard>,
    /// The first page of the volume's sessions.
    pub sessions: Page<Session>,
    /// All snapshots of the volume, oldest first.
    pub snapshots: Vec<Snapshot>,
    pub shows_all_snapshots: bool,
    /// The activity of this volume alone.
    pub activity: Option<ClusterActivity>,
    /// The last hour, for the small charts.
    pub history: Option<History>,
    /// The page no longer reads it, because the shard has its number of copies.
    pub plan: Option<Plan>,
    /// Newest first.
    pub events: Vec<Event>,
    /// Where clients attach: each `HOST:PORT`, separated by commas. `nbds://` in front means TLS.
    pub nbd: String,
}

impl VolumePage {
    fn copies(&self) -> Option<ShardCopies> {
        self.shard.as_ref()?.copies
    }

    fn requires_tls(&self) -> bool {
        self.nbd.starts_with("nbds://")
    }

    /// The ways to attach the volume, each with its title.
    fn attach_lines(&self) -> [(&'static str, String); 3] {
        let (name, server) = (self.details.volume.name.as_str(), self.frame.server.as_deref());
        let all = self.nbd.trim_start_matches("nbds://");
        let (scheme, query, tls) = match self.requires_tls() {
            true => ("nbds", "?tls-certificates=DIR", "DIR"),
            false => ("nbd", "", ""),
        };
        let line = |command| {
            Command::new(command, &[name]).option("--nbd", all).option("--tls", tls).line(server)
        };
        let first = format!("{scheme}://{}/", all.split(',').next().unwrap_or_default());
        let uri = link::with("", &[("", name)]).replacen("?=", &first, 1) + query;
        [
            ("NBD address", shell_word(&uri)),
            ("Block device", format!("sudo {}", line("attach"))),
            (
                "Virtual machine",
                format!("disk=$({}) && eval \"qemu-system-x86_64 $disk\"", line("qemu-disk")),
            ),
        ]
    }

    /// Newest first.
    fn shown_snapshots(&self) -> Vec<&Snapshot> {
        let rows = if self.shows_all_snapshots { usize::MAX } else { SNAPSHOT_ROWS };
        self.snapshots.iter().rev().take(rows).collect()
    }

    fn event_rows(&self) -> Vec<EventRow<'_>> {
        incident::fold(&self.events, LATEST_EVENT_ROWS)
    }

    fn directions(&self) -> [Direction; 2] {
        figures::of(self.activity.as_ref(), self.history.as_ref())
    }
}

/// The snapshots of one group.
#[derive(Debug, Template)]
#[template(path = "snapshot_group.html", whitespace = "minimize")]
pub struct SnapshotGroupPage {
    pub frame: Frame,
    pub group: SnapshotGroup,
}

/// One page of sessions.
#[derive(Debug, Template)]
#[template(path = "clients.html", whitespace = "minimize")]
pub struct ClientsPage {
    pub frame: Frame,
    /// If not empty, the list has only the sessions of this volume.
    pub volume: String,
    /// Empty on the first page.
    pub cursor: String,
    pub sessions: Page<Session>,
}

impl ClientsPage {
    fn link(&self, cursor: &str) -> String {
        link::with(&link::clients_of(&self.volume), &[("cursor", cursor)])
    }
}

/// One page of shards with their replicas.
#[derive(Debug, Template)]
#[template(path = "shards.html", whitespace = "minimize")]
pub struct ShardsPage {
    pub frame: Frame,
    /// The number of this page, starting at 0.
    pub page: usize,
    /// Whether another page follows.
    pub has_more: bool,
    /// Whether each shard has only one row.
    pub is_compact: bool,
    /// The health of the shards on this page.
    pub health: Vec<ShardHealth>,
    /// Those of them that answer, sorted by number.
    pub shards: Vec<Shard>,
}

impl ShardsPage {
    fn link(page: usize) -> String {
        let page = if page == 0 { String::new() } else { page.to_string() };
        link::with(link::SHARDS, &[("page", &page)])
    }

    fn next_link(&self) -> String {
        Self::link(self.page + 1)
    }

    fn rows(&self) -> Vec<ShardRow<'_>> {
        self.health.iter().map(|health| ShardRow::new(health, &self.shards)).collect()
    }
}

/// All nodes and load balancers.
#[derive(Debug, Template)]
#[template(path = "nodes.html", whitespace = "minimize")]
pub struct NodesPage {
    pub frame: Frame,
    pub nodes: Page<Node>,
    /// Whether all cordoned nodes can stop together.
    pub stop: StopCheck,
    pub balancers: Vec<Balancer>,
    /// `None` if the cluster has no map, or the planner does not answer.
    pub plan: Option<Plan>,
}

impl NodesPage {
    /// Whether the planner waits for the node. A drain would make it wait longer.
    fn needs_repair(&self, node: &Node) -> bool {
        let is_automatic =
            self.plan.as_ref().is_some_and(|it| it.settings.placement == nbd_api::Placement::Auto);
        is_automatic && node.reason.is_some() && !node.leaving && !node.shards.is_empty()
    }

    /// The nodes of each machine with several disks, after its name. Other nodes stand alone.
    fn machines(&self) -> Vec<(Option<&str>, &[Node])> {
        let mut groups = Vec::new();
        for nodes in self.nodes.items.chunk_by(|one, other| one.machine == other.machine) {
            let is_disk = |it: &Node, machine: &str| DiskName::of_node(&it.node, machine).is_some();
            let machine = nodes[0].machine.as_deref().filter(|machine| {
                nodes.iter().any(|it| is_disk(it, machine))
                    && nodes.iter().any(|it| it.node != *machine)
            });
            match machine {
                Some(_) => groups.push((machine, nodes)),
                None => groups.extend(nodes.chunks(1).map(|node| (None, node))),
            }
        }
        groups
    }

    /// Why the cordoned nodes must keep running. Names only the first shard, to stay short.
    fn stop_refusal(&self) -> Option<String> {
        let blocker = self.stop.blockers.iter().find(|blocker| blocker.hosted)?;
        Some(format!("without {}, {}", listed(&self.stop.nodes), blocker.reason).sentence())
    }
}

fn are_cordoned(nodes: &[Node]) -> bool {
    nodes.iter().all(|node| node.cordoned)
}

/// The running operations.
#[derive(Debug, Template)]
#[template(path = "operations.html", whitespace = "minimize")]
pub struct OperationsPage {
    pub frame: Frame,
    pub operations: Page<Operation>,
}

/// Asks for a token. The page never contains one.
#[derive(Debug, Template)]
#[template(path = "login.html", whitespace = "minimize")]
pub struct LoginPage {
    pub frame: Frame,
    /// The page to show after the login.
    pub next: String,
    /// Whether the visitor has just sent an unknown token.
    pub is_refused: bool,
}

/// A request that failed.
#[derive(Debug, Template)]
#[template(path = "problem.html", whitespace = "minimize")]
pub struct ProblemPage {
    pub frame: Frame,
    pub problem: Problem,
    /// Whether the script may ask again until the page is available. Only true for GET.
    pub may_retry: bool,
}

/// The labels that Cinderblock does not use for itself.
fn user_labels(labels: &Labels) -> Vec<(&String, &String)> {
    labels.iter().filter(|(key, _)| !key.starts_with(RESERVED_PREFIX)).collect()
}

/// The share of a node's disk that is not available for new data, in percent.
fn used_percent(node: &Node) -> Option<u128> {
    let (disk, writable) = (u128::from(node.disk?), u128::from(node.writable?));
    (disk.saturating_sub(writable) * 100).checked_div(disk)
}
