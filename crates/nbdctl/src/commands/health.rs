//! `nbdctl health`: shows the health of the cluster.

use std::io::{self, IsTerminal as _};

use nbd_api::{Cluster, ClusterHealth, CopyAges, HealthStatus};
use nbd_service::stderr;

use crate::api::{ApiFlags, WaitFlags, requests};
use crate::commands::shard;
use crate::failure::{FAILED, Failure, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output};

/// The text names this many volumes for each kind of copy, so that it fits on a screen.
const COPIES_SHOWN_MAX: usize = 10;

pub(crate) const HELP: &str = "\
Warnings name causes, such as a slow disk, a broken link or a wrong clock. They change the exit
code only with --strict. Mere advice on a healthy cluster appears only on a terminal.

Examples:
  nbdctl health
  nbdctl health --wait --timeout 10m
  nbdctl health --output json | jq -r .status
  nbdctl health --strict > /dev/null || echo 'cluster is unhealthy'

Exit codes:
  0  healthy
  1  degraded: all shards are available, but a replica is missing, lagging or out of space;
     with --strict, also a warning
  4  down: a shard is unavailable, or the control API is unreachable
`nbdctl --help` lists the other codes.";

/// Flags of `nbdctl health`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Fail on warnings too.
    #[arg(long)]
    strict: bool,

    #[command(flatten)]
    wait: WaitFlags,
}

/// Prints the health of the cluster. The exit code reflects the status.
pub(crate) fn run(Args { strict, wait }: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    let response = wait.send(&context.client, &requests::health(), |it| obstacle(it, strict))?;
    let health = response.value()?;
    if context.out.is_json() {
        context.out.print_response(&response, |_, _| String::new())?;
    } else {
        let cluster = context.client.ask(&requests::cluster())?;
        let text = text(&context.out, &cluster, &health);
        context.out.print(&text)?;
        // Advice on a healthy cluster would make each run of a cron job send mail.
        let is_watched = io::stderr().is_terminal();
        if health.status == HealthStatus::Ok {
            // Scripts read the output of a healthy cluster, so it ends with the table.
            remarks(&health, is_watched).lines().for_each(stderr::print_line);
        } else {
            context.out.print(&remarks(&health, true))?;
        }
        if let Some(conflict) = &cluster.id_conflict {
            stderr::print_line(&format!("warning: {}", human::visible(conflict)));
        }
        if let Some(advice) = cluster.id_advice.filter(|_| is_watched) {
            stderr::print_line(&format!("advice: {}", human::visible(&advice)));
        }
    }
    match health.status {
        HealthStatus::Ok if strict && !health.warnings.is_empty() => Err(Failure::silent(FAILED)),
        HealthStatus::Ok => Ok(()),
        HealthStatus::Degraded => Err(Failure::silent(FAILED)),
        HealthStatus::Down => Err(Failure::silent(UNAVAILABLE)),
    }
}

fn obstacle(health: ClusterHealth, strict: bool) -> Option<String> {
    if health.status == HealthStatus::Ok {
        return health.warnings.into_iter().next().filter(|_| strict).map(|it| it.message);
    }
    let mut sick = health.shards.into_iter().filter(|it| it.status != HealthStatus::Ok);
    let reason = sick.find_map(|it| Some(format!("shard {}: {}", it.shard, it.reason?)));
    Some(reason.unwrap_or_else(|| "the cluster is not healthy".to_owned()))
}

fn text(out: &Output, cluster: &Cluster, health: &ClusterHealth) -> String {
    let status = out.styled(&shard::health(health.status));
    let Cluster { nodes, nodes_up, .. } = cluster;
    let shards = human::counted(cluster.shards.into(), "shard");
    let name = human::visible(&cluster.name);
    let mut summary = format!(
        "{name}: {status}; {shards}, {nodes_up} of {} up, {}\n",
        human::counted((*nodes).into(), "node"),
        usage_summary(cluster, health),
    );
    if let Some(survives) = &health.survives {
        summary += &format!("{}\n", human::visible(survives));
    }
    if !cluster.cordoned.is_empty() {
        let nodes: Vec<_> = cluster.cordoned.iter().map(|node| human::visible(node)).collect();
        summary += &format!("cordoned: {}\n", nodes.join(", "));
    }
    summary.extend(health.copies.iter().map(|ages| copy_lines(out, ages)));
    if let Some(count) = health.never_backed_up {
        summary += &format!("never backed up: {}\n", human::counted(count, "volume"));
    }
    let columns = vec![Column::right("SHARD"), Column::left("HEALTH"), Column::left("REASON")];
    let row = |of_shard: &nbd_api::ShardHealth| {
        let reason = human::visible(of_shard.reason.as_deref().unwrap_or_default());
        vec![Cell::number(of_shard.shard.into()), shard::health(of_shard.status), reason.into()]
    };
    summary + &out.table(columns, health.shards.iter().map(row).collect())
}

/// One line for each of the volumes with the oldest copies.
fn copy_lines(out: &Output, ages: &CopyAges) -> String {
    let (noun, shown) = (ages.kind.noun(), ages.oldest.iter().take(COPIES_SHOWN_MAX));
    let more = ages.volumes.saturating_sub(shown.len() as u64);
    let mut text = String::new();
    for copy in shown {
        let (volume, age) = (human::name(&copy.volume), human::age(out.now, copy.taken));
        let remark = if copy.overdue { ", overdue" } else { "" };
        text += &format!("{noun} of {volume}: {age} old{remark}\n");
    }
    if more > 0 {
        let volumes = human::counted(more, "more volume");
        text += &format!("{noun} of {volumes}: see `nbdctl volume show`\n");
    }
    text
}

/// One line for each advice, with the shards to which it applies. The warnings follow.
fn remarks(health: &ClusterHealth, with_advice: bool) -> String {
    let mut text = String::new();
    for line in health.advice().into_iter().filter(|_| with_advice) {
        text += &format!("{}\n", human::visible(&line));
    }
    for warning in &health.warnings {
        let (message, advice) = (human::visible(&warning.message), human::visible(&warning.advice));
        text += &format!("warning: {message}\nhint: {advice}\n");
    }
    text
}

/// Summarises volumes and sessions. If a shard does not answer, the counts are marked as lower
/// bounds.
fn usage_summary(cluster: &Cluster, health: &ClusterHealth) -> String {
    // Older versions of the control API do not report missing shards.
    let down = health.shards.iter().filter(|shard| shard.status == HealthStatus::Down).count();
    let missing = cluster.missing_shards.len().max(down);
    if missing > 0 && missing >= usize::try_from(cluster.shards).unwrap_or(usize::MAX) {
        return "volumes unknown".to_owned();
    }
    let least = if missing > 0 { "at least " } else { "" };
    let volumes = human::counted(cluster.volumes, "volume");
    let (size, taken) = (human::amount(cluster.provisioned), human::amount(cluster.allocated));
    let sessions = human::counted(cluster.sessions, "session");
    let excess = cluster.provisioned_percent.filter(|percent| *percent > 100);
    let excess = excess.map(|percent| format!("; sizes add up to {percent}% of the space"));
    let excess = excess.unwrap_or_default();
    format!("{least}{volumes} ({size}, {taken} allocated), {least}{sessions}{excess}")
}

#[cfg(test)]
mod tests {
    use nbd_api::ShardHealth;

    use super::*;

    fn shown(missing: &[u32], down: u32, volumes: u64) -> String {
        let cluster = Cluster {
            name: "demo".to_owned(),
            id: None,
            id_pinned: false,
            id_conflict: None,
            id_advice: None,
            provisioned_percent: None,
            version: "1".to_owned(),
            health: HealthStatus::Down,
            shards: 2,
            nodes: 6,
            nodes_up: 3,
            volumes,
            provisioned: volumes << 30,
            allocated: volumes << 20,
            sessions: 1,
            missing_shards: missing.to_vec(),
            cordoned: Vec::new(),
        };
        let shard = |shard| {
            let status = if shard < down { HealthStatus::Down } else { HealthStatus::Ok };
            ShardHealth::new(shard, status, None)
        };
        let health = ClusterHealth {
            status: HealthStatus::Down,
            shards: (0..2).map(shard).collect(),
            warnings: Vec::new(),
            copies: Vec::new(),
            survives: None,
            never_backed_up: None,
            disk_outages: Vec::new(),
        };
        usage_summary(&cluster, &health)
    }

    #[test]
    fn missing_shards_are_not_counted_as_empty() {
        assert_eq!(shown(&[], 0, 0), "0 volumes (0, 0 allocated), 1 session");
        let some = "at least 7 volumes (7GiB, 7MiB allocated), at least 1 session";
        assert_eq!(shown(&[1], 0, 7), some);
        assert_eq!(shown(&[], 1, 7), some, "an older control API omits missing_shards");
        assert_eq!(shown(&[0, 1], 2, 0), "volumes unknown");
        assert_eq!(shown(&[], 2, 0), "volumes unknown");
    }
}
