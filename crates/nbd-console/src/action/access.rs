//! The changes of invitations, tokens and certificates.

use nbd_api::command::Command;
use nbd_api::enrolment::InvitationKind;

use super::description::{Description, Notice, or};
use super::field::Control::{Check, Choice, Optional, Required};
use super::field::{Field, field};
use crate::format::Text as _;
use crate::link;

pub(crate) const ADD_MACHINE: &str = "/console/nodes/add";
pub(crate) const INVITE_CLIENT: &str = "/console/access/invite-client";
pub(crate) const INVITE_ADMIN: &str = "/console/access/invite-admin";
pub(super) const REMOVE_INVITATION: &str = "/console/access/remove-invitation";
pub(crate) const CREATE_TOKEN: &str = "/console/access/create-token";
pub(super) const REMOVE_TOKEN: &str = "/console/access/remove-token";
pub(super) const REVOKE: &str = "/console/access/revoke";

const PROJECT: Field =
    field("project", Optional, "Project (optional)", "Empty means the whole cluster.");
const GRANTED: Notice = ("granted", "The new entry is in its list, without its secret.");
const REVOKED: Notice = ("revoked", "All processes have confirmed the revocation.");

pub(super) fn invite(kind: InvitationKind) -> Description<'static> {
    const VALID_FOR: Field =
        field("seconds", Optional, "Valid for (optional)", "The default is 1h.");
    const REPLACE: Field =
        field("replace", Check, "The join revokes old certificates of this name", "");
    const MACHINE: &[Field] = &[
        field("name", Optional, "Name (optional)", "Admits only this machine, once."),
        field("uses", Optional, "Number of machines (optional)", "The default is 8."),
        VALID_FOR,
        REPLACE,
    ];
    const NAME: Field = field("name", Required, "Name", "The certificate gets this name.");
    const CLIENT: &[Field] = &[NAME, PROJECT, VALID_FOR, REPLACE];
    let (path, title, back, fields) = match kind {
        InvitationKind::Machine => (ADD_MACHINE, "Add a machine", link::NODES, MACHINE),
        InvitationKind::Client => (INVITE_CLIENT, "Invite a client", link::ACCESS, CLIENT),
        InvitationKind::Admin => (INVITE_ADMIN, "Invite an admin", link::ACCESS, CLIENT),
    };
    Description::new("Create invitation", path, back, GRANTED)
        .title(title)
        .fields(fields)
        .result(|_| link::ACCESS.to_owned())
        .command(move |values| {
            let arguments = [kind.as_str(), or(&values.name, "NAME")];
            let is_unnamed = kind == InvitationKind::Machine && values.name.is_empty();
            Command::new("invite", if is_unnamed { &arguments[..1] } else { &arguments[..] })
                .option("--project", &values.project)
                .option("--for", &values.valid_for)
                .option("--uses", &values.uses)
                .flag("--replace", values.replace)
        })
}

pub(crate) fn remove_invitation(id: &str) -> Description<'_> {
    let form = link::with(REMOVE_INVITATION, &[("id", id)]);
    let notice = ("uninvited", "The invitation was removed.");
    Description::new("Remove invitation", form, link::ACCESS, notice)
        .object(id.short())
        .command(|_| Command::new("invite rm", &[id]))
}

pub(super) fn create_token() -> Description<'static> {
    const ROLES: &[(&str, &str)] = &[("reader", "Reader"), ("admin", "Admin")];
    const FIELDS: &[Field] = &[
        field("name", Required, "Name", "Logs and events show this name."),
        field("role", Choice(ROLES), "Role", "Only an admin makes changes."),
        PROJECT,
    ];
    Description::new("Create token", CREATE_TOKEN, link::ACCESS, GRANTED)
        .title("Create a token")
        .fields(FIELDS)
        .command(|values| {
            Command::new("token create", &[or(&values.role, "reader"), or(&values.name, "NAME")])
                .option("--project", &values.project)
        })
}

pub(crate) fn remove_token(name: &str) -> Description<'_> {
    let form = link::with(REMOVE_TOKEN, &[("name", name)]);
    Description::new("Remove token", form, link::ACCESS, REVOKED)
        .object(name.short())
        .destructive()
        .command(|_| Command::new("token rm", &[name]))
}

pub(crate) fn revoke(name: &str) -> Description<'_> {
    Description::new("Revoke", link::with(REVOKE, &[("name", name)]), link::ACCESS, REVOKED)
        .object(name.short())
        .destructive()
        .command(|_| Command::new("ca revoke", &[name]))
}
