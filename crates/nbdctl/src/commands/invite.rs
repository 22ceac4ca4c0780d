//! `nbdctl invite`: creates, lists and removes the invitations for `nbdctl join`.

use anyhow::Context as _;
use clap::Subcommand;
use nbd_access::Project;
use nbd_api::enrolment::{CreateInvitation, Invitation, InvitationKind, NewInvitation};
use nbd_service::{HumanDuration, stderr};

use crate::api::{ApiFlags, ListScope, requests};
use crate::commands::setup;
use crate::commands::shard::optional;
use crate::failure::{CONFLICT, Failure, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext};

pub(crate) const HELP: &str = "\
Examples:
  nbdctl invite machine
  nbdctl invite machine b --replace
  nbdctl invite client web --project shop
  nbdctl invite admin alice --for 24h
  nbdctl invite list
  nbdctl invite rm ID

A new invitation is a `nbdctl join` line. Keep it secret. No later command shows it.";

/// Flags of `nbdctl invite`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Invite machines that store data. Each gets the key of the CA.
    #[command(after_help = HELP)]
    Machine {
        /// Admit only the machine with this name.
        #[arg(value_name = "MACHINE")]
        name: Option<String>,
        /// How many machines may join. Default: 8, and 1 with a name.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        uses: Option<u32>,
        #[command(flatten)]
        terms: Terms,
    },
    /// Invite one client, which attaches volumes.
    #[command(after_help = HELP)]
    Client(Holder),
    /// Invite one admin, who also manages the cluster or the volumes of a project.
    #[command(after_help = HELP)]
    Admin(Holder),
    /// List the invitations that can still be used.
    #[command(after_help = HELP, alias = "ls")]
    List,
    /// Remove an invitation. Those who have joined keep their certificates.
    #[command(after_help = HELP, aliases = ["remove", "delete"])]
    Rm {
        /// An ID from `nbdctl invite list`.
        id: String,
    },
}

#[derive(Debug, clap::Args)]
struct Holder {
    /// The name in the certificate. It must be a valid DNS name.
    #[arg(value_name = "HOLDER")]
    name: String,
    /// Allow only the volumes whose names begin with PROJECT/.
    #[arg(long)]
    project: Option<Project>,
    #[command(flatten)]
    terms: Terms,
}

#[derive(Debug, clap::Args)]
struct Terms {
    /// How long the invitation is valid.
    #[arg(long = "for", default_value = "1h", value_name = "TIME")]
    valid_for: HumanDuration,
    /// Allow a name that is in use. The join revokes its present certificates.
    #[arg(long, requires = "name")]
    replace: bool,
}

impl Holder {
    fn request(self, kind: InvitationKind) -> CreateInvitation {
        let project = self.project.as_ref().map(Project::to_string);
        CreateInvitation { name: Some(self.name), project, ..self.terms.request(kind) }
    }
}

impl Terms {
    fn request(&self, kind: InvitationKind) -> CreateInvitation {
        // The control API checks the range.
        let seconds = Some(u32::try_from(self.valid_for.get().as_secs()).unwrap_or(u32::MAX));
        let replace = self.replace;
        CreateInvitation { kind, name: None, project: None, seconds, uses: None, replace }
    }
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let context = CommandContext::new(api_flags)?;
    match args.command {
        Command::Machine { name, uses, terms } => {
            let request = CreateInvitation { name, uses, ..terms.request(InvitationKind::Machine) };
            create(context, &request)
        }
        Command::Client(holder) => create(context, &holder.request(InvitationKind::Client)),
        Command::Admin(holder) => create(context, &holder.request(InvitationKind::Admin)),
        Command::List => list(context),
        Command::Rm { id } => remove(context, &id),
    }
}

fn create(mut context: CommandContext, request: &CreateInvitation) -> Result<(), Failure> {
    let reply = match context.client.send(&requests::create_invitation(request)) {
        Err(failure)
            if failure.code() == UNAVAILABLE && request.kind == InvitationKind::Machine =>
        {
            return create_alone(context, request, failure);
        }
        reply => reply?,
    };
    if !context.out.is_json() {
        announce(request, &reply.value()?);
    }
    context.out.print_response(&reply, |_, new: &NewInvitation| join_line(new))
}

/// Root on a machine has the CA's key, and can invite another machine back without the cluster.
fn create_alone(
    mut context: CommandContext,
    request: &CreateInvitation,
    failure: Failure,
) -> Result<(), Failure> {
    let own = setup::own_cluster(context.client.settings()).filter(|_| request.replace);
    let Some((ca, cluster_id)) = own else {
        return Err(failure.hint(
            "to bring a machine back with its data disk, run `nbdctl invite machine NAME \
             --replace` as root on another machine",
        ));
    };
    let new = ca.invite_alone(request, cluster_id.to_bytes()).map_err(|error| match error {
        nbd_ca::Error::Refused(why) => Failure::new(CONFLICT, why),
        error => error.into(),
    })?;
    stderr::print_line(&format!(
        "warning: {}; so only this machine knows the invitation, and the join needs the data disk",
        failure.without_notes()
    ));
    if context.out.is_json() {
        let json = serde_json::to_string(&new).context("encode the invitation")?;
        return context.out.print(&(json + "\n"));
    }
    announce(request, &new);
    context.out.print(&join_line(&new))
}

/// Standard output has only the command, so that a script can pass it on.
fn announce(request: &CreateInvitation, NewInvitation { id, expires, .. }: &NewInvitation) {
    let place = match &request.name {
        Some(name) => format!("the machine of {name}"),
        None => "each new machine".to_owned(),
    };
    let text = format!("Invitation {id} is valid until {expires:.0}. Run this on {place}:");
    stderr::print_line(&human::visible(&text));
}

fn join_line(new: &NewInvitation) -> String {
    format!("nbdctl join {}\n", human::visible(&new.token.0))
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let mut columns = Vec::from(["ID", "KIND", "NAME", "PROJECT", "REPLACES"].map(Column::left));
    columns.extend(["USES LEFT", "EXPIRES IN"].map(Column::right));
    let request = requests::list_invitations();
    context.list(&request, ListScope::Unpaged, columns, |out, invitation: &Invitation| {
        let replaces = if invitation.replace { "yes" } else { "no" };
        vec![
            human::visible(&invitation.id).into(),
            invitation.kind.as_str().into(),
            optional(invitation.name.as_deref()),
            optional(invitation.project.as_deref()),
            replaces.into(),
            Cell::number(invitation.uses_left.into()),
            human::age(invitation.expires, out.now).into(),
        ]
    })
}

fn remove(mut context: CommandContext, id: &str) -> Result<(), Failure> {
    // The path of a request appears in logs and errors.
    if id.contains("cb1-") {
        let failure = Failure::usage("this is the token of an invitation, and not its ID");
        return Err(failure.hint("`nbdctl invite list` shows the IDs"));
    }
    context.client.send(&requests::delete_invitation(id))?;
    context.out.print_message(&format!("invitation {} removed", human::name(id)))
}
