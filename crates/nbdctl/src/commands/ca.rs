//! `nbdctl ca`: the command line of the cluster CA ([`nbd_ca`]).
//!
//! - `flags`: the subcommands and their flags.
//! - `report`: tables, JSON, and the hints for errors.
//! - `shared`, `rotate`: the commands for a record that the cluster holds. Only they need a server.
//! - `install`: the directory in which libnbd looks for a client's certificate.
//! - `owner`: gives new directories to the user of the services.
//! - `kubernetes`: TLS directories as Secrets.

mod flags;
mod install;
mod kubernetes;
mod owner;
mod report;
mod rotate;
mod shared;

use std::path::{Path, PathBuf};

use nbd_ca::{Authority, Certificate, Error, Node, Policy, ROOT, Role, Setup, Validity};
use nbd_service::ClusterConfig;
use nbd_service::cluster::NodeConfig;

pub(crate) use self::flags::{Args, HELP, LOCAL_COMMANDS};
use self::flags::{Command, Init, Issue, Renew};
use self::report::Report;
use crate::api::{ApiFlags, Settings, is_enrolled};
use crate::commands::up;
use crate::failure::Failure;
use crate::output::CommandContext;

/// The default of `--dir`.
const DIRECTORY: &str = "tls";

/// The CA of an `nbdctl up` that runs with its default directory.
pub(crate) const DIRECTORY_OF_UP: &str = "data/tls";

/// Where the systemd units expect the CA.
const DIRECTORY_OF_UNITS: &str = "/var/lib/cinderblock/tls";

/// Every process gets these hosts, for probes, forwarded ports and clients on the same machine.
pub(crate) const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let CommandContext { client, mut out } = CommandContext::new(api_flags)?;
    let dir = args.dir.as_deref();
    dir.map(nbd_backup::store::refuse_remote).transpose()?;
    let found = open(dir, client.settings());
    if uses_cluster(args, &found, client.settings())? {
        return shared::run(args, found, &client, &mut out);
    }
    if let Some(flag @ ("--server" | "--token-file" | "--tls")) = api_flags.first_set() {
        let failure = Failure::usage(format!("a local CA uses no server; remove {flag}"));
        return Err(failure.hint("--dir names the directory of the CA"));
    }
    let (ca, report) = match &args.command {
        Command::Init(flags) if !flags.next => {
            init(dir.unwrap_or_else(|| DIRECTORY.as_ref()), flags)?
        }
        command => {
            let ca = found?;
            let report = match command {
                Command::Init(_) => add_next(&ca),
                Command::Issue(flags) => issue(&ca, flags),
                Command::Renew(flags) => renew(&ca, flags),
                Command::Revoke { unknown: true, .. } => {
                    Err(Failure::usage("a local CA knows all its certificates; remove --unknown"))
                }
                Command::Revoke { name, .. } => revoke(&ca, name),
                Command::Retire => retire(&ca),
                Command::List { all } => list(&ca, *all),
                Command::Adopt | Command::Rotate(_) => unreachable!("these use the cluster"),
            };
            (ca, report?)
        }
    };
    if args.kubernetes {
        return out.print(&kubernetes::secrets(&ca)?);
    }
    report.print(&mut out)
}

fn uses_cluster(
    args: &Args,
    found: &Result<Authority, Error>,
    settings: &Settings,
) -> Result<bool, Error> {
    match args.command {
        Command::Adopt | Command::Rotate(_) => Ok(true),
        Command::List { .. } if args.kubernetes => Ok(false),
        Command::List { .. } | Command::Revoke { .. } => match found {
            Ok(ca) => ca.is_shared(),
            Err(_) => Ok(args.dir.is_none() && settings.is_explicit),
        },
        _ => Ok(false),
    }
}

fn open(dir: Option<&Path>, settings: &Settings) -> Result<Authority, Error> {
    // Root's directory on a machine lies beside the CA.
    let of_root = settings.tls.as_deref().filter(|it| it.ends_with(ROOT) && is_enrolled(it));
    let of_machine = of_root.and_then(Path::parent).into_iter();
    match dir {
        Some(dir) => Authority::open(dir),
        None => Authority::open(DIRECTORY.as_ref()).or_else(|error| match error {
            Error::Missing(_) => of_machine
                .chain([Path::new(DIRECTORY_OF_UP), Path::new(DIRECTORY_OF_UNITS)])
                .find_map(|dir| Authority::open(dir).ok())
                .ok_or(error),
            error => Err(error),
        }),
    }
}

fn init(dir: &Path, flags: &Init) -> Result<(Authority, Report), Failure> {
    let cluster = ClusterConfig::from_file_or_env(flags.cluster.as_deref())?;
    let node = |node: &NodeConfig| Node { name: node.name.to_string(), hosts: hosts_of(node) };
    let policy = flags.policy.map_or_else(Policy::default, |mode| Policy::all(mode.into()));
    let setup = Setup {
        cluster: cluster.name().to_string(),
        nodes: cluster.nodes().iter().map(node).collect(),
        hosts: flags.hosts.iter().cloned().chain(LOOPBACK_HOSTS.map(str::to_owned)).collect(),
        policy: Policy { renew: flags.control.clone(), ..policy },
        validity: flags.days.map(Validity::days).unwrap_or_default(),
    };
    if let Some(owner) = flags.owner {
        owner.prepare(dir, &setup)?;
    }
    let (ca, advice) = match Authority::init(dir, &setup) {
        Err(Error::Exists(_)) if flags.if_missing => {
            (Authority::open(dir)?, "The CA exists already, and nothing has changed.".to_owned())
        }
        created => {
            let mut advice = format!(
                "Copy its directory to each process, and start the process with --tls DIR.\n\
                 Keep {} secret: it contains the key of the CA.",
                dir.join("ca").display()
            );
            if flags.hosts.is_empty() {
                advice += "\nIf clients use another address than those of the nodes, add it to the \
                           certificates: nbdctl ca renew --host NAME";
            }
            (created?, advice)
        }
    };
    let report = Report::Changed(newest(&ca)?, advice);
    Ok((ca, report))
}

fn issue(ca: &Authority, flags: &Issue) -> Result<Report, Failure> {
    let Issue { name, common, .. } = flags;
    let role = Role::from(flags.role);
    if !role.is_process() && !common.hosts.is_empty() {
        return Err(Failure::usage(format!("the role {role} is no server; remove --host")));
    }
    if flags.project.is_some() && role != Role::Client {
        let failure = Failure::usage(format!("the role {role} has no project; remove --project"));
        return Err(failure.hint("a token of `nbdctl token create --project` manages a project"));
    }
    let mut hosts = common.hosts.clone();
    if let Some(file) = &flags.cluster {
        let cluster = ClusterConfig::from_file_or_env(Some(file))?;
        let node = cluster.nodes().iter().find(|node| node.name.as_str() == name);
        let missing = || Failure::usage(format!("{} has no node {name:?}", file.display()));
        hosts.extend(hosts_of(node.ok_or_else(missing)?));
    }
    let target = install::target(ca, common, role)?;
    let validity = common.days.map(Validity::days).unwrap_or_default();
    let issued = match flags.project.clone() {
        Some(project) => ca.issue_in_project(project, name, validity)?,
        None => ca.issue(role, name, &hosts, validity)?,
    };
    if let Some(owner) = flags.owner {
        owner.take_over(&issued.directory)?;
    }
    let mut advice = deliver(ca, &issued, target)?;
    if role == Role::Node {
        for shared in ca.add_machine(&hosts)? {
            let directory = shared.directory.display();
            advice += &format!("\n{directory} is now valid on that machine too. Copy it there.");
        }
    }
    Ok(Report::Issued(issued, advice))
}

fn renew(ca: &Authority, flags: &Renew) -> Result<Report, Failure> {
    let Renew { names, common } = flags;
    let target = match (&common.install, names.as_slice()) {
        (None, _) => None,
        (Some(_), [name]) => {
            let holder = ca.list()?.into_iter().find(|certificate| certificate.name == *name);
            install::target(ca, common, holder.ok_or_else(|| Error::Unknown(name.clone()))?.role)?
        }
        (Some(_), _) => return Err(Failure::usage("--install needs exactly one name")),
    };
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let renewed = ca.renew(&names, &common.hosts, common.days.map(Validity::days))?;
    let advice = match (renewed.first(), target) {
        (Some(certificate), target @ Some(_)) => deliver(ca, certificate, target)?,
        _ if names.is_empty() && is_enrolled(&ca.path().join(ROOT)) => {
            "The processes of this machine load the new certificates by themselves.".to_owned()
        }
        _ if belongs_to_up(ca) => {
            "Copy its directory to each client. `nbdctl up` needs no copy or restart.".to_owned()
        }
        _ => "Copy each directory to its holder. Processes need no restart.".to_owned(),
    };
    Ok(Report::Changed(renewed, advice))
}

/// Installs a certificate if there is a `target`, and returns what the user does next.
fn deliver(ca: &Authority, new: &Certificate, target: Option<PathBuf>) -> Result<String, Failure> {
    let Certificate { name, directory, .. } = new;
    if let Some(target) = target {
        let hint = format!("the certificate exists; copy it from {}", directory.display());
        ca.install(name, &target).map_err(|error| Failure::from(error).hint(hint))?;
        return Ok(format!("Installed the certificate in {}.", target.display()));
    }
    let usage = match new.role.is_process() {
        true => "start the process with --tls DIR",
        false => "use it as nbds://HOST/VOLUME?tls-certificates=DIR, or with nbdctl --tls DIR",
    };
    Ok(format!("Copy the directory to {name}, and {usage}."))
}

fn revoke(ca: &Authority, name: &str) -> Result<Report, Failure> {
    let advice = match belongs_to_up(ca) {
        true => "`nbdctl up` reads this directory, so the revocation takes effect by itself.",
        false => "Copy ca-crl.pem to every process. Only then does the revocation take effect.",
    };
    Ok(Report::Changed(ca.revoke(name)?, advice.to_owned()))
}

fn add_next(ca: &Authority) -> Result<Report, Failure> {
    ca.add_next()?;
    let then = "Then run `nbdctl ca renew`, copy the directories, and run `nbdctl ca retire`.";
    let advice = format!("{}\n{then}", advice_to_copy_ca(ca));
    Ok(Report::Issuers(ca.issuers()?, advice))
}

fn retire(ca: &Authority) -> Result<Report, Failure> {
    ca.retire_old()?;
    Ok(Report::Issuers(ca.issuers()?, advice_to_copy_ca(ca)))
}

fn advice_to_copy_ca(ca: &Authority) -> String {
    let holders = if belongs_to_up(ca) { "every client" } else { "every process and every client" };
    format!("Copy ca-cert.pem and ca-crl.pem to {holders}.")
}

/// Whether `nbdctl up` uses the CA's directories in place.
fn belongs_to_up(ca: &Authority) -> bool {
    let dir = ca.path().canonicalize();
    dir.is_ok_and(|dir| dir.ends_with(DIRECTORY) && dir.with_file_name(up::LOCK_FILE).exists())
}

fn list(ca: &Authority, all: bool) -> Result<Report, Failure> {
    Ok(Report::List(if all { ca.list()? } else { newest(ca)? }))
}

/// The newest certificate of each name.
fn newest(ca: &Authority) -> Result<Vec<Certificate>, Error> {
    Ok(ca.list()?.into_iter().filter(|certificate| !certificate.superseded).collect())
}

fn hosts_of(node: &NodeConfig) -> Vec<String> {
    let addresses = [&node.addresses.nbd, &node.addresses.grpc, &node.addresses.http];
    addresses.map(|address| address.host().to_owned()).into()
}
