//! Applies the access rules of a volume to a client of another project.
//!
//! # Revocation during a handshake
//!
//! The control API first changes a rule, and then lists the sessions that it must end. A front end
//! first opens the session, and then reads the rules again. Both reads see all earlier entries of
//! the shard's log. So the control API finds the session, or the front end finds the new rule.

use nbd_access::{Permission, Principal};
use nbd_model::Access;
use nbd_proto::ExportRefusal;

use super::exports::Export;
use super::open::ROUND_CHANGED;
use crate::local::Subject;
use crate::route::GroupStopped;
use crate::shard_client::ShardClient;

const READER: ExportRefusal = ExportRefusal::Forbidden(
    "this certificate may only read the volume: attach it read-only, or ask its owner for \
     `nbdctl volume grant --write`",
);

const RULES_CHANGED: ExportRefusal = ExportRefusal::Platform(
    "the volume's access rules have changed during the handshake: try again",
);

const NAME_CHANGED: ExportRefusal =
    ExportRefusal::Platform("the volume was renamed or deleted during the handshake: try again");

/// The access of a client that asks for `wanted`.
pub(super) const fn allowed_access(
    permission: Permission,
    wanted: Access,
) -> Result<Access, ExportRefusal> {
    match (permission, wanted) {
        (Permission::None, _) => Err(ExportRefusal::Unknown),
        (Permission::Read, Access::Single(_)) => Err(READER),
        (Permission::Read, _) => Ok(Access::ReadOnly),
        (Permission::Write | Permission::Manage, _) => Ok(wanted),
    }
}

/// Checks that the name still leads to the volume, and its rules allow the open session of `who`.
pub(super) async fn confirm(
    shard: &ShardClient,
    who: &Principal,
    export: &Export,
    access: Access,
) -> Result<(), ExportRefusal> {
    let now = shard.describe(&export.volume, Subject::Volume(export.id)).await;
    let now = now.map_err(|GroupStopped| ExportRefusal::Shutdown)?.1.volume();
    // The open names only the id. From now on, its session prevents a rename.
    let now = now.filter(|now| now.id == export.volume_id).ok_or(NAME_CHANGED)?;
    // A promotion ends the sessions on rounds, but only those that are open by then.
    if export.is_snapshot && export.fill.is_some() && now.fill.is_none() {
        return Err(ROUND_CHANGED);
    }
    let permission = who.permission(&now.name, &now.labels);
    if allowed_access(permission, access)? == access { Ok(()) } else { Err(RULES_CHANGED) }
}
