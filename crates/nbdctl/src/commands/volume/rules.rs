//! `nbdctl volume grant` and `revoke`, which change the labels that are access rules.

use nbd_access::{Grantee, Permission, Rule};
use nbd_api::UpdateVolume;
use nbd_service::stderr;

use crate::api::{Client, ListScope, requests};
use crate::failure::Failure;
use crate::human;
use crate::output::CommandContext;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Let another project attach a volume and its snapshots, and clone the snapshots.
    #[command(after_help = GRANT_HELP)]
    #[command(group = clap::ArgGroup::new("access").required(true).args(["read", "write"]))]
    Grant {
        #[command(flatten)]
        subject: Subject,
        /// Allow only reading. This disconnects those who may no longer write.
        #[arg(long)]
        read: bool,
        /// Allow reading and writing.
        #[arg(long)]
        write: bool,
    },
    /// Remove a grant, and disconnect the clients that have needed it. Certificates stay valid.
    #[command(after_help = REVOKE_HELP)]
    Revoke(Subject),
}

#[derive(Debug, clap::Args)]
pub(super) struct Subject {
    /// The name of the volume.
    name: String,
    /// A project, or PROJECT/NAME for one of its certificates or tokens.
    #[arg(value_name = "PROJECT")]
    grantee: Grantee,
}

const GRANT_HELP: &str = "\
Examples:
  nbdctl volume grant shop/db billing --read
  nbdctl volume grant shop/db billing/alice --write

The rule is a label of the volume, which `nbdctl volume show` lists. Clones do not inherit it.";

const REVOKE_HELP: &str = "\
Examples:
  nbdctl volume revoke shop/db billing
  nbdctl volume revoke shop/db billing/alice

Each command removes one rule. If it fails, repeat it: clients may still be attached.";

pub(super) fn run(mut context: CommandContext, command: Command) -> Result<(), Failure> {
    let (Subject { name, grantee }, permission) = match command {
        Command::Grant { subject, read: false, write: true } => (subject, Permission::Write),
        Command::Grant { subject, .. } => (subject, Permission::Read),
        Command::Revoke(subject) => (subject, Permission::None),
    };
    let rule = Rule { grantee, permission };
    let update = UpdateVolume { labels: [rule.to_label()].into(), ..UpdateVolume::default() };
    let response = context.client.send(&requests::update_volume(&name, &update))?;
    context.out.print_response(&response, |_, volume| human::rules_line(volume) + "\n")?;
    let volume = response.value()?;
    if permission < Permission::Write
        && let Some(holder) = absent_holder(&context.client, &name)?
    {
        stderr::print_line(&format!(
            "note: {} holds the volume, but is not attached; if it belongs to {}, end its right \
             with `nbdctl volume fence`",
            human::visible(&holder),
            rule.grantee
        ));
    }
    let cause = match rule.grantee.member().permission(&volume.name, &volume.labels) {
        left if left <= permission => return Ok(()),
        Permission::Manage => "the volume belongs to that project",
        _ => "the whole project has a rule",
    };
    stderr::print_line(&format!("note: {} may still do more, because {cause}", rule.grantee));
    Ok(())
}

/// The single writer that holds the volume without being attached. The cluster does not know whose
/// it is, so a revocation leaves its right.
fn absent_holder(client: &Client, name: &str) -> Result<Option<String>, Failure> {
    let Some(holder) = client.ask(&requests::volume_details(name))?.holder else { return Ok(None) };
    let sessions = client.collect(&requests::sessions(Some(name), None), ListScope::All)?.items;
    let is_attached = sessions.iter().any(|it| it.single_writer && it.attachment.is_some());
    Ok((!is_attached).then_some(holder))
}
