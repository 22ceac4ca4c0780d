//! `nbdctl volume create` and `clone`.

use nbd_api::{CreateVolume, Volume, VolumeDetails};
use nbd_service::ByteSize;

use super::grow::REPEATED_WITHIN;
use super::limits::LimitFlags;
use super::schedule::ScheduleFlag;
use super::{key, note_insufficient_space, url};
use crate::api::{ApiResponse, Url};
use crate::failure::{CONFLICT, Failure};
use crate::labels::Label;
use crate::output::CommandContext;
use crate::{human, once, size};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name to which clients attach.
    name: String,
    /// The same as --size.
    #[arg(value_name = "SIZE", value_parser = size::parse_and_warn, conflicts_with = "size")]
    size_argument: Option<ByteSize>,
    /// The size, for example 10GiB. Default: the default size of the cluster.
    #[arg(long, short, short_alias = 'L', value_name = "SIZE", value_parser = size::parse_and_warn)]
    size: Option<ByteSize>,
    /// Create a clone of this volume, or of VOLUME@SNAPSHOT.
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["size", "size_argument"])]
    from: Option<String>,
    #[command(flatten)]
    flags: NewVolumeFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CloneArgs {
    /// The snapshot to copy, as VOLUME@SNAPSHOT. `nbdctl volume clone` also copies a volume.
    #[arg(value_name = "VOLUME")]
    pub(crate) source: String,
    /// The name of the clone.
    #[arg(value_name = "NEW")]
    name: String,
    #[command(flatten)]
    flags: NewVolumeFlags,
}

#[derive(Debug, clap::Args)]
struct NewVolumeFlags {
    /// A description of the new volume.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
    description: String,
    /// A label of the new volume. Repeat the option for several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    labels: Vec<Label>,
    #[command(flatten)]
    schedule: ScheduleFlag,
    #[command(flatten)]
    limits: LimitFlags,
    /// An idempotency key, unique to the new volume. Repeating the command with the same key
    /// creates the volume only once.
    #[arg(long, value_name = "WORD", value_parser = key)]
    key: Option<String>,
}

pub(super) const HELP: &str = "\
Examples:
  nbdctl volume create vol1 --size 10GiB
  nbdctl volume create db/main --size 1TiB --description 'the shop' --label team=a --label tier=gold
  nbdctl volume create vol3 10GiB --snapshots 'hourly:24 daily:14'
  nbdctl volume create vol2 --key order-4711     # safe to retry

If the name is in use, the exit code is 3. A repeated command succeeds if the existing volume
matches the request and is unused.";

pub(super) const CLONE_HELP: &str = "\
Examples:
  nbdctl volume clone vol1@monday test1
  nbdctl volume clone vol1 test2 --label team=a     # the current content

A clone shares the data of its source, and needs space only for its own writes. If the name is in
use, the exit code is 3. If the command gets no response, repeat it.";

impl CloneArgs {
    pub(crate) fn run(self, context: CommandContext) -> Result<(), Failure> {
        let Self { source, name, flags } = self;
        run(context, Args { name, size_argument: None, size: None, from: Some(source), flags })
    }
}

pub(super) fn run(context: CommandContext, args: Args) -> Result<(), Failure> {
    let NewVolumeFlags { description, labels, schedule, limits, key } = args.flags;
    let schedule = schedule.schedule()?.filter(|schedule| !schedule.is_none());
    let request = CreateVolume {
        name: args.name,
        size: args.size.or(args.size_argument).map(ByteSize::bytes),
        description,
        labels: labels.into_iter().map(|label| (label.key, label.value)).collect(),
        source: args.from,
        snapshot_schedule: schedule.map(|schedule| schedule.to_string()),
        iops_limit: limits.iops.filter(|limit| *limit > 0),
        bandwidth_limit: limits.bandwidth.filter(|limit| *limit > 0),
    };
    match request.source {
        Some(_) => clone(context, &request, key.as_deref()),
        None => create(context, &request, key.as_deref()),
    }
}

fn create(
    mut context: CommandContext,
    volume: &CreateVolume,
    key: Option<&str>,
) -> Result<(), Failure> {
    let response = match context.client.create(&Url::new("/volumes"), volume, key) {
        // An earlier attempt may have created the volume, although its response was lost.
        Err(failure) if failure.code() == CONFLICT && key.is_none() => {
            find_unused_match(&context, volume).ok_or(failure)?
        }
        response => response?,
    };
    let verb = if response.status == 200 { "already exists" } else { "created" };
    context.out.print_response(&response, |_, volume: &Volume| {
        let (name, size) = (human::name(&volume.name), human::size(volume.size));
        format!("{name} {verb}: {size}, on shard {}\n", volume.shard)
    })?;
    note_insufficient_space(&context, &volume.name);
    Ok(())
}

/// Returns the existing volume if it matches the request and is unused.
fn find_unused_match(context: &CommandContext, request: &CreateVolume) -> Option<ApiResponse> {
    let details: VolumeDetails = context.client.fetch(&url(&request.name)).ok()?;
    let VolumeDetails { volume, allocated, parent, sessions, .. } = details;
    let is_match = parent.is_none()
        && request.size.is_none_or(|size| size == volume.size)
        && request.description == volume.description
        && request.labels == volume.labels
        && request.iops_limit.is_none_or(|limit| Some(limit) == volume.iops_limit)
        && request.bandwidth_limit.is_none_or(|limit| Some(limit) == volume.bandwidth_limit)
        && request.snapshot_schedule.iter().all(|it| Some(it) == volume.snapshot_schedule.as_ref());
    let text = serde_json::to_string(&volume).ok()?;
    (is_match && allocated == 0 && sessions == 0).then_some(ApiResponse { status: 200, text })
}

fn clone(
    mut context: CommandContext,
    request: &CreateVolume,
    key: Option<&str>,
) -> Result<(), Failure> {
    let source = request.source.as_deref().unwrap_or_default();
    let url = Url::new("/volumes");
    let response = once::post(&context.client, &url, request, key, REPEATED_WITHIN)?;
    let verb = if response.status == 200 { "was already cloned" } else { "cloned" };
    context.out.print_response(&response, |_, volume: &Volume| {
        let (name, size) = (human::name(&volume.name), human::size(volume.size));
        format!("{name} {verb} from {}: {size}, on shard {}\n", human::name(source), volume.shard)
    })
}
