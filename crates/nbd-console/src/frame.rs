//! What all pages have in common: the header, the notice and the footer.

use nbd_api::{CopyKind, HealthStatus, Labels, Timestamp};

use crate::format::{HasStatus as _, Status, Time as _};
use crate::link;

/// The visitor and the request for which a page is rendered.
#[derive(Debug, Clone, Default)]
pub struct Frame {
    /// The cluster's name. Empty for a visitor who may not see it.
    pub cluster: String,
    /// The owner of the visitor's token or certificate. `None` for an anonymous visitor.
    pub user: Option<String>,
    /// Whether the visitor may see the cluster.
    pub may_read: bool,
    /// Whether the visitor may make changes. Other visitors see no buttons.
    pub may_change: bool,
    /// Whether the visitor is restricted to a project, and thus sees no page about the cluster.
    pub has_project: bool,
    /// Whether the visitor has logged in. A certificate identifies a visitor without a login.
    pub may_log_out: bool,
    /// The path of the request.
    pub path: String,
    /// The address of the control API as the visitor knows it, such as `http://10.0.0.5:8090`.
    pub server: Option<String>,
    /// The address of Grafana, if it is configured.
    pub grafana: Option<String>,
    /// Confirms the change that led to this page.
    pub notice: Option<&'static str>,
    /// The health of the cluster. `None` on pages that have not asked for it.
    pub health: Option<HealthStatus>,
    /// Whether the overview shows a warning.
    pub has_warnings: bool,
    /// The version of the control API, with its commit.
    pub version: &'static str,
    /// The time of the request.
    pub now: Timestamp,
}

/// An entry of the navigation.
pub(crate) struct Section {
    pub(crate) title: &'static str,
    pub(crate) path: &'static str,
    pub(crate) is_current: bool,
}

impl Frame {
    /// The age of the last backup of a volume with these labels.
    pub(crate) fn backup_age(&self, labels: &Labels) -> Option<String> {
        Some(CopyKind::Backup.last(labels)?.age(&self.now))
    }

    /// The age of the last standby copy of a volume with these labels.
    pub(crate) fn standby_age(&self, labels: &Labels) -> Option<String> {
        Some(CopyKind::Mirror.last(labels)?.age(&self.now))
    }

    pub(crate) fn sections(&self) -> impl Iterator<Item = Section> {
        let sections = [
            ("Overview", link::START),
            ("Volumes", link::VOLUMES),
            ("Backups", link::BACKUPS),
            ("Clients", link::CLIENTS),
            ("Shards", link::SHARDS),
            ("Nodes", link::NODES),
            ("Capacity", link::CAPACITY),
            ("History", link::HISTORY),
            ("Events", link::EVENTS),
            ("Operations", link::OPERATIONS),
            ("Notifications", link::NOTIFICATIONS),
            ("Projects", link::PROJECTS),
            ("Access", link::ACCESS),
        ];
        let is_shown =
            |path| !self.has_project || (path != link::START && link::is_for_projects(path));
        sections.into_iter().filter(move |(_, path)| is_shown(*path)).map(|(title, path)| {
            let is_below = path != link::START && link::is_within(&self.path, path);
            Section { title, path, is_current: is_below || self.path == path }
        })
    }

    /// The health for the header and the title.
    pub(crate) fn status(&self) -> Option<Status> {
        Some(match self.health? {
            HealthStatus::Ok if self.has_warnings => Status { class: "warn", word: "Warning" },
            health => health.status(),
        })
    }

    /// The time of day, so that a reader without JavaScript sees how old the page is.
    pub(crate) fn clock(&self) -> String {
        self.now.strftime("%H:%M:%S UTC").to_string()
    }
}
