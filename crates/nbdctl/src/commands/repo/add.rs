//! `nbdctl repo add`: gives a repository, its key and its credentials to the cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{self, Path};

use nbd_api::enrolment::Secret;
use nbd_api::repository::{AddRepository, Repository};
use nbd_backup::store::{Location, portable_settings, refuse_remote};
use nbd_service::stderr;

use super::Target;
use super::init::check_outside_data;
use crate::api::requests;
use crate::copying::key_file;
use crate::failure::Failure;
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

Examples:
  nbdctl repo init s3://bucket/prod --key-file prod.key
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

    /// Do not ask before secrets travel without TLS.
    #[arg(long, short)]
    yes: bool,
}

pub(super) fn run(mut context: CommandContext, args: &Args) -> Result<(), Failure> {
    let Target { path, flags } = &args.repository;
    let location = Location::from_path(path)?;
    if let Location::Directory(dir) = &location {
        check_outside_data(dir).map_err(Failure::usage)?;
    }
    let key_path = match flags.require_key_path(&location) {
        // The cluster keeps the key that it has.
        Err(_) if args.replace => None,
        found => Some(found?),
    };
    let request = request(args, &location, key_path.as_deref())?;
    let server = &context.client.settings().server;
    if !server.is_https() && !server.is_loopback() {
        print_warnings(&[format!(
            "{server} has no TLS, so others on the network can read the key and the credentials"
        )]);
        terminal::confirm("Send them?", args.yes)?;
    }
    let reply = context.client.send(&requests::add_repository(&request))?;
    context.out.print_response(&reply, |_, added: &Repository| {
        let (name, location) = (human::name(&added.name), human::visible(&added.location));
        format!("repository {name} is ready at {location}\n{KEY_ADVICE}\n")
    })?;
    if context.out.is_json() {
        stderr::print_line(KEY_ADVICE);
    }
    print_warnings(&reply.value()?.warnings);
    Ok(())
}

fn request(
    args: &Args,
    location: &Location,
    key_path: Option<&Path>,
) -> Result<AddRepository, Failure> {
    let mut request = AddRepository {
        name: args.name.clone(),
        location: location.to_string(),
        key: key_path.map(key_file::read).transpose()?.map(|key| Secret(key.to_file())),
        variables: BTreeMap::new(),
        ca_certificates: None,
        replace: args.replace,
    };
    match location {
        Location::Directory(directory) => request.location = absolute(directory)?,
        Location::S3 { .. } => {
            let settings = portable_settings(&request.location)?;
            let variables = settings.variables.into_iter();
            request.variables = variables.map(|(name, value)| (name, Secret(value))).collect();
            let named = args.repository.flags.ca_file.as_deref().map(read_certificates);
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
