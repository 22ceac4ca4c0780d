//! `nbdctl cluster plan` and `nbdctl cluster set`.

use nbd_api::{ClusterSettings, Placement, Plan, PlannedAction, UpdateCluster};
use nbd_service::{ByteSize, HumanDuration};

use crate::api::{ApiFlags, requests};
use crate::commands::shard::optional;
use crate::failure::Failure;
use crate::output::{Cell, Column, CommandContext, Output};
use crate::{human, size};

pub(super) const PLAN_HELP: &str = "\
With manual or paused placement, the actions are held: the plan shows what the planner would do.

Examples:
  nbdctl cluster plan
  nbdctl cluster plan --output json | jq .obstacles";

pub(super) const SET_HELP: &str = "\
Examples:
  nbdctl cluster set --placement auto
  nbdctl cluster set --placement paused
  nbdctl cluster set --replace-after 30m
  nbdctl cluster set --replicas 3
  nbdctl cluster set --copy-rate 500MiB
  nbdctl cluster set --keep-deleted 24h
  nbdctl cluster set --auto-create true --default-size 10GiB

A process with a cluster.toml takes --auto-create and --default-size from that file. Both flags are
refused while a node has one.";

/// Flags of `nbdctl cluster set`.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(super) struct Settings {
    /// Whether the planner acts. Placement begins as manual, and never returns to it.
    #[arg(long, value_name = "MODE")]
    placement: Option<PlacementFlag>,

    /// How long a node may be silent before other nodes take over its replicas. At first: 10m.
    #[arg(long, value_name = "TIME")]
    replace_after: Option<HumanDuration>,

    /// How long a deleted volume can be undeleted. At first 0s, which makes deletions final.
    #[arg(long, value_name = "TIME")]
    keep_deleted: Option<HumanDuration>,

    /// The planner gives each shard at least this many copies. At first 0: each keeps its number.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=6))]
    replicas: Option<u32>,

    /// Whether the first attach of an unknown name creates a volume.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    auto_create: Option<bool>,

    /// The size of a volume that is created without one.
    #[arg(long, value_name = "SIZE", value_parser = size::parse_and_warn)]
    default_size: Option<ByteSize>,

    /// What one machine receives in a second for repairs and moves. Applies at once. At first 0,
    /// which means 128MiB for each of its disks, up to 512MiB.
    #[arg(long, value_name = "SIZE", value_parser = size::parse_and_warn)]
    copy_rate: Option<ByteSize>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum PlacementFlag {
    /// Replace dead nodes, and balance data and leaders.
    Auto,
    /// Start nothing, not even a repair.
    Paused,
}

pub(super) fn plan(api_flags: &ApiFlags) -> Result<(), Failure> {
    CommandContext::new(api_flags)?.show(&requests::plan(), plan_text)
}

pub(super) fn set(settings: &Settings, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    let placement = settings.placement.map(|flag| match flag {
        PlacementFlag::Auto => Placement::Auto,
        PlacementFlag::Paused => Placement::Paused,
    });
    let replace_after_seconds = settings.replace_after.map(|time| time.get().as_secs());
    let keep_deleted_seconds = settings.keep_deleted.map(|time| time.get().as_secs());
    let update = UpdateCluster {
        placement,
        replace_after_seconds,
        keep_deleted_seconds,
        replicas: settings.replicas,
        auto_create: settings.auto_create,
        default_size: settings.default_size.map(ByteSize::bytes),
        copy_rate: settings.copy_rate.map(ByteSize::bytes),
    };
    let response = context.client.send(&requests::update_cluster(&update))?;
    context.out.print_response(&response, settings_text)
}

fn settings_text(out: &Output, settings: &ClusterSettings) -> String {
    let keep = Some(settings.keep_deleted_seconds).filter(|seconds| *seconds > 0);
    let replicas = (settings.replicas > 0).then(|| settings.replicas.to_string().into());
    let rate = settings.copy_rate.map(|rate| format!("{}/s", human::size(rate)));
    out.details(&[
        ("Placement", vec![settings.placement.as_str().into()]),
        ("Replace after", vec![human::time(settings.replace_after_seconds).into()]),
        ("Keep deleted", Vec::from_iter(keep.map(|seconds| human::time(seconds).into()))),
        ("Replicas", Vec::from_iter(replicas)),
        ("Auto-create", Vec::from_iter(settings.auto_create.map(|it| it.to_string().into()))),
        ("Default size", Vec::from_iter(settings.default_size.map(|it| human::size(it).into()))),
        ("Copy rate", Vec::from_iter(rate.map(Cell::from))),
    ])
}

fn plan_text(out: &Output, plan: &Plan) -> String {
    let mut text = settings_text(out, &plan.settings) + "\n";
    if !plan.actions.is_empty() {
        text += &action_table(out, plan);
    } else if plan.obstacles.is_empty() {
        text += "The planner has nothing to do.\n";
    }
    for obstacle in &plan.obstacles {
        let state = if obstacle.needs_operator { "blocked" } else { "waiting" };
        text += &format!("{state}: {}\n", human::visible(&obstacle.message));
    }
    if plan.settings.placement != Placement::Auto {
        text += "No action starts until `nbdctl cluster set --placement auto`.\n";
    }
    text
}

fn action_table(out: &Output, plan: &Plan) -> String {
    let mut columns = vec![Column::right("SHARD")];
    columns.extend(["ACTION", "FROM", "TO", "REASON", "STATE"].map(Column::left));
    columns.push(Column::right("SIZE"));
    let row = |action: &PlannedAction| {
        let PlannedAction { shard, kind, from, to, reason, bytes, .. } = action;
        let mut row = vec![Cell::number((*shard).into())];
        // A split has no target.
        let cell = |text: &String| optional(Some(text.as_str()).filter(|text| !text.is_empty()));
        row.extend([kind, from, to, reason].map(cell));
        row.extend([Cell::from(plan.state_of(action)), human::amount(*bytes).into()]);
        row
    };
    out.table(columns, plan.actions.iter().map(row).collect())
}
