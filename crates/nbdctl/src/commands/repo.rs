//! `nbdctl repo`: repositories of backups. Most commands also work without a cluster.

mod add;
mod check;
mod cluster;
mod delete;
mod export;
mod init;
mod keep;
mod list;
pub(super) mod mount;
mod serve;
pub(super) mod settings;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Subcommand;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use nbd_backup::{Catalog, Listing, Repository, VolumeId};

use crate::api::ApiFlags;
use crate::copying::{self, ProgressDisplay, RepositoryFlags};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::human;

pub(crate) const HELP: &str = "\
REPO is a name from `nbdctl repo list`, whose key and credentials the cluster gives to its admins.
It can also be a location, which needs no cluster: s3://BUCKET/PREFIX or a directory.

For a location, S3 takes its settings from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
AWS_SESSION_TOKEN, AWS_REGION and AWS_ENDPOINT_URL, or from AWS_PROFILE and the files in ~/.aws. It
obeys HTTPS_PROXY, HTTP_PROXY and NO_PROXY. For a cloud role, set NBDCTL_S3_ROLE to instance,
container or web-identity.

Examples:
  nbdctl repo add offsite s3://bucket/prod --key-file prod.key
  nbdctl backup offsite db
  nbdctl repo list offsite
  nbdctl repo check offsite
  nbdctl restore s3://bucket/prod --key-file prod.key         # after the loss of the cluster

Exit codes:
  1   an object is damaged, a disk is full, or the command was interrupted
  2   no such bucket, repository, volume or backup
  3   another run holds the lock, or the target exists
  4   the S3 server or the cluster does not answer
  5   wrong key, credentials or certificate
  64  invalid option, variable or key file";

const LOCATION_HELP: &str = "The location: s3://BUCKET/PREFIX, or a directory";

const LIST_HINT: &str = "`nbdctl repo list REPO` shows all backups";

const INTERRUPTED: &str = "interrupted; repeat the command";

/// Lists show this many digits of an identity, and arguments need as many.
const IDENTITY_DIGITS: usize = 8;

/// The number of volumes that are listed at once, to hide the latency of S3.
const CONCURRENT_LISTINGS: usize = 4;

/// Flags of `nbdctl repo`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,

    /// Print no progress.
    #[arg(long, short, global = true)]
    quiet: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a repository and its key, without a cluster.
    #[command(after_help = init::HELP, alias = "create")]
    #[command(mut_arg("key_file", |arg| arg.help("The key file to create or to use")))]
    #[command(mut_arg("path", |arg| arg.help(LOCATION_HELP)))]
    Init(Target),
    #[command(flatten)]
    Cluster(cluster::Command),
    /// List the backups in REPO, by volume and oldest first, or the repositories of the cluster.
    #[command(after_help = list::HELP, alias = "ls")]
    List(list::Args),
    /// Look for missing and damaged objects.
    #[command(alias = "verify")]
    Check(check::Args),
    /// Delete expired backups, and the data that no backup needs.
    Prune(delete::PruneArgs),
    /// Delete chosen backups of a volume, even the newest.
    #[command(alias = "rm")]
    Forget(delete::ForgetArgs),
    /// Protect chosen backups from each prune.
    Keep(keep::Args),
    /// Remove the locks and leases of killed runs.
    Unlock(delete::UnlockArgs),
    /// Copy a backup into a raw image.
    Export(export::Args),
    /// Mount a backup read-only, without a restore.
    Mount(mount::Args),
    /// Serve backups read-only over NBD.
    Serve(serve::Args),
    /// Show the jobs, quotas, receivers and defaults of a lost cluster, and put them back.
    Settings(settings::Args),
}

/// The repository of a command.
#[derive(Debug, clap::Args)]
struct Target {
    /// The repository: its name in the cluster, s3://BUCKET/PREFIX, or a directory.
    #[arg(value_name = "REPO")]
    path: PathBuf,

    #[command(flatten)]
    flags: RepositoryFlags,
}

/// Some volumes of a repository.
#[derive(Debug, clap::Args)]
struct Selection {
    #[command(flatten)]
    repository: Target,

    /// The volumes, by a name that they have or had, or by their identity. Default: all.
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,
}

/// A volume in a repository.
struct ListedVolume {
    id: VolumeId,
    /// The ID stands in for a name that no readable backup has.
    name: String,
    listing: Listing,
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let progress = &ProgressDisplay::new(args.quiet);
    let (interrupted, command) = match &args.command {
        Command::Init(args) => (INTERRUPTED, init::run(args, api_flags, progress).boxed_local()),
        Command::Cluster(command) => return cluster::run(command, api_flags),
        Command::List(args) => match args.selection() {
            Some(chosen) => (INTERRUPTED, list::run(chosen, api_flags, progress).boxed_local()),
            None => return cluster::list(api_flags),
        },
        Command::Check(args) => (INTERRUPTED, check::run(args, api_flags, progress).boxed_local()),
        Command::Prune(args) => (INTERRUPTED, args.run(api_flags, progress).boxed_local()),
        Command::Keep(args) => (INTERRUPTED, keep::run(args, api_flags, progress).boxed_local()),
        Command::Forget(args) => {
            args.confirm()?;
            (INTERRUPTED, args.run(api_flags, progress).boxed_local())
        }
        Command::Unlock(args) => {
            args.confirm()?;
            (INTERRUPTED, args.run(api_flags, progress).boxed_local())
        }
        Command::Mount(args) => return mount::run(args, api_flags),
        Command::Serve(args) => return serve::run(args, api_flags, progress),
        Command::Settings(args) => return settings::run(args, api_flags, progress),
        Command::Export(args) => {
            let export = export::run(args, api_flags, progress);
            (super::export::interrupted(&args.file), export.boxed_local())
        }
    };
    copying::run(progress, interrupted, command)
}

impl Target {
    async fn open(&self, api_flags: &ApiFlags) -> Result<Repository, Failure> {
        self.flags.open(&self.path, api_flags).await
    }
}

impl Selection {
    async fn open(&self, api_flags: &ApiFlags) -> Result<(Repository, Vec<ListedVolume>), Failure> {
        self.open_with(true, api_flags).await
    }

    /// Without `former_names`, a name means only the volumes whose newest backup has it.
    async fn open_with(
        &self,
        former_names: bool,
        api_flags: &ApiFlags,
    ) -> Result<(Repository, Vec<ListedVolume>), Failure> {
        let repository = self.repository.open(api_flags).await?;
        let all = repository.volumes().await?;
        let mut chosen = BTreeMap::new();
        if self.names.is_empty() {
            chosen.extend(all.iter().map(|id| (*id, id.to_string())));
        } else {
            let mut catalog = repository.catalog().await?;
            for name in &self.names {
                let found = find_volumes(&mut catalog, &all, name).await?;
                if !former_names && found.iter().all(|(_, now)| now != name) {
                    return Err(unclear_name(name, &found));
                }
                chosen.extend(found.into_iter().filter(|(_, now)| former_names || now == name));
            }
        }
        let list = async |(id, name)| {
            let listing = repository.list(id).await?;
            let name = listing.backups.last().map_or(name, |backup| backup.volume.clone());
            Ok::<_, Failure>(ListedVolume { id, name, listing })
        };
        let listings = stream::iter(chosen).map(list).buffered(CONCURRENT_LISTINGS);
        let mut volumes: Vec<ListedVolume> = listings.try_collect().await?;
        volumes
            .sort_by_key(|it| (it.name.clone(), it.listing.backups.last().map(|it| it.sequence)));
        Ok((repository, volumes))
    }
}

/// The volumes that have or had `name`, or else the one with this identity. Each comes with its
/// present name, or with `name` if the user has given the identity.
async fn find_volumes(
    catalog: &mut Catalog,
    all: &[VolumeId],
    name: &str,
) -> Result<Vec<(VolumeId, String)>, Failure> {
    let mut found = Vec::from_iter(catalog.named(name).map(|(id, now)| (id, now.to_owned())));
    if found.is_empty() && name.len() >= IDENTITY_DIGITS {
        let matching = all.iter().filter(|id| id.to_string().starts_with(name));
        found.extend(matching.map(|id| (*id, name.to_owned())));
    }
    if found.is_empty() {
        catalog.search(name).await?;
        found.extend(catalog.named(name).map(|(id, now)| (id, now.to_owned())));
    }
    if found.is_empty() {
        return Err(Failure::new(NOT_FOUND, format!("the repository has no volume {name:?}"))
            .hint(LIST_HINT));
    }
    Ok(found)
}

/// Refuses a deletion by a name that is ambiguous or out of date.
fn unclear_name(name: &str, volumes: &[(VolumeId, String)]) -> Failure {
    let message = format!("nothing was deleted: {name:?} is not the name of just one volume");
    let notes = volumes.iter().map(|(id, now)| format!("{id} is now {}", human::name(now)));
    notes
        .fold(Failure::new(CONFLICT, message), Failure::note)
        .hint("give the identity of the volume in place of its name")
}
