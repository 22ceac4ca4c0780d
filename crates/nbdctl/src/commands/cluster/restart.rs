//! `nbdctl cluster restart`: restarts one machine after the other.
//!
//! The cluster enforces that only one machine restarts at a time. So this command can be killed,
//! or run twice at once.

use std::thread;
use std::time::{Duration, Instant};

use nbd_api::restart::{MachineProcesses, RestartMachine, RestartStatus, RunningProcess};
use nbd_model::cluster_map::DiskName;
use nbd_service::{HumanDuration, stderr};
use serde_json::json;

use crate::api::{ApiFlags, Client, ListScope, requests};
use crate::failure::{CONFLICT, Failure, NOT_ALLOWED, UNAVAILABLE};
use crate::human;
use crate::output::{CommandContext, terminal};

/// How long a failed first check is repeated. A new leader has not yet heard from all voters.
const SETTLE_TIME: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const HELP: &str = "\
Examples:
  nbdctl cluster restart                         # after new packages are installed
  nbdctl cluster restart --force                 # one or two machines: I/O pauses

The command restarts only what `nbdctl init` and `nbdctl join` have set up. It installs nothing, and
raises no format level. The exit code is 3 while a shard is degraded, and 4 if a machine does not
return.";

/// Flags of `nbdctl cluster restart`.
#[derive(Debug, clap::Args)]
pub(super) struct Flags {
    /// Accept that shards with fewer than three voters pause, and that clients with an outdated
    /// certificate lose their volumes.
    #[arg(long)]
    force: bool,

    /// How long each machine may take to return and to catch up.
    #[arg(long, value_name = "TIME", default_value = "10m")]
    timeout: HumanDuration,

    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

/// The restart of one machine.
struct Restart<'a> {
    client: &'a Client,
    flags: &'a Flags,
    /// The processes at the start of the command.
    before: &'a MachineProcesses,
    /// The version of the map that has this command's order.
    ordered_in: Option<u64>,
}

pub(super) fn run(flags: &Flags, api_flags: &ApiFlags) -> Result<(), Failure> {
    let CommandContext { client, mut out } = CommandContext::new(api_flags)?;
    let status = settled_status(&client)?;
    for process in &status.skipped {
        warn(&format!("skipping {process}, which `nbdctl init` or `nbdctl join` did not set up"));
    }
    check(&status, flags.force)?;
    warn_of_silent_processes(&status.machines);
    warn_of_clients(&client, &status.machines)?;
    let machines = status.machines.iter().filter(|it| !it.is_further_disk);
    let count = human::counted(machines.count() as u64, "machine");
    terminal::confirm(&format!("Restart {count}?"), flags.yes)?;

    let mut restarted = Vec::new();
    for before in &status.machines {
        let name = human::visible(&before.machine);
        stderr::print_line(&format!("restarting {name}"));
        let after = Restart { client: &client, flags, before, ordered_in: None }.finish()?;
        let [from, to] =
            [before, &after].map(|it| it.node.as_ref().map_or("", |it| it.version.as_str()));
        match out.print_message(&human::visible(&format!("{name} restarted: {from} -> {to}"))) {
            // A closed output has the exit code 0, and must not skip the other machines.
            Err(failure) if failure.code() != 0 => return Err(failure),
            _ => restarted.push(json!({"machine": before.machine, "from": from, "to": to})),
        }
    }
    if out.is_json() {
        out.print(&format!("{}\n", json!({"restarted": restarted, "skipped": status.skipped})))?;
    }
    Ok(())
}

impl Restart<'_> {
    /// Returns the new processes, once all shards are healthy again.
    fn finish(mut self) -> Result<MachineProcesses, Failure> {
        let (name, timeout) = (self.before.machine.clone(), self.flags.timeout);
        let started_at = Instant::now();
        let failure = loop {
            match self.advance() {
                Ok(after) => return Ok(after),
                Err(failure) if failure.code() == NOT_ALLOWED => return Err(failure),
                Err(failure) if started_at.elapsed() >= timeout.get() => {
                    break failure.note(format!("gave up on machine {name} after {timeout}"));
                }
                // The control API that answers restarts too, so its errors are expected.
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        };
        Err(failure.hint(format!(
            "no further machine was restarted; see `nbdctl health` and the logs on {name}"
        )))
    }

    /// Sends the order if it is due. The error says what the restart waits for.
    fn advance(&mut self) -> Result<MachineProcesses, Failure> {
        let status = self.client.ask(&requests::restart_status())?;
        let name = &self.before.machine;
        let missing = |kind: &str| {
            Failure::new(UNAVAILABLE, format!("the {kind} of {name} has not returned"))
        };
        let now = status.machines.iter().find(|it| it.machine == *name);
        let now = now.ok_or_else(|| missing("node"))?;
        let Some(kind) = pending_process(self.before, now) else {
            return match status.blockers.first() {
                Some(blocker) => Err(Failure::new(CONFLICT, blocker)),
                None => Ok(now.clone()),
            };
        };
        match (self.ordered_in, &now.node, &now.refusal) {
            (Some(version), _, Some(why)) if status.map_version >= version => {
                // Under load, a voter can lag for a moment.
                self.ordered_in = None;
                return Err(Failure::new(CONFLICT, format!("{name} refuses to restart: {why}")));
            }
            (None, Some(node), _) => {
                // The order of another command may be about to replace the remaining processes.
                if let Some(blocker) = status.blockers.first() {
                    return Err(Failure::new(CONFLICT, blocker));
                }
                let (machine, instance) = (name.clone(), node.instance.clone());
                let body = RestartMachine { machine, instance, force: self.flags.force };
                let ordered = self.client.ask(&requests::restart_machine(&body))?;
                self.ordered_in = Some(ordered.map_version);
            }
            _ => {}
        }
        Err(missing(kind))
    }
}

fn settled_status(client: &Client) -> Result<RestartStatus, Failure> {
    let started_at = Instant::now();
    loop {
        let status = client.ask(&requests::restart_status())?;
        let is_complete = status.machines.iter().flat_map(processes).all(|(_, it)| it.is_some());
        if (is_complete && status.blockers.is_empty()) || started_at.elapsed() >= SETTLE_TIME {
            return Ok(status);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn check(status: &RestartStatus, force: bool) -> Result<(), Failure> {
    if status.machines.is_empty() {
        let failure = Failure::new(CONFLICT, "no machine was set up with `nbdctl init` or `join`");
        return Err(failure.hint("restart each node by hand, after `nbdctl node ok-to-stop NODE`"));
    }
    if !status.blockers.is_empty() {
        let failure = Failure::new(CONFLICT, "no machine may restart now");
        let failure = status.blockers.iter().fold(failure, Failure::note);
        return Err(failure.hint("repeat the command once `nbdctl health` shows no problem"));
    }
    let small = status.small_shards.first();
    let pause = small
        .map(|shard| format!("shard {shard} has fewer than three voters, so its I/O would pause"));
    let volumes = human::visible(&status.outdated_clients.join(", "));
    let loss = (!volumes.is_empty()).then(|| {
        format!("the client of volume {volumes} could not reconnect with its certificate")
    });
    let failure = match (loss, pause) {
        (Some(loss), _) if force => {
            warn(&format!("{loss}, and loses the volume"));
            return Ok(());
        }
        (Some(loss), pause) => pause
            .into_iter()
            .fold(Failure::new(CONFLICT, loss), Failure::note)
            .hint("first restart or migrate its virtual machine, or restart the program"),
        (None, Some(pause)) if !force => Failure::new(CONFLICT, pause),
        (None, _) => return Ok(()),
    };
    Err(failure.hint("accept this with `nbdctl cluster restart --force`"))
}

fn warn_of_silent_processes(machines: &[MachineProcesses]) {
    for machine in machines {
        for (kind, _) in processes(machine).filter(|(_, it)| it.is_none()) {
            warn(&format!("skipping the {kind} of {}, which does not answer", machine.machine));
        }
    }
}

/// Lists all clients that lose their connection, because NBD does not tell which ones reconnect.
fn warn_of_clients(client: &Client, machines: &[MachineProcesses]) -> Result<(), Failure> {
    let sessions = client.collect(&requests::sessions(None, None), ListScope::All)?.items;
    let clients = Vec::from_iter(sessions.iter().filter_map(|session| {
        let attachment = session.attachment.as_ref()?;
        let is_affected =
            machines.iter().any(|it| DiskName::of_node(&it.machine, &attachment.via).is_some());
        is_affected.then(|| format!("  {} at {}", session.volume, attachment.client))
    }));
    if !clients.is_empty() {
        warn("these clients lose their connection, and may not reconnect:");
        for line in &clients {
            stderr::print_line(&human::visible(line));
        }
        stderr::print_line(
            "Devices of `nbdctl attach`, and clients of the local socket, only pause.",
        );
    }
    Ok(())
}

/// The first process that ran `before`, and has no successor `now`.
fn pending_process(before: &MachineProcesses, now: &MachineProcesses) -> Option<&'static str> {
    processes(before).zip(processes(now)).find_map(|((kind, old), (_, new))| {
        let old = old?;
        new.is_none_or(|new| new.instance == old.instance).then_some(kind)
    })
}

fn processes(
    machine: &MachineProcesses,
) -> impl Iterator<Item = (&'static str, Option<&RunningProcess>)> {
    let all = [
        ("node", machine.node.as_ref()),
        ("load balancer", machine.balancer.as_ref()),
        ("control API", machine.control.as_ref()),
    ];
    all.into_iter().take(if machine.is_further_disk { 1 } else { 3 })
}

fn warn(text: &str) {
    stderr::print_line(&format!("warning: {}", human::visible(text)));
}
