//! The form of an action.

use askama::Template;
use nbd_api::command::Command;
use nbd_api::enrolment::InvitationKind;
use nbd_api::{Problem, ProblemType, Snapshot, VolumeDetails};

use crate::format::{Number as _, Text as _};
use crate::upkeep::fields::Control;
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
    /// The text of the button.
    const fn verb(&self) -> &'static str {
        match &self.action {
            Action::CreateVolume => "Create volume",
            Action::GrowVolume { .. } => "Grow volume",
            Action::LimitVolume { .. } => "Set limits",
            Action::DeleteVolume { .. } => "Delete volume",
            Action::TakeSnapshot { .. } => "Take snapshot",
            Action::DeleteSnapshot { .. } => "Delete snapshot",
            Action::CloneVolume { .. } => "Clone",
            Action::RollBack { .. } => "Roll back",
            Action::FlattenVolume { .. } => "Flatten volume",
            Action::EditVolume { .. } => "Edit volume",
            Action::RenameVolume { .. } => "Rename volume",
            Action::UndeleteVolume { .. } => "Undelete volume",
            Action::PurgeVolume { .. } => "Purge volume",
            Action::KeepDeleted => "Keep deleted volumes",
            Action::Bulk { change: Bulk::Snapshot, .. } => "Take snapshots",
            Action::Bulk { change: Bulk::Label, .. } => "Set labels",
            Action::Bulk { change: Bulk::Delete, .. } => "Delete",
            Action::MoveLeader { .. } => "Move leader",
            Action::EndSession { .. } => "End session",
            Action::ReplaceReplica { .. } => "Replace replica",
            Action::SplitShard { .. } => "Split shard",
            Action::DrainNode { .. } => "Drain node",
            Action::UncordonNode { .. } => "Uncordon node",
            Action::SetZone { .. } => "Set zone",
            Action::RemoveNode { .. } => "Remove node",
            Action::SetPlacement => "Change placement",
            Action::CancelOperation { .. } => "Cancel operation",
            Action::Invite { .. } => "Create invitation",
            Action::RemoveInvitation { .. } => "Remove invitation",
            Action::CreateToken => "Create token",
            Action::RemoveToken { .. } => "Remove token",
            Action::Revoke { .. } => "Revoke",
            Action::Upkeep(change) => change.verb(),
        }
    }

    fn title(&self) -> String {
        let object = match &self.action {
            Action::CreateVolume => return "Create a volume".to_owned(),
            Action::Invite { kind: InvitationKind::Machine } => return "Add a machine".to_owned(),
            Action::Invite { kind: InvitationKind::Client } => return "Invite a client".to_owned(),
            Action::Invite { kind: InvitationKind::Admin } => return "Invite an admin".to_owned(),
            Action::CreateToken => return "Create a token".to_owned(),
            Action::Upkeep(change) => return change.title(),
            Action::GrowVolume { name }
            | Action::DeleteVolume { name, .. }
            | Action::CloneVolume { source: name }
            | Action::FlattenVolume { name }
            | Action::EditVolume { name }
            | Action::RenameVolume { name }
            | Action::RemoveToken { name }
            | Action::Revoke { name }
            | Action::UndeleteVolume { name, .. }
            | Action::PurgeVolume { name, .. } => name.short(),
            Action::RollBack { volume, snapshot } => {
                format!("to {}", format!("{volume}@{snapshot}").short())
            }
            Action::Bulk { change: Bulk::Delete, volumes } => volumes.len().counted("volume"),
            Action::Bulk { volumes, .. } => format!("of {}", volumes.len().counted("volume")),
            Action::MoveLeader { shard } => format!("of shard {}", shard.short()),
            Action::TakeSnapshot { volume } | Action::LimitVolume { name: volume } => {
                format!("of {}", volume.short())
            }
            Action::DeleteSnapshot { volume, name, .. } => format!("{volume}@{name}").short(),
            Action::EndSession { id, .. }
            | Action::CancelOperation { id }
            | Action::RemoveInvitation { id } => id.short(),
            Action::DrainNode { node }
            | Action::UncordonNode { node }
            | Action::RemoveNode { node } => node.short(),
            Action::SplitShard { shard } => shard.short(),
            Action::SetZone { node } => format!("of {}", node.short()),
            Action::SetPlacement | Action::KeepDeleted => return self.verb().to_owned(),
            Action::ReplaceReplica { shard, replica } => {
                format!("{replica} of shard {shard}").short()
            }
        };
        format!("{} {object}", self.verb())
    }

    const fn is_destructive(&self) -> bool {
        matches!(
            self.action,
            Action::DeleteVolume { .. }
                | Action::DeleteSnapshot { .. }
                | Action::EndSession { .. }
                | Action::RemoveNode { .. }
                | Action::RemoveToken { .. }
                | Action::Revoke { .. }
                | Action::PurgeVolume { .. }
                | Action::Bulk { change: Bulk::Delete, .. }
                | Action::Upkeep(
                    Upkeep::RemoveJob { .. }
                        | Upkeep::RemoveRepository { .. }
                        | Upkeep::RemoveReceiver { .. }
                )
        )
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

    fn command(&self) -> String {
        let line = |command: Command| command.line(self.frame.server.as_deref());
        Vec::from_iter(self.action.commands(&self.values).into_iter().map(line)).join("\n")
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
        let fields = [
            "name",
            "size",
            "description",
            "labels",
            "node",
            "iops_limit",
            "bandwidth_limit",
            "zone",
            "replace_after_seconds",
            "keep_deleted_seconds",
            "snapshot_schedule",
            "project",
            "role",
            "seconds",
            "uses",
        ];
        let is_marked = match &self.action {
            Action::Upkeep(change) => {
                change.fields().iter().any(|it| self.error(it.name).is_some())
            }
            _ => fields.iter().any(|field| self.error(field).is_some()),
        };
        if is_marked {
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
