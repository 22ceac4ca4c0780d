//! `nbdctl devices`: the block devices of this machine, with their state.

use std::path::Path;

use nbd_attach::{Listed, Migration, State, risks};
use serde_json::{Value, json};

use super::{NO_MANAGER, StateFlag, warn};
use crate::api::ApiFlags;
use crate::failure::Failure;
use crate::human;
use crate::output::{Cell, Column, CommandContext, Style};

/// Flags of `nbdctl devices`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
States:
  connected     the device works
  reconnecting  requests wait for a new connection
  failed        requests fail; unmount the device, detach it, and attach the volume again
  unmanaged     nbd-client or another program has attached the device; nothing reconnects it

Example:
  nbdctl devices")]
pub(crate) struct ListArgs {
    #[command(flatten)]
    state: StateFlag,
}

pub(crate) fn list(args: &ListArgs, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    let machine = args.state.machine();
    let devices = machine.list()?;
    if out.is_json() {
        out.print(&format!("{:#}\n", devices.iter().map(object).collect::<Value>()))?;
    } else {
        let mut columns =
            vec![Column::left("DEVICE"), Column::left("VOLUME"), Column::right("SIZE")];
        columns.extend(["ACCESS", "TLS", "STATE", "DETAIL"].map(Column::left));
        out.print_rows(columns, devices.iter().map(row).collect())?;
    }
    let needs_manager = |listed: &Listed| {
        matches!(listed.state, State::Connected { .. } | State::Reconnecting { .. })
    };
    if devices.iter().any(needs_manager) && machine.has_manager() == Some(false) {
        warn(NO_MANAGER);
    }
    if !devices.is_empty() {
        risks::warnings(Path::new(risks::PROC)).iter().for_each(|warning| warn(warning));
    }
    Ok(())
}

fn row(listed: &Listed) -> Vec<Cell> {
    let target = listed.target.as_ref();
    let (state, style, detail) = describe(&listed.state);
    let cell = |text: Option<String>| text.map_or_else(Cell::none, Cell::from);
    let yes_or_no = |is_set| if is_set { "yes" } else { "no" };
    let access = |read_only| if read_only { "read-only" } else { "writer" };
    vec![
        listed.device.to_string().into(),
        cell(target.map(|target| human::name(&target.volume))),
        cell(listed.size.map(human::amount)),
        cell(target.map(|target| access(target.read_only).to_owned())),
        cell(target.map(|target| yes_or_no(target.tls.is_some()).to_owned())),
        Cell::new(state, style),
        cell(detail.map(human::visible)),
    ]
}

fn object(listed: &Listed) -> Value {
    let target = listed.target.as_ref();
    let (state, _, detail) = describe(&listed.state);
    json!({
        "device": listed.device.to_string(),
        "volume": target.map(|target| &target.volume),
        "size": listed.size,
        "read_only": target.map(|target| target.read_only),
        "writer_id": target.filter(|target| !target.read_only).map(|target| target.writer_id),
        "servers": target.map(|target| target.current_servers()),
        "tls": target.map(|target| target.tls.is_some()),
        "migratable": target.map(|target| target.migration != Migration::Off),
        "state": state,
        "detail": detail,
    })
}

/// The name of a state, its colour, and the server or the reason.
fn describe(state: &State) -> (&'static str, Style, Option<&str>) {
    match state {
        State::Connected { server } => ("connected", Style::Good, Some(server)),
        State::Reconnecting { last_error } => ("reconnecting", Style::Warn, last_error.as_deref()),
        State::Failed { reason } => ("failed", Style::Bad, Some(reason)),
        State::Unmanaged => ("unmanaged", Style::Plain, None),
    }
}
