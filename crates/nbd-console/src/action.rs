//! The changes that the console offers.
//!
//! Each action has one address. GET shows its form, and POST makes the change. One function in the
//! module of its resource returns its [`Description`]. `templates/form.html` explains the change.

pub(crate) mod access;
pub(crate) mod cluster;
pub(crate) mod description;
pub(crate) mod field;
pub(crate) mod upkeep;
pub(crate) mod volumes;

use nbd_api::enrolment::InvitationKind;

use self::description::Description;
use self::upkeep::Upkeep;
use crate::form::FormValues;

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

/// The parameters of an address.
struct Query<'a>(&'a dyn Fn(&'static str) -> Vec<String>);

impl Query<'_> {
    fn get(&self, name: &'static str) -> Option<String> {
        (self.0)(name).into_iter().find(|value| !value.is_empty())
    }

    fn bulk(&self, change: Bulk) -> Action {
        let split = |selected: String| match selected.split_once(' ') {
            Some((id, name)) => (id.to_owned(), name.to_owned()),
            None => (String::new(), selected),
        };
        Action::Bulk { change, volumes: (self.0)("selected").into_iter().map(split).collect() }
    }
}

/// A path, and how its parameters give the action.
type Route = (&'static str, fn(&Query<'_>) -> Option<Action>);

const ROUTES: [Route; 48] = [
    (volumes::CREATE, |_| Some(Action::CreateVolume)),
    (volumes::GROW, |it| Some(Action::GrowVolume { name: it.get("name")? })),
    (volumes::LIMIT, |it| Some(Action::LimitVolume { name: it.get("name")? })),
    (volumes::DELETE, |it| Some(Action::DeleteVolume { name: it.get("name")?, id: it.get("id")? })),
    (volumes::SNAPSHOT, |it| Some(Action::TakeSnapshot { volume: it.get("volume")? })),
    (volumes::DELETE_SNAPSHOT, |it| {
        Some(Action::DeleteSnapshot {
            volume: it.get("volume")?,
            name: it.get("name")?,
            id: it.get("id")?,
        })
    }),
    (cluster::END, |it| Some(Action::EndSession { id: it.get("id")?, shard: it.get("shard")? })),
    (cluster::REPLACE, |it| {
        Some(Action::ReplaceReplica { shard: it.get("shard")?, replica: it.get("replica")? })
    }),
    (cluster::SPLIT, |it| Some(Action::SplitShard { shard: it.get("shard")? })),
    (cluster::DRAIN, |it| Some(Action::DrainNode { node: it.get("node")? })),
    (cluster::UNCORDON, |it| Some(Action::UncordonNode { node: it.get("node")? })),
    (cluster::ZONE, |it| Some(Action::SetZone { node: it.get("node")? })),
    (cluster::REMOVE, |it| Some(Action::RemoveNode { node: it.get("node")? })),
    (cluster::PLACEMENT, |_| Some(Action::SetPlacement)),
    (cluster::CANCEL, |it| Some(Action::CancelOperation { id: it.get("id")? })),
    (volumes::CLONE, |it| Some(Action::CloneVolume { source: it.get("source")? })),
    (volumes::ROLLBACK, |it| {
        Some(Action::RollBack { volume: it.get("volume")?, snapshot: it.get("snapshot")? })
    }),
    (volumes::FLATTEN, |it| Some(Action::FlattenVolume { name: it.get("volume")? })),
    (volumes::EDIT, |it| Some(Action::EditVolume { name: it.get("volume")? })),
    (volumes::RENAME, |it| Some(Action::RenameVolume { name: it.get("volume")? })),
    (volumes::UNDELETE, |it| {
        Some(Action::UndeleteVolume { name: it.get("volume")?, id: it.get("id")? })
    }),
    (volumes::PURGE, |it| Some(Action::PurgeVolume { name: it.get("volume")?, id: it.get("id")? })),
    (volumes::KEEP_DELETED, |_| Some(Action::KeepDeleted)),
    (volumes::BULK_SNAPSHOT, |it| Some(it.bulk(Bulk::Snapshot))),
    (volumes::BULK_LABEL, |it| Some(it.bulk(Bulk::Label))),
    (volumes::BULK_DELETE, |it| Some(it.bulk(Bulk::Delete))),
    (cluster::LEADER, |it| Some(Action::MoveLeader { shard: it.get("shard")? })),
    (access::ADD_MACHINE, |_| Some(Action::Invite { kind: InvitationKind::Machine })),
    (access::INVITE_CLIENT, |_| Some(Action::Invite { kind: InvitationKind::Client })),
    (access::INVITE_ADMIN, |_| Some(Action::Invite { kind: InvitationKind::Admin })),
    (access::REMOVE_INVITATION, |it| Some(Action::RemoveInvitation { id: it.get("id")? })),
    (access::CREATE_TOKEN, |_| Some(Action::CreateToken)),
    (access::REMOVE_TOKEN, |it| Some(Action::RemoveToken { name: it.get("name")? })),
    (access::REVOKE, |it| Some(Action::Revoke { name: it.get("name")? })),
    (upkeep::RESTORE, |it| {
        Some(Action::Upkeep(Upkeep::Restore {
            repository: it.get("repository")?,
            volume: it.get("volume")?,
            id: it.get("id")?,
        }))
    }),
    (upkeep::OVERWRITE, |it| {
        Some(Action::Upkeep(Upkeep::Overwrite {
            repository: it.get("repository")?,
            volume: it.get("volume")?,
            id: it.get("id")?,
        }))
    }),
    (upkeep::BACK_UP, |it| Some(Action::Upkeep(Upkeep::BackUp { volume: it.get("volume")? }))),
    (upkeep::EDIT_JOB, |it| Some(Action::Upkeep(Upkeep::EditJob { name: it.get("name")? }))),
    (upkeep::ADD_JOB, |_| Some(Action::Upkeep(Upkeep::AddJob))),
    (upkeep::RUN_JOB, |it| Some(Action::Upkeep(Upkeep::RunJob { name: it.get("name")? }))),
    (upkeep::REMOVE_JOB, |it| Some(Action::Upkeep(Upkeep::RemoveJob { name: it.get("name")? }))),
    (upkeep::ADD_REPOSITORY, |_| Some(Action::Upkeep(Upkeep::AddRepository))),
    (upkeep::REMOVE_REPOSITORY, |it| {
        Some(Action::Upkeep(Upkeep::RemoveRepository { name: it.get("name")? }))
    }),
    (upkeep::ADD_RECEIVER, |_| Some(Action::Upkeep(Upkeep::AddReceiver))),
    (upkeep::TEST_RECEIVER, |it| {
        Some(Action::Upkeep(Upkeep::TestReceiver { name: it.get("name")? }))
    }),
    (upkeep::REMOVE_RECEIVER, |it| {
        Some(Action::Upkeep(Upkeep::RemoveReceiver { name: it.get("name")? }))
    }),
    (upkeep::PAUSE, |_| Some(Action::Upkeep(Upkeep::Pause))),
    (upkeep::SET_QUOTA, |_| Some(Action::Upkeep(Upkeep::SetQuota))),
];

impl Action {
    /// The paths of all actions.
    pub const PATHS: [&str; ROUTES.len()] = {
        let mut paths = [""; ROUTES.len()];
        let mut index = 0;
        while index < paths.len() {
            paths[index] = ROUTES[index].0;
            index += 1;
        }
        paths
    };

    /// The action at `path`. `parameter` gives all values of a name. Returns `None` if the path is
    /// unknown or a parameter is missing.
    pub fn parse<'a>(path: &str, parameter: impl Fn(&'static str) -> Vec<&'a str>) -> Option<Self> {
        let (_, action) = ROUTES.into_iter().find(|(known, _)| *known == path)?;
        action(&Query(&|name| parameter(name).into_iter().map(str::to_owned).collect()))
    }

    /// The address of the action.
    #[must_use]
    pub fn link(&self) -> String {
        self.describe().link
    }

    /// The page that shows the result of the change, with a notice.
    #[must_use]
    pub fn result_link(&self, values: &FormValues) -> String {
        self.describe().result_link(values)
    }

    /// The notice for the parameter `done` of a [result link](Self::result_link). The texts are
    /// fixed, so that a link cannot put its own words on the page.
    #[must_use]
    pub fn notice(done: &str) -> Option<&'static str> {
        // No notice depends on a parameter, so any value will do.
        let mut actions = Self::PATHS.into_iter().filter_map(|it| Self::parse(it, |_| vec!["-"]));
        actions.find_map(|action| action.describe().notice_text(done))
    }

    pub(crate) fn describe(&self) -> Description<'_> {
        match self {
            Self::CreateVolume => volumes::create(),
            Self::GrowVolume { name } => volumes::grow(name),
            Self::LimitVolume { name } => volumes::limit(name),
            Self::DeleteVolume { name, id } => volumes::delete(name, id),
            Self::TakeSnapshot { volume } => volumes::snapshot(volume),
            Self::DeleteSnapshot { volume, name, id } => volumes::delete_snapshot(volume, name, id),
            Self::CloneVolume { source } => volumes::clone(source),
            Self::RollBack { volume, snapshot } => volumes::roll_back(volume, snapshot),
            Self::FlattenVolume { name } => volumes::flatten(name),
            Self::EditVolume { name } => volumes::edit(name),
            Self::RenameVolume { name } => volumes::rename(name),
            Self::UndeleteVolume { name, id } => volumes::undelete(name, id),
            Self::PurgeVolume { name, id } => volumes::purge(name, id),
            Self::KeepDeleted => volumes::keep_deleted(),
            Self::Bulk { change: Bulk::Snapshot, volumes } => volumes::snapshot_each(volumes),
            Self::Bulk { change: Bulk::Label, volumes } => volumes::label_each(volumes),
            Self::Bulk { change: Bulk::Delete, volumes } => volumes::delete_each(volumes),
            Self::EndSession { id, shard } => cluster::end_session(id, shard),
            Self::ReplaceReplica { shard, replica } => cluster::replace(shard, replica),
            Self::SplitShard { shard } => cluster::split(shard),
            Self::MoveLeader { shard } => cluster::move_leader(shard),
            Self::DrainNode { node } => cluster::drain(node),
            Self::UncordonNode { node } => cluster::uncordon(node),
            Self::SetZone { node } => cluster::set_zone(node),
            Self::RemoveNode { node } => cluster::remove(node),
            Self::SetPlacement => cluster::set_placement(),
            Self::CancelOperation { id } => cluster::cancel(id),
            Self::Invite { kind } => access::invite(*kind),
            Self::RemoveInvitation { id } => access::remove_invitation(id),
            Self::CreateToken => access::create_token(),
            Self::RemoveToken { name } => access::remove_token(name),
            Self::Revoke { name } => access::revoke(name),
            Self::Upkeep(change) => change.describe(),
        }
    }
}
