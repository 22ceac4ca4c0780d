//! The form of an action.

use askama::Template;
use nbd_api::enrolment::InvitationKind;
use nbd_api::{Problem, ProblemType, Snapshot, VolumeDetails};

use crate::action::field::{Control, Field};
use crate::format::{Number as _, Text as _};
use crate::{Action, Bulk, Frame, Upkeep, UpkeepValues};

/// What a user has entered. Each action uses some of the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FormValues {
    /// The name of a new volume, snapshot, token, client or machine.
    pub name: String,
    /// A size with its unit.
    pub size: String,
    /// Requests a second. Empty means no limit.
    pub iops_limit: String,
    /// Bytes a second, with a unit. Empty means no limit.
    pub bandwidth_limit: String,
    /// The description of a volume.
    pub description: String,
    /// One `KEY=VALUE` on each line.
    pub labels: String,
    /// The lines of `labels` when the form was opened. Only the differences are changed, because a
    /// backup may set a label meanwhile.
    pub old_labels: String,
    /// A snapshot schedule. Empty means none.
    pub schedule: String,
    /// How long deleted volumes are kept, with a unit.
    pub keep_deleted: String,
    /// The node of a new replica or leader.
    pub node: String,
    /// The new zone of a node.
    pub zone: String,
    /// `auto` or `paused`.
    pub placement: String,
    /// How long a node may be silent, with a unit.
    pub replace_after: String,
    /// The project to which a client or token is restricted.
    pub project: String,
    /// What a token allows: `reader` or `admin`.
    pub role: String,
    /// How long an invitation is valid, with a unit.
    pub valid_for: String,
    /// How many machines can join with an invitation.
    pub uses: String,
    /// Whether an invitation is for a name that is in use.
    pub replace: bool,
    /// Whether to delete a volume or snapshot that has clients.
    pub force: bool,
    /// Whether to delete a volume's snapshots with it.
    pub with_snapshots: bool,
    /// Whether to hide a snapshot that clones need, and free it with the last of them.
    pub when_unused: bool,
    /// Whether to take the snapshots of several volumes at one instant.
    pub together: bool,
    /// The idempotency key of the form, so that a double click makes one change and no error.
    pub key: String,
    /// The fields of the forms for backups, notifications and quotas.
    pub upkeep: UpkeepValues,
}

impl FormValues {
    /// Takes the values from the fields of a request, without spaces at their ends.
    pub fn parse<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Self {
        let get = |name| field(name).unwrap_or_default().trim().to_owned();
        Self {
            name: get("name"),
            size: get("size"),
            iops_limit: get("iops_limit"),
            bandwidth_limit: get("bandwidth_limit"),
            description: get("description").replace("\r\n", "\n"),
            labels: get("labels"),
            old_labels: get("old_labels"),
            schedule: get("snapshot_schedule"),
            keep_deleted: get("keep_deleted_seconds"),
            node: get("node"),
            zone: get("zone"),
            placement: get("placement"),
            replace_after: get("replace_after_seconds"),
            project: get("project"),
            role: get("role"),
            valid_for: get("seconds"),
            uses: get("uses"),
            replace: field("replace") == Some("true"),
            force: field("force") == Some("true"),
            with_snapshots: field("with_snapshots") == Some("true"),
            when_unused: field("when_unused") == Some("true"),
            together: field("together") == Some("true"),
            key: get("key"),
            upkeep: UpkeepValues::parse(get),
        }
    }

    /// The value that [`Self::parse`] has taken from this field.
    fn get(&self, field: &str) -> &str {
        let checked = |is_set| if is_set { "true" } else { "" };
        match field {
            "name" => &self.name,
            "size" => &self.size,
            "iops_limit" => &self.iops_limit,
            "bandwidth_limit" => &self.bandwidth_limit,
            "description" => &self.description,
            "labels" => &self.labels,
            "old_labels" => &self.old_labels,
            "snapshot_schedule" => &self.schedule,
            "keep_deleted_seconds" => &self.keep_deleted,
            "zone" => &self.zone,
            "placement" => &self.placement,
            "replace_after_seconds" => &self.replace_after,
            "project" => &self.project,
            "role" => &self.role,
            "seconds" => &self.valid_for,
            "uses" => &self.uses,
            "replace" => checked(self.replace),
            "force" => checked(self.force),
            "with_snapshots" => checked(self.with_snapshots),
            "together" => checked(self.together),
            "key" => &self.key,
            _ => self.upkeep.get(field),
        }
    }

    /// The lines of `labels` that are not empty.
    pub fn label_lines(&self) -> impl Iterator<Item = &str> {
        lines(&self.labels)
    }

    /// The lines of `labels` that `old_labels` lacks.
    pub fn new_label_lines(&self) -> impl Iterator<Item = &str> {
        self.label_lines().filter(|line| lines(&self.old_labels).all(|old| old != *line))
    }

    /// The keys that only `old_labels` has.
    pub fn removed_labels(&self) -> impl Iterator<Item = &str> {
        let keys = |text| lines(text).filter_map(|line| Some(line.split_once('=')?.0));
        keys(&self.old_labels).filter(move |old| keys(&self.labels).all(|key| key != *old))
    }
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Explains an action, asks for its values, and shows the command that does the same.
#[derive(Debug, Template)]
#[template(path = "form.html", whitespace = "minimize")]
pub struct FormPage {
    /// The visitor and the request.
    pub frame: Frame,
    /// The change.
    pub action: Action,
    /// The content of the fields.
    pub values: FormValues,
    /// The volume to which the action applies, if it is known.
    pub volume: Option<VolumeDetails>,
    /// The snapshot to which the action applies, if it is known.
    pub snapshot: Option<Snapshot>,
    /// The size of a new volume for which the user enters none.
    pub default_size: u64,
    /// How long a deleted volume can be undeleted.
    pub keep_deleted_seconds: u64,
    /// The nodes that could take a new replica, or the leadership.
    pub nodes: Vec<String>,
    /// Reasons to think twice.
    pub cautions: Vec<String>,
    /// Why the last attempt failed.
    pub problem: Option<Problem>,
}

impl FormPage {
    fn help(&self, field: &Field) -> String {
        match field.control {
            Control::NewSize => {
                format!("{} The default is {}.", field.help, self.default_size.bytes())
            }
            _ => field.help.to_owned(),
        }
    }

    /// The text that replaces a choice of nodes if there are none.
    const fn without_nodes(&self, field: &Field) -> Option<&'static str> {
        match field.control {
            Control::Node(text) if self.nodes.is_empty() => Some(text),
            _ => None,
        }
    }

    /// A single writer can hold a volume without a session. An older leader only refuses.
    fn has_clients(&self) -> bool {
        self.session_count() > 0
            || self.volume.as_ref().is_some_and(|it| it.holder.is_some())
            || self.problem.as_ref().is_some_and(|it| it.kind == ProblemType::VolumeAttached)
    }

    /// The sessions of the snapshot, or else of the volume. Like the next two, 0 if unknown.
    fn session_count(&self) -> u32 {
        let of_volume = self.volume.as_ref().map_or(0, |volume| volume.sessions);
        self.snapshot.as_ref().map_or(of_volume, |snapshot| snapshot.sessions)
    }

    fn snapshot_count(&self) -> u32 {
        self.volume.as_ref().map_or(0, |volume| volume.snapshots.count)
    }

    fn clone_count(&self) -> u32 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.clone_count)
    }

    /// The errors of one field, as sentences.
    fn error(&self, field: &str) -> Option<String> {
        let problem = self.problem.as_ref().filter(|it| it.kind == ProblemType::Invalid)?;
        let errors = problem.errors.iter().filter(|it| it.field.split('/').nth(1) == Some(field));
        let sentences: Vec<String> = errors.map(|error| error.detail.sentence()).collect();
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }

    /// Why the change failed, and what to do.
    fn failure(&self) -> Option<String> {
        let problem = self.problem.as_ref()?;
        let mut labelled = self.action.describe().fields.iter().filter(|it| !it.help.is_empty());
        if labelled.any(|field| self.error(field.name).is_some()) {
            return Some("Nothing was changed. Correct the marked fields.".to_owned());
        }
        let remedy = match problem.kind {
            ProblemType::VolumeExists | ProblemType::SnapshotExists | ProblemType::KeyReused => {
                " Choose another name."
            }
            ProblemType::VolumeAttached if matches!(self.action, Action::RenameVolume { .. }) => "",
            ProblemType::VolumeAttached | ProblemType::SnapshotAttached => {
                " Detach the clients, or choose to disconnect them."
            }
            ProblemType::VolumeHasSnapshots => " Choose to delete its snapshots too.",
            ProblemType::SnapshotHasClones => " Delete or flatten the clones first.",
            ProblemType::VolumeShrinks => " Enter a larger size.",
            ProblemType::Unavailable => " The change may still take effect. Check, then try again.",
            _ => "",
        };
        Some(problem.detail.sentence() + remedy)
    }
}
