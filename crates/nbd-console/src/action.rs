//! The changes that the console offers.
//!
//! Each action has one address. GET shows its form, and POST makes the change.

use nbd_api::command::Command;
use nbd_api::enrolment::InvitationKind;

use crate::form::FormValues;
use crate::link;
use crate::upkeep::{self, Upkeep};

const CREATE: &str = "/console/volumes/create";
const GROW: &str = "/console/volumes/grow";
const LIMIT: &str = "/console/volumes/limit";
const DELETE: &str = "/console/volumes/delete";
const SNAPSHOT: &str = "/console/volumes/snapshots/create";
const DELETE_SNAPSHOT: &str = "/console/volumes/snapshots/delete";
const END: &str = "/console/clients/end";
const REPLACE: &str = "/console/shards/replace";
const SPLIT: &str = "/console/shards/split";
const DRAIN: &str = "/console/nodes/drain";
const UNCORDON: &str = "/console/nodes/uncordon";
const ZONE: &str = "/console/nodes/zone";
const REMOVE: &str = "/console/nodes/remove";
pub(crate) const PLACEMENT: &str = "/console/nodes/placement";
const CANCEL: &str = "/console/operations/cancel";
const CLONE: &str = "/console/volumes/clone";
const ROLLBACK: &str = "/console/volumes/snapshots/rollback";
const FLATTEN: &str = "/console/volumes/flatten";
const EDIT: &str = "/console/volumes/edit";
const RENAME: &str = "/console/volumes/rename";
const UNDELETE: &str = "/console/volumes/deleted/undelete";
const PURGE: &str = "/console/volumes/deleted/purge";
pub(crate) const KEEP_DELETED: &str = "/console/capacity/keep-deleted";
pub(crate) const BULK_SNAPSHOT: &str = "/console/volumes/selected/snapshot";
pub(crate) const BULK_LABEL: &str = "/console/volumes/selected/label";
pub(crate) const BULK_DELETE: &str = "/console/volumes/selected/delete";
const LEADER: &str = "/console/shards/leader";
pub(crate) const ADD_MACHINE: &str = "/console/nodes/add";
pub(crate) const INVITE_CLIENT: &str = "/console/access/invite-client";
pub(crate) const INVITE_ADMIN: &str = "/console/access/invite-admin";
const REMOVE_INVITATION: &str = "/console/access/remove-invitation";
pub(crate) const CREATE_TOKEN: &str = "/console/access/create-token";
const REMOVE_TOKEN: &str = "/console/access/remove-token";
const REVOKE: &str = "/console/access/revoke";

/// A change of several volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it all")]
pub enum Bulk {
    Snapshot,
    Label,
    Delete,
}

/// A change, with the resource to which it applies. The control API validates the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the parameters of the control API")]
pub enum Action {
    CreateVolume,
    GrowVolume { name: String },
    LimitVolume { name: String },
    // The id keeps an old form from deleting a newer volume with the same name.
    DeleteVolume { name: String, id: String },
    TakeSnapshot { volume: String },
    DeleteSnapshot { volume: String, name: String, id: String },
    EndSession { id: String, shard: String },
    ReplaceReplica { shard: String, replica: String },
    SplitShard { shard: String },
    DrainNode { node: String },
    UncordonNode { node: String },
    SetZone { node: String },
    RemoveNode { node: String },
    SetPlacement,
    CancelOperation { id: String },
    CloneVolume { source: String },
    RollBack { volume: String, snapshot: String },
    FlattenVolume { name: String },
    EditVolume { name: String },
    RenameVolume { name: String },
    UndeleteVolume { name: String, id: String },
    PurgeVolume { name: String, id: String },
    KeepDeleted,
    // The id and the name of each volume.
    Bulk { change: Bulk, volumes: Vec<(String, String)> },
    MoveLeader { shard: String },
    Invite { kind: InvitationKind },
    RemoveInvitation { id: String },
    CreateToken,
    RemoveToken { name: String },
    Revoke { name: String },
    Upkeep(Upkeep),
}

impl Action {
    /// The paths of all actions.
    pub const PATHS: [&str; 45] = [
        CREATE,
        GROW,
        LIMIT,
        DELETE,
        SNAPSHOT,
        DELETE_SNAPSHOT,
        END,
        REPLACE,
        SPLIT,
        DRAIN,
        UNCORDON,
        ZONE,
        REMOVE,
        PLACEMENT,
        CANCEL,
        CLONE,
        ROLLBACK,
        FLATTEN,
        EDIT,
        RENAME,
        UNDELETE,
        PURGE,
        KEEP_DELETED,
        BULK_SNAPSHOT,
        BULK_LABEL,
        BULK_DELETE,
        LEADER,
        ADD_MACHINE,
        INVITE_CLIENT,
        INVITE_ADMIN,
        REMOVE_INVITATION,
        CREATE_TOKEN,
        REMOVE_TOKEN,
        REVOKE,
        upkeep::RESTORE,
        upkeep::ADD_JOB,
        upkeep::RUN_JOB,
        upkeep::REMOVE_JOB,
        upkeep::ADD_REPOSITORY,
        upkeep::REMOVE_REPOSITORY,
        upkeep::ADD_RECEIVER,
        upkeep::TEST_RECEIVER,
        upkeep::REMOVE_RECEIVER,
        upkeep::PAUSE,
        upkeep::SET_QUOTA,
    ];

    /// The action at `path`. `parameter` gives all values of a name. Returns `None` if the path is
    /// unknown or a parameter is missing.
    pub fn parse<'a>(path: &str, parameter: impl Fn(&'static str) -> Vec<&'a str>) -> Option<Self> {
        let get =
            |name| parameter(name).into_iter().find(|value| !value.is_empty()).map(str::to_owned);
        let bulk = |change| {
            let selected =
                parameter("selected").into_iter().map(|it| it.split_once(' ').unwrap_or(("", it)));
            Self::Bulk {
                change,
                volumes: selected.map(|(id, name)| (id.to_owned(), name.to_owned())).collect(),
            }
        };
        Some(match path {
            CREATE => Self::CreateVolume,
            GROW => Self::GrowVolume { name: get("name")? },
            LIMIT => Self::LimitVolume { name: get("name")? },
            DELETE => Self::DeleteVolume { name: get("name")?, id: get("id")? },
            SNAPSHOT => Self::TakeSnapshot { volume: get("volume")? },
            DELETE_SNAPSHOT => {
                Self::DeleteSnapshot { volume: get("volume")?, name: get("name")?, id: get("id")? }
            }
            END => Self::EndSession { id: get("id")?, shard: get("shard")? },
            REPLACE => Self::ReplaceReplica { shard: get("shard")?, replica: get("replica")? },
            SPLIT => Self::SplitShard { shard: get("shard")? },
            DRAIN => Self::DrainNode { node: get("node")? },
            UNCORDON => Self::UncordonNode { node: get("node")? },
            ZONE => Self::SetZone { node: get("node")? },
            REMOVE => Self::RemoveNode { node: get("node")? },
            PLACEMENT => Self::SetPlacement,
            CANCEL => Self::CancelOperation { id: get("id")? },
            CLONE => Self::CloneVolume { source: get("source")? },
            ROLLBACK => Self::RollBack { volume: get("volume")?, snapshot: get("snapshot")? },
            FLATTEN => Self::FlattenVolume { name: get("volume")? },
            EDIT => Self::EditVolume { name: get("volume")? },
            RENAME => Self::RenameVolume { name: get("volume")? },
            UNDELETE => Self::UndeleteVolume { name: get("volume")?, id: get("id")? },
            PURGE => Self::PurgeVolume { name: get("volume")?, id: get("id")? },
            KEEP_DELETED => Self::KeepDeleted,
            BULK_SNAPSHOT => bulk(Bulk::Snapshot),
            BULK_LABEL => bulk(Bulk::Label),
            BULK_DELETE => bulk(Bulk::Delete),
            LEADER => Self::MoveLeader { shard: get("shard")? },
            ADD_MACHINE => Self::Invite { kind: InvitationKind::Machine },
            INVITE_CLIENT => Self::Invite { kind: InvitationKind::Client },
            INVITE_ADMIN => Self::Invite { kind: InvitationKind::Admin },
            REMOVE_INVITATION => Self::RemoveInvitation { id: get("id")? },
            CREATE_TOKEN => Self::CreateToken,
            REMOVE_TOKEN => Self::RemoveToken { name: get("name")? },
            REVOKE => Self::Revoke { name: get("name")? },
            _ => Self::Upkeep(Upkeep::parse(path, get)?),
        })
    }

    /// The address of the action.
    #[must_use]
    pub fn link(&self) -> String {
        match self {
            Self::CreateVolume => create_link(),
            Self::GrowVolume { name } => grow_link(name),
            Self::LimitVolume { name } => limit_link(name),
            Self::DeleteVolume { name, id } => delete_link(name, id),
            Self::TakeSnapshot { volume } => snapshot_link(volume),
            Self::DeleteSnapshot { volume, name, id } => delete_snapshot_link(volume, name, id),
            Self::EndSession { id, shard } => end_link(id, shard),
            Self::ReplaceReplica { shard, replica } => replace_link(shard, replica),
            Self::SplitShard { shard } => split_link(shard),
            Self::DrainNode { node } => drain_link(node),
            Self::UncordonNode { node } => uncordon_link(node),
            Self::SetZone { node } => zone_link(node),
            Self::RemoveNode { node } => remove_link(node),
            Self::SetPlacement => PLACEMENT.to_owned(),
            Self::CancelOperation { id } => cancel_link(id),
            Self::CloneVolume { source } => clone_link(source),
            Self::RollBack { volume, snapshot } => rollback_link(volume, snapshot),
            Self::FlattenVolume { name } => flatten_link(name),
            Self::EditVolume { name } => edit_link(name),
            Self::RenameVolume { name } => rename_link(name),
            Self::UndeleteVolume { name, id } => undelete_link(name, id),
            Self::PurgeVolume { name, id } => purge_link(name, id),
            Self::KeepDeleted => KEEP_DELETED.to_owned(),
            Self::Bulk { change, volumes } => {
                let path = [BULK_SNAPSHOT, BULK_LABEL, BULK_DELETE][*change as usize].to_owned();
                let add = |link: String, (id, name): &_| {
                    link::with(&link, &[("selected", &format!("{id} {name}"))])
                };
                volumes.iter().fold(path, add)
            }
            Self::MoveLeader { shard } => leader_link(shard),
            Self::Invite { kind: InvitationKind::Machine } => ADD_MACHINE.to_owned(),
            Self::Invite { kind: InvitationKind::Client } => INVITE_CLIENT.to_owned(),
            Self::Invite { kind: InvitationKind::Admin } => INVITE_ADMIN.to_owned(),
            Self::RemoveInvitation { id } => remove_invitation_link(id),
            Self::CreateToken => CREATE_TOKEN.to_owned(),
            Self::RemoveToken { name } => remove_token_link(name),
            Self::Revoke { name } => revoke_link(name),
            Self::Upkeep(change) => change.link(),
        }
    }

    /// The page that shows the result of the change, with a notice.
    #[must_use]
    pub fn result_link(&self, values: &FormValues) -> String {
        let (page, done) = match self {
            Self::CreateVolume | Self::CloneVolume { .. } => {
                (link::volume(&values.name), "created")
            }
            Self::GrowVolume { name } => (link::volume(name), "grown"),
            Self::LimitVolume { name } => (link::volume(name), "limited"),
            Self::DeleteVolume { .. } => (link::VOLUMES.to_owned(), "deleted"),
            Self::TakeSnapshot { volume } => (link::volume(volume), "snapshot-taken"),
            Self::DeleteSnapshot { volume, .. } => (link::volume(volume), "snapshot-deleted"),
            Self::EndSession { .. } => (link::CLIENTS.to_owned(), "ended"),
            Self::ReplaceReplica { .. } => (link::OPERATIONS.to_owned(), "replacing"),
            Self::SplitShard { .. } => (link::SHARDS.to_owned(), "split"),
            Self::DrainNode { .. } => (link::NODES.to_owned(), "draining"),
            Self::UncordonNode { .. } => (link::NODES.to_owned(), "uncordoned"),
            Self::SetZone { .. } => (link::NODES.to_owned(), "zone-set"),
            Self::RemoveNode { .. } => (link::NODES.to_owned(), "removing"),
            Self::SetPlacement => (link::NODES.to_owned(), "placement-set"),
            Self::CancelOperation { .. } => (link::OPERATIONS.to_owned(), "cancelled"),

            Self::RollBack { volume, .. } => (link::volume(volume), "rolled-back"),
            Self::FlattenVolume { name } => (link::volume(name), "flattening"),
            Self::EditVolume { name } => (link::volume(name), "changed"),
            Self::RenameVolume { .. } => (link::volume(&values.name), "renamed"),
            Self::UndeleteVolume { .. } => (link::volume(&values.name), "undeleted"),
            Self::PurgeVolume { .. } => (link::DELETED.to_owned(), "purged"),
            Self::KeepDeleted => (link::DELETED.to_owned(), "keeping"),
            Self::Bulk { change: Bulk::Snapshot, .. } if values.together => {
                (link::VOLUMES.to_owned(), "group-taken")
            }
            Self::Bulk { .. } => (link::VOLUMES.to_owned(), "all-done"),
            Self::MoveLeader { shard } => (link::shard(shard), "leader-moved"),
            Self::Invite { .. } | Self::CreateToken => (link::ACCESS.to_owned(), "granted"),
            Self::RemoveInvitation { .. } => (link::ACCESS.to_owned(), "uninvited"),
            Self::RemoveToken { .. } | Self::Revoke { .. } => (link::ACCESS.to_owned(), "revoked"),
            Self::Upkeep(change) => change.result(values),
        };
        link::with(&page, &[("done", done)])
    }

    /// The notice for the parameter `done` of a [result link](Self::result_link). The texts are
    /// fixed, so that a link cannot put its own words on the page.
    #[must_use]
    pub fn notice(done: &str) -> Option<&'static str> {
        Some(match done {
            "created" => "The volume was created.",
            "grown" => "The volume has its new size.",
            "limited" => "The volume has its new limits.",
            "deleted" => "The volume was deleted.",
            "snapshot-taken" => "The snapshot was taken.",
            "group-taken" => "The snapshots were taken at one instant.",
            "snapshot-deleted" => "The snapshot was deleted.",
            "ended" => "The session was ended.",
            "replacing" => "The replacement has started. It leaves this list when it is complete.",
            "split" => "The shard was split. The new shard is the last in this list.",
            "draining" => "The node is cordoned, and its shards are moving to other leaders.",
            "uncordoned" => "The node may lead shards again.",
            "zone-set" => "The node has its new zone.",
            "removing" => {
                "The removal has started. Keep the node running until it leaves this list."
            }
            "placement-set" => "The settings of placement were changed.",
            "cancelled" => "The operation was cancelled.",
            "rolled-back" => {
                "The volume was rolled back. Its newest snapshot has the earlier content."
            }
            "flattening" => "The flatten has started.",
            "changed" => "The volume was changed.",
            "renamed" => "The volume has its new name.",
            "undeleted" => "The volume is back.",
            "purged" => "The volume is gone for good.",
            "keeping" => "The new time applies to volumes that are deleted from now on.",
            "all-done" => "The change is done for each selected volume that still had its name.",
            "leader-moved" => "The shard has its new leader.",
            "granted" => "The new entry is in its list, without its secret.",
            "uninvited" => "The invitation was removed.",
            "revoked" => "All processes have confirmed the revocation.",
            _ => return Upkeep::notice(done),
        })
    }

    /// The page to which a user returns without making the change.
    pub(crate) fn back_link(&self) -> String {
        match self {
            Self::GrowVolume { name }
            | Self::LimitVolume { name }
            | Self::FlattenVolume { name }
            | Self::EditVolume { name }
            | Self::RenameVolume { name }
            | Self::CloneVolume { source: name }
            | Self::RollBack { volume: name, .. }
            | Self::DeleteVolume { name, .. } => link::volume(name),
            Self::TakeSnapshot { volume } | Self::DeleteSnapshot { volume, .. } => {
                link::volume(volume)
            }
            Self::CreateVolume | Self::Bulk { .. } => link::VOLUMES.to_owned(),
            Self::UndeleteVolume { .. } | Self::PurgeVolume { .. } | Self::KeepDeleted => {
                link::DELETED.to_owned()
            }
            Self::EndSession { .. } => link::CLIENTS.to_owned(),
            Self::ReplaceReplica { .. } | Self::SplitShard { .. } | Self::MoveLeader { .. } => {
                link::SHARDS.to_owned()
            }
            Self::DrainNode { .. }
            | Self::UncordonNode { .. }
            | Self::SetZone { .. }
            | Self::RemoveNode { .. }
            | Self::Invite { kind: InvitationKind::Machine }
            | Self::SetPlacement => link::NODES.to_owned(),
            Self::Invite { .. }
            | Self::RemoveInvitation { .. }
            | Self::CreateToken
            | Self::RemoveToken { .. }
            | Self::Revoke { .. } => link::ACCESS.to_owned(),
            Self::CancelOperation { .. } => link::OPERATIONS.to_owned(),
            Self::Upkeep(change) => change.back_link(),
        }
    }

    /// The commands that make the same change. Required values that are empty become placeholders.
    pub(crate) fn commands(&self, values: &FormValues) -> Vec<Command> {
        let labelled = |command| {
            values.new_label_lines().fold(command, |it: Command, line| it.option("--label", line))
        };
        vec![match self {
            Self::CreateVolume => {
                let command = Command::new("volume create", &[or(&values.name, "NAME")])
                    .option("--size", &values.size)
                    .option("--description", &values.description);
                values.label_lines().fold(command, |command, line| command.option("--label", line))
            }
            Self::GrowVolume { name } => {
                Command::new("volume grow", &[name, or(&values.size, "SIZE")])
            }
            Self::LimitVolume { name } => Command::new("volume set", &[name])
                .option("--iops", or(&values.iops_limit, "0"))
                .option("--bandwidth", or(&values.bandwidth_limit, "0")),
            Self::DeleteVolume { name, .. } => Command::new("volume rm", &[name])
                .flag("--with-snapshots", values.with_snapshots)
                .flag("--when-unused", values.with_snapshots && values.when_unused)
                .flag("--force", values.force),
            Self::TakeSnapshot { volume } => {
                let arguments = [volume.as_str(), &values.name];
                let given = if values.name.is_empty() { &arguments[..1] } else { &arguments };
                let command = Command::new("snapshot create", given);
                values.label_lines().fold(command, |command, line| command.option("--label", line))
            }
            Self::DeleteSnapshot { volume, name, .. } => {
                Command::new("snapshot rm", &[&format!("{volume}@{name}")])
                    .flag("--when-unused", values.when_unused)
                    .flag("--force", values.force)
            }
            Self::EndSession { id, shard } => {
                Command::new("session end", &[id]).option("--shard", shard)
            }
            Self::ReplaceReplica { shard, replica } => {
                Command::new("shard replace", &[shard, replica, or(&values.node, "NODE")])
            }
            Self::SplitShard { shard } => Command::new("shard split", &[shard]),
            Self::DrainNode { node } => Command::new("node drain", &[node]),
            Self::UncordonNode { node } => Command::new("node uncordon", &[node]),
            Self::SetZone { node } => {
                Command::new("node set", &[node]).option("--zone", or(&values.zone, "ZONE"))
            }
            Self::RemoveNode { node } => Command::new("node remove", &[node]),
            Self::SetPlacement => Command::new("cluster set", &[])
                .option("--placement", &values.placement)
                .option("--replace-after", &values.replace_after),
            Self::CancelOperation { id } => Command::new("operation cancel", &[id]),
            Self::CloneVolume { source } => {
                Command::new("volume clone", &[source, or(&values.name, "NAME")])
            }
            Self::RollBack { volume, snapshot } => {
                Command::new("volume rollback", &[&format!("{volume}@{snapshot}")])
                    .flag("--force", values.force)
            }
            Self::FlattenVolume { name } => Command::new("volume flatten", &[name]),
            Self::EditVolume { name } => {
                let command = Command::new("volume set", &[name])
                    .option("--description", &values.description)
                    .flag("--description ''", values.description.is_empty())
                    .option("--snapshots", or(&values.schedule, "none"));
                values
                    .removed_labels()
                    .fold(labelled(command), |it, key| it.option("--unlabel", key))
            }
            Self::RenameVolume { name } => {
                Command::new("volume rename", &[name, or(&values.name, "NEW")])
            }
            Self::UndeleteVolume { name, id } => Command::new("volume undelete", &[name])
                .option("--id", id)
                .option("--as", if values.name == *name { "" } else { &values.name }),
            Self::PurgeVolume { name, id } => {
                Command::new("volume purge", &[name]).option("--id", id)
            }
            Self::KeepDeleted => Command::new("cluster set", &[])
                .option("--keep-deleted", or(&values.keep_deleted, "TIME")),
            Self::MoveLeader { shard } => {
                Command::new("shard transfer", &[shard, or(&values.node, "NODE")])
            }
            Self::Invite { kind } => {
                let arguments = [kind.as_str(), or(&values.name, "NAME")];
                let is_unnamed = *kind == InvitationKind::Machine && values.name.is_empty();
                Command::new("invite", if is_unnamed { &arguments[..1] } else { &arguments[..] })
                    .option("--project", &values.project)
                    .option("--for", &values.valid_for)
                    .option("--uses", &values.uses)
                    .flag("--replace", values.replace)
            }
            Self::RemoveInvitation { id } => Command::new("invite rm", &[id]),
            Self::CreateToken => Command::new(
                "token create",
                &[or(&values.role, "reader"), or(&values.name, "NAME")],
            )
            .option("--project", &values.project),
            Self::RemoveToken { name } => Command::new("token rm", &[name]),
            Self::Revoke { name } => Command::new("ca revoke", &[name]),
            Self::Upkeep(change) => change.command(values),
            Self::Bulk { change: Bulk::Snapshot, volumes } if values.together => {
                let mut words = vec![or(&values.name, "NAME")];
                words.extend(volumes.iter().map(|(_, name)| name.as_str()));
                Command::new("snapshot group", &words)
            }
            Self::Bulk { change, volumes } => {
                let command = |(_, name): &(_, String)| match change {
                    Bulk::Snapshot => {
                        Command::new("snapshot create", &[name, or(&values.name, "NAME")])
                    }
                    Bulk::Label => labelled(Command::new("volume set", &[name])),
                    Bulk::Delete => Command::new("volume rm", &[name])
                        .flag("--with-snapshots", values.with_snapshots)
                        .flag("--force", values.force),
                };
                return volumes.iter().map(command).collect();
            }
        }]
    }
}

pub(crate) fn or<'a>(value: &'a str, placeholder: &'a str) -> &'a str {
    if value.is_empty() { placeholder } else { value }
}

pub(crate) fn create_link() -> String {
    CREATE.to_owned()
}

pub(crate) fn grow_link(name: &str) -> String {
    link::with(GROW, &[("name", name)])
}

pub(crate) fn limit_link(name: &str) -> String {
    link::with(LIMIT, &[("name", name)])
}

pub(crate) fn delete_link(name: &str, id: &str) -> String {
    link::with(DELETE, &[("name", name), ("id", id)])
}

pub(crate) fn snapshot_link(volume: &str) -> String {
    link::with(SNAPSHOT, &[("volume", volume)])
}

pub(crate) fn delete_snapshot_link(volume: &str, name: &str, id: &str) -> String {
    link::with(DELETE_SNAPSHOT, &[("volume", volume), ("name", name), ("id", id)])
}

pub(crate) fn end_link(id: &str, shard: impl ToString) -> String {
    link::with(END, &[("id", id), ("shard", &shard.to_string())])
}

pub(crate) fn replace_link(shard: impl ToString, replica: impl ToString) -> String {
    link::with(REPLACE, &[("shard", &shard.to_string()), ("replica", &replica.to_string())])
}

pub(crate) fn split_link(shard: impl ToString) -> String {
    link::with(SPLIT, &[("shard", &shard.to_string())])
}

pub(crate) fn drain_link(node: &str) -> String {
    link::with(DRAIN, &[("node", node)])
}

pub(crate) fn uncordon_link(node: &str) -> String {
    link::with(UNCORDON, &[("node", node)])
}

pub(crate) fn zone_link(node: &str) -> String {
    link::with(ZONE, &[("node", node)])
}

pub(crate) fn remove_link(node: &str) -> String {
    link::with(REMOVE, &[("node", node)])
}

pub(crate) fn cancel_link(id: &str) -> String {
    link::with(CANCEL, &[("id", id)])
}

pub(crate) fn clone_link(source: &str) -> String {
    link::with(CLONE, &[("source", source)])
}

pub(crate) fn rollback_link(volume: &str, snapshot: &str) -> String {
    link::with(ROLLBACK, &[("volume", volume), ("snapshot", snapshot)])
}

pub(crate) fn flatten_link(volume: &str) -> String {
    link::with(FLATTEN, &[("volume", volume)])
}

pub(crate) fn edit_link(volume: &str) -> String {
    link::with(EDIT, &[("volume", volume)])
}

pub(crate) fn rename_link(volume: &str) -> String {
    link::with(RENAME, &[("volume", volume)])
}

pub(crate) fn undelete_link(volume: &str, id: &str) -> String {
    link::with(UNDELETE, &[("volume", volume), ("id", id)])
}

pub(crate) fn purge_link(volume: &str, id: &str) -> String {
    link::with(PURGE, &[("volume", volume), ("id", id)])
}

pub(crate) fn leader_link(shard: impl ToString) -> String {
    link::with(LEADER, &[("shard", &shard.to_string())])
}

pub(crate) fn remove_invitation_link(id: &str) -> String {
    link::with(REMOVE_INVITATION, &[("id", id)])
}

pub(crate) fn remove_token_link(name: &str) -> String {
    link::with(REMOVE_TOKEN, &[("name", name)])
}

pub(crate) fn revoke_link(name: &str) -> String {
    link::with(REVOKE, &[("name", name)])
}
