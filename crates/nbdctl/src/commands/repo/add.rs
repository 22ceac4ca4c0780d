//! `nbdctl repo add`: gives a repository, its key and its credentials to the cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{self, Path};

use nbd_api::enrolment::Secret;
use nbd_api::repository::{AddRepository, Repository};
use nbd_backup::store::{Location, portable_settings, refuse_remote};
use nbd_copy::export::directory_of;
use nbd_service::exit::USAGE;
use nbd_service::stderr;

use super::Target;
use super::init::{check_key_is_outside, check_outside_data};
use crate::api::requests;
use crate::commands::setup;
use crate::copying::key_file;
use crate::failure::{Failure, NOT_ALLOWED};
use crate::human;
use crate::output::{CommandContext, print_warnings, terminal};

/// The path may name a disk image by mistake.
const CA_BYTES_MAX: u64 = 1 << 20;

const KEY_ADVICE: &str =
    "Keep a copy of the key file elsewhere. If the cluster is lost, only that opens the backups.";

/// Flags of `nbdctl repo add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The cluster gets the key, and the settings for S3 from your variables or profile. The control APIs
try them first. A directory must have the same path on their machines.

A missing key file gets a new key, and the cluster creates a repository with it. The bucket, or the
parent of the directory, must exist.

Examples:
  nbdctl repo add offsite s3://bucket/prod --key-file prod.key
  nbdctl repo add offsite s3://bucket/prod --replace          # new credentials")]
pub(super) struct Args {
    /// The name of the repository in the cluster.
    #[arg(value_name = "REPO_NAME")]
    name: String,

    #[command(flatten)]
    repository: Target,

    /// Give a repository of the cluster new credentials or a new location.
    #[arg(long)]
    replace: bool,

    /// Create a missing repository with the key that the key file has already.
    #[arg(long, conflicts_with = "replace")]
    create: bool,

    /// Do not ask before secrets travel without TLS.
    #[arg(long, short)]
    yes: bool,
}

pub(super) fn run(mut context: CommandContext, args: &Args) -> Result<(), Failure> {
    let Target { path, flags } = &args.repository;
    let location = Location::from_path(path)?;
    let key_path = match flags.require_key_path(&location) {
        // The cluster keeps the key that it has.
        Err(_) if args.replace => None,
        found => Some(found.map_err(|it| it.hint("for a new repository, name a new file"))?),
    };
    let request = request(&args.name, &args.repository)?;
    // A user who has a key usually has its repository, so a missing one means a wrong location.
    let new_key = flags.key_file.as_deref().filter(|path| !args.replace && !path.exists());
    let create = args.create || new_key.is_some();
    let mut request = AddRepository { replace: args.replace, create, ..request };
    confirm_plain(&context, args.yes)?;
    // The key comes first, so that a crash cannot leave a repository without one.
    if let Some(path) = new_key {
        refuse_remote(path)?;
        if let Location::Directory(dir) = &location {
            check_key_is_outside(dir, path)?;
        }
        key_file::create(path)?;
    }
    request.key = key_path.as_deref().map(key_text).transpose()?;
    if let (Location::Directory(dir), true) = (&location, request.create) {
        setup::offer_directory(dir, context.client.settings());
    }
    let sent = context.client.send(&requests::add_repository(&request));
    let reply = sent.map_err(|failure| explain(failure, new_key))?;
    context.out.print_response(&reply, |_, added: &Repository| {
        let (name, location) = (human::name(&added.name), human::visible(&added.location));
        let state = if added.created { "is new, empty and ready" } else { "is ready" };
        format!("repository {name} {state} at {location}\n{KEY_ADVICE}\n")
    })?;
    if context.out.is_json() {
        stderr::print_line(KEY_ADVICE);
    }
    let added = reply.value()?;
    if let Some(path) = key_path.filter(|_| added.created) {
        // The name needs no key, so a failure costs only a flag.
        let _ = key_file::remember(&location, &path);
    }
    print_warnings(&added.warnings);
    Ok(())
}

/// Deletes a new key that the cluster has refused, because it would pass for the right one. After
/// other failures, the cluster may have created a repository with it.
fn explain(failure: Failure, new_key: Option<&Path>) -> Failure {
    let Some(path) = new_key else { return failure };
    if ![USAGE, NOT_ALLOWED].contains(&failure.code()) || fs::remove_file(path).is_err() {
        let path = path.display();
        return failure.note(format!("keep the new key {path}, and add --create next time"));
    }
    let path = path.display();
    failure.note(format!("{path} does not exist; if the repository does, name its key"))
}

pub(super) fn confirm_plain(context: &CommandContext, yes: bool) -> Result<(), Failure> {
    let server = &context.client.settings().server;
    if server.is_https() || server.is_loopback() {
        return Ok(());
    }
    print_warnings(&[format!(
        "{server} has no TLS, so others on the network can read the key and the credentials"
    )]);
    terminal::confirm("Send them?", yes)
}

pub(super) fn key_text(path: &Path) -> Result<Secret, Failure> {
    key_file::read(path).map(|key| Secret(key.to_file()))
}

/// The request for an existing repository, without its key.
pub(super) fn request(
    name: &str,
    Target { path, flags }: &Target,
) -> Result<AddRepository, Failure> {
    let location = Location::from_path(path)?;
    let mut request = AddRepository {
        name: name.to_owned(),
        location: location.to_string(),
        key: None,
        variables: BTreeMap::new(),
        ca_certificates: None,
        replace: false,
        create: false,
    };
    match &location {
        Location::Directory(directory) => {
            request.location = absolute(directory)?;
            // A new directory would be where its parent is.
            let nearest = if directory.exists() { directory } else { directory_of(directory) };
            check_outside_data(nearest).map_err(Failure::usage)?;
        }
        Location::S3 { .. } => {
            let settings = portable_settings(&request.location)?;
            let variables = settings.variables.into_iter();
            request.variables = variables.map(|(name, value)| (name, Secret(value))).collect();
            let named = flags.ca_file.as_deref().map(read_certificates);
            request.ca_certificates = named.transpose()?.or(settings.ca_certificates);
        }
    }
    Ok(request)
}

/// The control APIs have another working directory. An absolute path keeps its links, which can
/// differ on their machines.
fn absolute(directory: &Path) -> Result<String, Failure> {
    refuse_remote(directory)?;
    let path = match directory.canonicalize() {
        Ok(resolved) if directory.is_relative() => resolved,
        _ => path::absolute(directory)?,
    };
    path.to_str().map(str::to_owned).ok_or_else(|| {
        Failure::usage(format!("the path {} is not UTF-8; rename the directory", path.display()))
    })
}

fn read_certificates(path: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    File::open(path).and_then(|file| file.take(CA_BYTES_MAX).read_to_string(&mut text)).map_err(
        |error| Failure::usage(format!("cannot use the CA file {}: {error}", path.display())),
    )?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}
