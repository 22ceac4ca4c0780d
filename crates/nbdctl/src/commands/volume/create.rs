//! `nbdctl volume create` and `clone`.

use nbd_api::{CreateVolume, Volume, VolumeDetails, VolumeSettings};
use nbd_service::ByteSize;

use super::copy::{self, CloneFlags};
use super::grow::REPEATED_WITHIN;
use super::limits::LimitFlags;
use super::schedule::ScheduleFlag;
use super::{key, note_insufficient_space};
use crate::api::{ApiFlags, ApiResponse, Reply, requests};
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
    #[command(flatten)]
    copy_flags: Box<CloneFlags>,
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
  nbdctl volume clone vol1@monday busy1 --copy      # in the shard of its own name

A clone shares the data and the shard of its source, and needs space only for its own writes. With
--copy, the data passes through this machine, and the new name selects the shard. If the name is in
use, the exit code is 3. If the command gets no response, or is interrupted, repeat it.";

impl CloneArgs {
    pub(crate) fn run(
        self,
        mut context: CommandContext,
        api_flags: &ApiFlags,
    ) -> Result<(), Failure> {
        let Self { source, name, flags, copy_flags } = self;
        if !copy_flags.copy {
            let from = Some(source);
            return run(context, Args { name, size_argument: None, size: None, from, flags });
        }
        let response = copy::clone(&source, &flags.request(name)?, *copy_flags, api_flags)?;
        print_clone(&mut context, &response, "copied", &source)
    }
}

impl NewVolumeFlags {
    /// The request for an empty volume of the default size.
    fn request(self, name: String) -> Result<CreateVolume, Failure> {
        let Self { description, labels, schedule, limits, key: _ } = self;
        let schedule = schedule.schedule()?.filter(|schedule| !schedule.is_none());
        let settings = VolumeSettings {
            description,
            labels: labels.into_iter().map(|label| (label.key, label.value)).collect(),
            snapshot_schedule: schedule.map(|schedule| schedule.to_string()),
            iops_limit: limits.iops.filter(|limit| *limit > 0),
            bandwidth_limit: limits.bandwidth.filter(|limit| *limit > 0),
        };
        Ok(CreateVolume::new(name, settings))
    }
}

pub(super) fn run(context: CommandContext, args: Args) -> Result<(), Failure> {
    let (key, size) = (args.flags.key.clone(), args.size.or(args.size_argument));
    let request = CreateVolume {
        size: size.map(ByteSize::bytes),
        source: args.from,
        ..args.flags.request(args.name)?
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
    let response = match context.client.send(&requests::create_volume(volume, key)) {
        // An earlier attempt may have created the volume, although its response was lost.
        Err(failure) if failure.code() == CONFLICT && key.is_none() => {
            find_unused_match(&context, volume).ok_or(failure)?.into()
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
    let details = context.client.ask(&requests::volume_details(&request.name)).ok()?;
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
    let create = |key: Option<&str>| requests::create_volume(request, key);
    let response = once::post(&context.client, create, key, REPEATED_WITHIN)?;
    let verb = if response.status == 200 { "was already cloned" } else { "cloned" };
    print_clone(&mut context, &response, verb, source)
}

fn print_clone(
    context: &mut CommandContext,
    response: &Reply<Volume>,
    verb: &str,
    source: &str,
) -> Result<(), Failure> {
    context.out.print_response(response, |_, volume: &Volume| {
        let (name, size) = (human::name(&volume.name), human::size(volume.size));
        format!("{name} {verb} from {}: {size}, on shard {}\n", human::name(source), volume.shard)
    })
}
