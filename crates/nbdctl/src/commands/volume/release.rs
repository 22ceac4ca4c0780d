//! `nbdctl volume release`: opens an unfinished volume to clients.

use nbd_api::{EndFill, FillKind, UpdateVolume};

use crate::api::requests;
use crate::failure::{CONFLICT, Failure};
use crate::human;
use crate::output::{CommandContext, terminal};

pub(super) const HELP: &str = "\
Example:
  nbdctl volume release db

A volume admits no client until its restore, import or copy has finished. Repeat that command to
finish it, or roll the volume back. This command is the last resort: it accepts the content as it
is, which can mix old and new data. A running copy fails.";

pub(super) fn run(mut context: CommandContext, name: &str, yes: bool) -> Result<(), Failure> {
    let (mut reply, shown) = (context.client.send(&requests::volume(name))?, human::name(name));
    match reply.value()?.fill {
        None => {
            return context.out.print_response(&reply, |_, _| {
                format!("{shown} has no unfinished restore, import or copy; nothing was changed\n")
            });
        }
        Some(fill) if fill.kind == FillKind::Standby => {
            return Err(Failure::new(CONFLICT, format!("{shown} is a standby"))
                .hint("`nbdctl volume promote` makes it an ordinary volume"));
        }
        Some(fill) => {
            let question = format!("Let clients use {shown}, an {}?", fill.kind.state());
            terminal::confirm(&question, yes)?;
            let end = EndFill { writer: fill.writer, force: true, snapshot: None };
            reply = context.client.send(&requests::end_fill(name, &end))?;
            // Backups would skip the volume.
            if nbd_copy::says_unfinished(&reply.value()?.description) {
                let update =
                    UpdateVolume { description: Some(String::new()), ..Default::default() };
                reply = context.client.send(&requests::update_volume(name, &update))?;
            }
        }
    }
    context.out.print_response(&reply, |_, _| format!("{shown} admits clients\n"))
}
