//! `nbdctl volume`: create, show, grow and delete volumes.
//!
//! - `clones`: rolls back and flattens volumes.
//! - `create`: creates and clones volumes.
//! - `grow`: makes growing by `+SIZE` safe to retry.
//! - `limits`: parses `--iops` and `--bandwidth`.
//! - `manifest`: prints a PersistentVolume and its claim.
//! - `naming`: renames volumes, and undeletes them.
//! - `offline`: lists the volumes in a data directory.
//! - `copy`: makes a clone that shares no data.
//! - `promote`: turns a standby into an ordinary volume.
//! - `release`: opens an unfinished volume to clients.
//! - `restore`: lets the cluster restore a volume from a repository.
//! - `rules`: grants and revokes access.
//! - `schedule`: parses `--snapshots`.
//! - `set`: changes one volume, or all volumes with a label.

mod clones;
mod copy;
mod create;
mod grow;
mod limits;
mod manifest;
mod naming;
mod offline;
mod promote;
mod release;
mod restore;
pub(super) mod rules;
mod schedule;
mod set;

use std::str::FromStr;

use clap::{Subcommand, ValueEnum};
use nbd_api::{
    CopyKind, Fenced, FillKind, HealthStatus, ListedVolume, ResizeVolume, Snapshot, SnapshotUse,
    Timestamp, TraceVolume, Traced, UpdateVolume, Volume, VolumeDetails,
};
use nbd_model::WriterId;
use nbd_model::snapshot::KEEP_LABEL;
use nbd_service::{ByteSize, stderr};

pub(crate) use self::clones::RollbackArgs;
pub(crate) use self::create::CloneArgs;
use crate::api::{ApiFlags, Client, List, ListScope, Request, requests, with_labels};
use crate::commands::shard;
use crate::data_dir::DataDirFlags;
use crate::failure::{CONFLICT, Failure};
use crate::human;
use crate::labels::{self, Label, LabelChanges, Selector};
use crate::output::{Cell, Column, CommandContext, Output, Style, terminal};
use crate::size::{MIB, bare_warning, parse_and_warn};

/// Flags of `nbdctl volume`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a volume.
    #[command(after_help = create::HELP, alias = "new")]
    Create(create::Args),
    /// Create a writable copy of a snapshot or a volume, at once.
    #[command(after_help = create::CLONE_HELP)]
    Clone(CloneArgs),
    /// List volumes.
    #[command(after_help = LIST_HELP, alias = "ls")]
    List {
        /// List only volumes whose names begin with this text.
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// List only volumes whose names contain this text, in any case.
        #[arg(long, value_name = "TEXT", conflicts_with = "data_dir")]
        contains: Option<String>,
        /// List the deleted volumes that can be undeleted, the last one first.
        #[arg(long, conflicts_with_all = ["contains", "Selector", "sort", "reverse", "data_dir"])]
        deleted: bool,
        #[command(flatten)]
        selector: Selector,
        /// Sort by this property.
        #[arg(long, alias = "sort-by", default_value = "name", value_name = "ORDER")]
        sort: Sort,
        /// Reverse the order.
        #[arg(long)]
        reverse: bool,
        /// List at most this number of volumes. Default: all.
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
        #[command(flatten)]
        source: DataDirFlags,
    },
    /// Show the details of a volume.
    #[command(aliases = ["inspect", "info", "describe"])]
    #[command(after_help = "Examples:\n  nbdctl volume show vol1\n  \
                            nbdctl volume show vol1 --output json | jq .allocated")]
    Show {
        /// The name of the volume.
        name: String,
    },
    /// List volumes, or show one.
    #[command(hide = true)]
    Get {
        /// The name of the volume.
        name: Option<String>,
    },
    /// Make a volume larger. Clients see the new size after the next attach.
    #[command(after_help = GROW_HELP, aliases = ["resize", "extend", "expand"])]
    #[command(override_usage = "nbdctl volume grow [OPTIONS] <NAME> <SIZE>")]
    Grow {
        /// The name of the volume.
        name: String,
        /// The new size, for example 20GiB, or the amount to add, for example +5GiB.
        #[arg(required_unless_present = "new_size")]
        size: Option<NewSize>,
        /// An alternative to the argument SIZE.
        #[arg(long = "size", short = 's', short_alias = 'L', value_name = "SIZE", hide = true)]
        #[arg(conflicts_with = "size")]
        new_size: Option<NewSize>,
        /// Allow a smaller size. All data past the new end is lost.
        #[arg(long)]
        shrink_and_lose_data: bool,
        /// The name that rbd has for --shrink-and-lose-data.
        #[arg(long, hide = true)]
        allow_shrink: bool,
    },
    /// Change the description, the labels, the snapshot schedule and the limits of volumes.
    #[command(after_help = set::HELP, alias = "update")]
    Set(set::Args),
    /// Change the labels of a volume.
    #[command(after_help = "Example:\n  nbdctl volume label vol1 tier=gold --unlabel team")]
    #[command(override_usage = "nbdctl volume label [OPTIONS] <NAME> [KEY=VALUE]...")]
    Label {
        /// The name of the volume.
        name: String,
        #[command(flatten)]
        changes: LabelChanges,
    },
    #[command(flatten)]
    Clones(clones::Command),
    #[command(flatten)]
    Rules(rules::Command),
    #[command(flatten)]
    Naming(naming::Command),
    /// Restore a volume from a repository of the cluster.
    #[command(after_help = restore::HELP)]
    Restore(restore::Args),
    /// Print a PersistentVolume and a claim, with which pods in Kubernetes use a volume.
    #[command(after_help = manifest::HELP)]
    Manifest(manifest::Args),
    /// Turn a standby into an ordinary volume. On a terminal, nbdctl asks for confirmation.
    #[command(after_help = promote::HELP)]
    Promote {
        /// The name of the standby.
        name: String,
        /// Keep the present content instead of the last complete round. It can mix two rounds.
        #[arg(long)]
        as_is: bool,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Give up a restore, import or copy, and let clients attach the volume as it is.
    #[command(after_help = release::HELP)]
    Release {
        /// The name of the unfinished volume.
        name: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Take a volume from its single writer for good. The writer's device fails.
    #[command(after_help = FENCE_HELP)]
    Fence {
        /// The name of the volume.
        name: String,
        /// Fence only the writer with this ID. `nbdctl volume show` and `session list` show IDs.
        #[arg(long, value_name = "ID")]
        writer: Option<WriterId>,
    },
    /// Trace the next requests of a volume, from the clients to every replica.
    #[command(after_help = TRACE_HELP)]
    Trace {
        /// The name of the volume.
        name: String,
        /// The number of requests to trace for each attached client.
        #[arg(long, default_value_t = 10, value_name = "COUNT",
              value_parser = clap::value_parser!(u32).range(1..=1000))]
        requests: u32,
    },
    /// Delete volumes and all their data. On a terminal, nbdctl asks for confirmation.
    #[command(after_help = RM_HELP, aliases = ["remove", "delete", "del"])]
    Rm {
        /// The names of the volumes.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Disconnect attached clients, and delete the volumes.
        #[arg(long, short)]
        force: bool,
        /// Also delete the snapshots of the volumes.
        #[arg(long)]
        with_snapshots: bool,
        /// If clones need a snapshot, hide it now and free it with the last of them.
        #[arg(long, requires = "with_snapshots")]
        when_unused: bool,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl volume create vol1 --size 10GiB --label team=a
  nbdctl volume list --label team=a
  nbdctl volume grow vol1 +5GiB
  nbdctl volume rm vol1";

const LIST_HELP: &str = "\
Examples:
  nbdctl volume list
  nbdctl volume list --prefix db/ --label tier=gold
  nbdctl volume list --sort size --reverse --limit 10
  nbdctl volume list --output json | jq -r '.[].name'
  nbdctl volume list --data-dir /var/lib/cinderblock/nbd-1-1     # a stopped node

USED is the space that the volume takes up on each replica. ATTACHED is the number of connections
of its clients. SNAP-USED is the further space that only its snapshots take up. HEALTH is that of
its shard. BACKUP is the age of its last backup into a repository.

A clone or a rolled-back volume also has the data of its PARENT, which USED does not count. The
hidden snapshots of a deleted volume count in SNAP-USED of one clone that needs them.

If a shard does not answer, its volumes are missing, and the exit code is 4.";

const GROW_HELP: &str = "\
Examples:
  nbdctl volume grow vol1 20GiB
  nbdctl volume grow vol1 +5GiB
  nbdctl volume grow vol1 1GiB --shrink-and-lose-data

If a command with +SIZE gets no response, repeat it. The volume grows only once.";

const FENCE_HELP: &str = "\
Examples:
  nbdctl volume fence vol1
  nbdctl volume fence vol1 --writer 5f0c1a7e9b3d4c6281e0a4d7c2b9f813

The writer loses what it has not written yet, as in a power failure. Other writers may attach at
once. Readers and shared writers stay attached. Without --writer, all waiting writers end too.";

const TRACE_HELP: &str = "\
Examples:
  nbdctl volume trace vol1
  nbdctl volume trace vol1 --requests 100 --output json | jq -r .search

The processes send traces to the collector in OTEL_EXPORTER_OTLP_ENDPOINT or JAEGER_AGENT_HOST. If
the control API was started with --jaeger-ui, nbdctl prints a link to the traces.";

const RM_HELP: &str = "\
Examples:
  nbdctl volume rm vol1
  nbdctl volume rm scratch1 scratch2 --yes
  nbdctl volume rm vol1 --force                  # disconnects its clients
  nbdctl volume rm vol1 --with-snapshots

Without --force, a volume with attached clients is not deleted, and the exit code is 3. A device
that writes also counts as attached without a connection, until the writer timeout ends. A read-only
device does not. A volume with snapshots needs --with-snapshots, unless they are only the bases of
backups. The space of a deleted volume becomes free soon after, unless
`nbdctl cluster set --keep-deleted` keeps the volume.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Sort {
    Name,
    Size,
    Created,
    Modified,
    #[value(alias = "used")]
    Allocated,
}

/// An absolute size, or an amount to add to the current size.
#[derive(Debug, Clone, Copy)]
enum NewSize {
    To(u64),
    /// An absolute size that was written without a unit.
    ToBare(u64),
    By(u64),
}

impl FromStr for NewSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let size =
            |text: &str| text.parse().map(ByteSize::bytes).map_err(|error| error.to_string());
        match text.strip_prefix('+') {
            Some(more) => parse_and_warn(more).map(|more| Self::By(more.bytes())),
            None if text.trim().parse::<u64>().is_ok() => size(text).map(Self::ToBare),
            None => size(text).map(Self::To),
        }
    }
}

/// Parses an idempotency key, which must be valid in an HTTP header.
pub(crate) fn key(text: &str) -> Result<String, String> {
    let fits = (1..=255).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
    if fits {
        Ok(text.to_owned())
    } else {
        Err("expected 1 to 255 visible ASCII characters".to_owned())
    }
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let context = CommandContext::new(api_flags)?;
    match args.command {
        Command::Create(args) => create::run(context, args),
        Command::Clone(args) => args.run(context, api_flags),
        Command::List { deleted: true, prefix, limit, .. } => {
            naming::list_deleted(context, prefix.as_deref(), limit)
        }
        Command::List { prefix, contains, selector, sort, reverse, limit, source, .. } => {
            let labels = selector.labels();
            if let Some(dir) = &source.data_dir {
                let store = source.open(dir, api_flags)?;
                let query = offline::Query { prefix, labels, sort, reverse, limit };
                return offline::list(context.out, &store, &source, &query);
            }
            let minus = if reverse { "-" } else { "" };
            let sort = sort.to_possible_value().map(|sort| format!("{minus}{}", sort.get_name()));
            let all = requests::volumes().with_prefix(prefix.as_deref()).sorted_by(sort.as_deref());
            list(context, with_labels(all.containing(contains.as_deref()), &labels), limit)
        }
        Command::Show { name } | Command::Get { name: Some(name) } => show(context, &name),
        Command::Get { name: None } => list(context, requests::volumes(), None),
        Command::Grow { name, size, new_size, shrink_and_lose_data, allow_shrink } => {
            let force = shrink_and_lose_data || allow_shrink;
            match size.or(new_size) {
                Some(NewSize::ToBare(size)) if allow_shrink && !shrink_and_lose_data => {
                    let volume = context.client.ask(&requests::volume(&name))?;
                    refuse_likely_mib(size, volume.size)?;
                    resize(context, &name, size, force)
                }
                Some(NewSize::ToBare(size)) => resize(context, &name, size, force)
                    .map_err(|failure| explain_bare(failure, size)),
                Some(NewSize::To(size)) => resize(context, &name, size, force),
                Some(NewSize::By(more)) => grow::by(context, &name, more),
                None => Err(Failure::usage("specify the new size, for example 20GiB")),
            }
        }
        Command::Set(args) => set::run(context, args),
        Command::Label { name, changes } => {
            let update = UpdateVolume { labels: changes.patch(), ..UpdateVolume::default() };
            set::set_one(context, &name, &update)
        }
        Command::Clones(command) => clones::run(context, command),
        Command::Rules(command) => rules::run(context, command),
        Command::Naming(command) => naming::run(context, command),
        Command::Manifest(args) => manifest::run(context, &args),
        Command::Restore(args) => restore::run(context, args),
        Command::Promote { name, as_is, yes } => {
            api_flags.refuse_overrides(&[])?;
            let promote = if as_is { promote::as_is } else { promote::run };
            promote(context, &name, yes)
        }
        Command::Release { name, yes } => release::run(context, &name, yes),
        Command::Fence { name, writer } => fence(context, &name, writer),
        Command::Trace { name, requests } => trace(context, &name, requests),
        Command::Rm { names, force, with_snapshots, when_unused, yes } => {
            confirm_removal(&names, with_snapshots, yes)?;
            remove(context, &names, with_snapshots, |name| {
                let request = requests::delete_volume(name).force(force);
                request.with_snapshots(with_snapshots).when_unused(when_unused)
            })
        }
    }
}

/// Tells the user if the disks cannot hold the whole volume. A failed check fails no command.
fn note_insufficient_space(context: &CommandContext, name: &str) {
    let Ok(mut details) = context.client.ask(&requests::volume_details(name)) else { return };
    // A request for the shard waits longer for busy nodes.
    let shard = requests::shard(details.volume.shard);
    details.writable = details.writable.or_else(|| context.client.ask(&shard).ok()?.writable);
    if let Some(free) = details.insufficient_space() {
        let (name, free) = (human::name(name), human::amount(free));
        stderr::print_line(&format!(
            "note: the disks have space for only {free} more of {name}; beyond that, writes fail"
        ));
    }
}

fn list(
    mut context: CommandContext,
    request: List<Volume>,
    limit: Option<u64>,
) -> Result<(), Failure> {
    context.list(&request.read_as(), limit.into(), list_columns(), list_row)
}

fn list_columns() -> Vec<Column> {
    vec![
        Column::left("NAME"),
        Column::right("SIZE"),
        Column::right("USED"),
        Column::right("ATTACHED"),
        Column::right("SHARD"),
        Column::right("AGE"),
        Column::right("SNAPSHOTS"),
        Column::right("SNAP-USED"),
        Column::left("LABELS"),
        Column::left("HEALTH"),
        Column::left("PARENT"),
        Column::right("BACKUP"),
    ]
}

fn list_row(out: &Output, listed: &ListedVolume) -> Vec<Cell> {
    let ListedVolume { volume, allocated, attached, snapshots, parent, health, .. } = listed;
    let age = |then: Option<Timestamp>| {
        then.map_or_else(Cell::none, |then| human::age(out.now, then).into())
    };
    let (backup, mut others) = (CopyKind::Backup.last(&volume.labels), volume.labels.clone());
    if backup.is_some() {
        others.remove(CopyKind::Backup.time_label());
    }
    vec![
        human::name(&volume.name).into(),
        human::amount(volume.size).into(),
        allocated.map_or_else(Cell::none, |bytes| human::amount(bytes).into()),
        attached.map_or_else(Cell::none, |count| Cell::number(count.into())),
        Cell::number(volume.shard.into()),
        age(volume.created),
        Cell::number(snapshots.count.into()),
        human::amount(snapshots.allocated).into(),
        labels::cell(&others),
        // The trouble of a shard is more urgent than the state of one of its volumes.
        match (health, &volume.fill) {
            (Some(HealthStatus::Ok) | None, Some(fill)) if fill.kind != FillKind::Standby => {
                Cell::new("unfinished", Style::Warn)
            }
            _ => health.map_or_else(Cell::none, shard::health),
        },
        parent.as_ref().map_or_else(Cell::none, |it| clones::parent_word(it).into()),
        age(backup),
    ]
}

fn show(mut context: CommandContext, name: &str) -> Result<(), Failure> {
    context.show(&requests::volume_details(name), details_of)
}

fn details_of(out: &Output, details: &VolumeDetails) -> String {
    let VolumeDetails { volume, allocated, sessions, leader, .. } = details;
    let leader = match leader {
        Some(leader) => format!("led by {leader}"),
        None => "without a leader".to_owned(),
    };
    let own = if details.parent.is_some() { " of its own" } else { "" };
    let mut rows = vec![
        ("Name", vec![human::name(&volume.name).into()]),
        ("Size", vec![human::size(volume.size).into()]),
        ("Allocated", vec![(human::amount(*allocated) + own).into()]),
        ("Snapshots", vec![snapshots_text(details.snapshots).into()]),
        ("Schedule", volume.snapshot_schedule.iter().map(|it| human::visible(it).into()).collect()),
        ("Shard", vec![format!("{}, {leader}", volume.shard).into()]),
        ("Sessions", vec![Cell::number((*sessions).into())]),
        ("Created", vec![human::moment(out.now, volume.created).into()]),
        ("Modified", vec![human::moment(out.now, volume.modified).into()]),
        ("Id", vec![human::visible(&volume.id).into()]),
        ("Description", volume.description.lines().map(|l| human::visible(l).into()).collect()),
        ("Labels", labels::texts(&volume.labels).into_iter().map(Into::into).collect()),
    ];
    rows.extend(details.parent.as_ref().map(|it| ("Parent", vec![clones::parent_text(it).into()])));
    let remark = |text: &Option<String>| text.iter().map(|it| human::visible(it).into()).collect();
    let last = |kind: CopyKind| {
        Vec::from_iter(kind.last(&volume.labels).map(|it| human::moment(out.now, Some(it)).into()))
    };
    rows.extend([
        ("Hidden", hidden_lines(details.snapshots)),
        ("Overdue", remark(&details.schedule_overdue)),
        ("State", remark(&volume.fill.as_ref().map(|fill| fill.kind.state().to_owned()))),
        ("Held by", remark(&details.holder)),
        ("Health", details.health.map(shard::health).into_iter().collect()),
        ("Reason", remark(&details.health_reason)),
        ("Limits", remark(&limits::summary(volume))),
        ("Backup", last(CopyKind::Backup)),
        ("Standby", last(CopyKind::Mirror)),
    ]);
    out.details(&rows)
}

/// Deleted snapshots occupy space until they are reclaimed.
fn snapshots_text(SnapshotUse { count, allocated, .. }: SnapshotUse) -> String {
    match (count, allocated) {
        (0, 0) => "0".to_owned(),
        _ => format!("{count}, using {}", human::amount(allocated)),
    }
}

fn hidden_lines(SnapshotUse { hidden, inherited, .. }: SnapshotUse) -> Vec<Cell> {
    let own = (hidden > 0).then(|| human::counted(hidden.into(), "snapshot"));
    let inherited = (inherited > 0)
        .then(|| format!("{} in snapshots of deleted volumes", human::amount(inherited)));
    let line = |what| format!("{what}, until the clones are flattened or deleted").into();
    own.into_iter().chain(inherited).map(line).collect()
}

fn resize(mut context: CommandContext, name: &str, size: u64, force: bool) -> Result<(), Failure> {
    let response = context.client.resize(name, &ResizeVolume { size, force })?;
    context.out.print_response(&response, |_, volume: &Volume| size_line(volume))?;
    note_after_resize(&context, name);
    Ok(())
}

/// Adds the meaning of a number without a unit to a refusal. A user who means MiB would otherwise
/// follow the hint that allows the shrink.
fn explain_bare(failure: Failure, number: u64) -> Failure {
    if failure.code() != CONFLICT {
        return failure;
    }
    failure.note(bare_warning(number))
}

/// Refuses to shrink a volume of `size` bytes to `number` bytes if the user probably means MiB, as
/// rbd does. Scripts pass real byte counts, so all other numbers stay valid.
fn refuse_likely_mib(number: u64, size: u64) -> Result<(), Failure> {
    /// A resize rarely multiplies the size by more than this.
    const GROWTH_MAX: u64 = 4;
    let is_likely_mib = number < MIB || number <= size / MIB * GROWTH_MAX;
    if number >= size || !is_likely_mib {
        return Ok(());
    }
    let (from, to) = (human::size(size), human::size(number));
    let message = format!("{number} has no unit, and would shrink the volume from {from} to {to}");
    Err(Failure::usage(message).hint(format!("write {number}MiB, or {number}B for bytes")))
}

/// A client learns the size only when it attaches.
fn note_after_resize(context: &CommandContext, name: &str) {
    let details = context.client.ask(&requests::volume_details(name));
    if details.is_ok_and(|details| details.attached > Some(0)) {
        stderr::print_line(
            "note: attached clients keep the old size: repeat `nbdctl mount`, run `nbdctl attach \
             --grow DEVICE`, or restart the virtual machine",
        );
    }
    note_insufficient_space(context, name);
}

fn size_line(volume: &Volume) -> String {
    format!("{} has {}\n", human::name(&volume.name), human::size(volume.size))
}

fn fence(mut context: CommandContext, name: &str, writer: Option<WriterId>) -> Result<(), Failure> {
    let request = match writer {
        Some(id) => requests::fence_writer(name, &id.to_string()),
        None => requests::fence_volume(name),
    };
    let response = context.client.send(&request)?;
    context.out.print_response(&response, |_, Fenced { fenced, writer_id }: &Fenced| {
        let name = human::name(name);
        match writer_id.as_deref().map(human::visible) {
            Some(id) => format!("{name}: writer {id} is fenced, and cannot resume\n"),
            None if *fenced => format!("{name}: its single writer is fenced\n"),
            None if writer.is_some() => {
                let advice = "`nbdctl volume show` names the writer that holds a volume";
                format!("{name} has no such writer: there is nothing to fence\n{advice}\n")
            }
            None => format!("{name} has no single writer: there is nothing to fence\n"),
        }
    })
}

fn trace(mut context: CommandContext, name: &str, requests: u32) -> Result<(), Failure> {
    let response = context.client.send(&requests::trace_volume(name, &TraceVolume { requests }))?;
    context.out.print_response(&response, |_, traced: &Traced| {
        let (name, Traced { requests, sessions, search }) = (human::name(name), traced);
        let (what, whose) = match (requests, sessions) {
            (_, 0) => {
                return format!("no client is attached to {name}: there is nothing to trace\n");
            }
            (1, 1) => ("the next request".to_owned(), "of its client".to_owned()),
            (_, 1) => (format!("the next {requests} requests"), "of its client".to_owned()),
            _ => {
                (format!("the next {requests} requests"), format!("of each of {sessions} clients"))
            }
        };
        let search = search.as_deref().map_or_else(String::new, |url| human::visible(url) + "\n");
        format!("{name}: {what} {whose} will be traced\n{search}")
    })
}

fn confirm_removal(names: &[String], with_snapshots: bool, yes: bool) -> Result<(), Failure> {
    let shown: Vec<String> = names.iter().map(|name| human::name(name)).collect();
    let what = if with_snapshots { "data and snapshots" } else { "data" };
    let question = match shown.as_slice() {
        [one] => format!("Delete {one} and all its {what}?"),
        many => format!("Delete {} volumes and all their {what}: {}?", many.len(), many.join(" ")),
    };
    terminal::confirm(&question, yes)
}

/// Deletes each volume, and continues after a failure.
fn remove(
    mut context: CommandContext,
    names: &[String],
    with_snapshots: bool,
    request: impl Fn(&str) -> Request<requests::Deleted>,
) -> Result<(), Failure> {
    Failure::for_each_name(names, |name| {
        let client = &context.client;
        if let Err(refusal) = client.send(&request(name)) {
            if with_snapshots || refusal.code() != CONFLICT || !has_only_bases(client, name) {
                return Err(refusal);
            }
            client.send(&request(name).with_snapshots(true))?;
        }
        context.out.print_message(&format!("{} deleted", human::name(name)))
    })
}

/// Whether the volume has snapshots, and each is only the base of its next backup.
fn has_only_bases(client: &Client, name: &str) -> bool {
    let is_base = |Snapshot { labels, .. }: &Snapshot| {
        CopyKind::of_base(labels) == Some(CopyKind::Backup) && !labels.contains_key(KEEP_LABEL)
    };
    client.collect(&requests::snapshots(Some(name)), ListScope::All).is_ok_and(|page| {
        page.missing_shards.is_empty() && !page.items.is_empty() && page.items.iter().all(is_base)
    })
}
