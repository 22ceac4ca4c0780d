//! The commands of `nbdctl ca` for a record that the cluster holds. They use the control API.

use nbd_access::Project;
use nbd_api::access::{AdoptCa, IssuedCertificate};
use nbd_api_client::Unreadable;
use nbd_ca::{Authority, Certificate, Error, Role};
use nbd_service::stderr;
use serde_json::Value;

use super::flags::{Args, Command};
use super::report::Report;
use super::rotate;
use crate::api::{Client, requests};
use crate::failure::{CONFLICT, Failure, NOT_FOUND, UNAVAILABLE};
use crate::output::Output;
use crate::{human, revocation};

const LEFT_BY_ADMIN: &str = "
What this admin has created stays. After a theft, check these lists of `nbdctl`:
  ca list, node list, token list, invite list, repo list, job list, notify list
Also check the access rules of the volumes. If a machine has joined, it has the CA's key.";

/// `found` is the result of the search for a CA on this machine.
pub(super) fn run(
    args: &Args,
    found: Result<Authority, Error>,
    client: &Client,
    out: &mut Output,
) -> Result<(), Failure> {
    if args.kubernetes {
        return Err(Failure::usage("this command uses the control API; remove --kubernetes"));
    }
    let local = match found {
        Ok(ca) => Some(ca),
        Err(error) if args.dir.is_some() || matches!(args.command, Command::Adopt) => {
            return Err(error.into());
        }
        // The CA of a cluster with files is in some other directory.
        Err(error) if !matches!(args.command, Command::Rotate(_)) && lacks_record(client) => {
            return Err(error.into());
        }
        Err(_) => None,
    };
    let check = || match (&args.dir, &local) {
        (Some(_), Some(ca)) => check_same_cluster(ca, client),
        _ => Ok(()),
    };
    let report = match (&args.command, local.as_ref()) {
        (Command::Adopt, Some(ca)) => adopt(client, ca)?,
        (Command::Rotate(flags), _) => {
            return check().and_then(|()| rotate::run(flags, client, out));
        }
        (Command::Revoke { name, unknown }, ca) => {
            check().and_then(|()| revoke(client, ca, name, *unknown))?
        }
        (Command::List { all }, ca) => match (check().and_then(|()| list(client, ca, *all)), ca) {
            (Err(failure), Some(ca)) if failure.code() == UNAVAILABLE => {
                let reason = failure.without_notes();
                stderr::print_line(&format!("warning: {reason}; this local list may be outdated"));
                super::list(ca, *all)?
            }
            (report, _) => report?,
        },
        _ => unreachable!("the other commands are local"),
    };
    report.print(out)
}

fn lacks_record(client: &Client) -> bool {
    client.ask(&requests::addresses()).is_ok_and(|it| it.trust.is_none())
}

/// A command with `--dir` must not change another cluster, which the configuration file may name.
fn check_same_cluster(ca: &Authority, client: &Client) -> Result<(), Failure> {
    let trusted = client.ask(&requests::list_certificates())?.cas;
    if ca.issuers()?.iter().any(|own| trusted.iter().any(|it| it.id == own.id)) {
        return Ok(());
    }
    let (server, dir) = (&client.settings().server, ca.path().display());
    let failure = Failure::new(CONFLICT, format!("{server} has another CA than {dir}"));
    Err(failure.hint("name the cluster of this CA with --config, or remove --dir"))
}

fn list(client: &Client, local: Option<&Authority>, all: bool) -> Result<Report, Failure> {
    let mut issued = client.ask(&requests::list_certificates())?.certificates;
    issued.retain(|it| all || !it.superseded);
    Ok(Report::List(describe(issued, local)?))
}

fn revoke(
    client: &Client,
    local: Option<&Authority>,
    name: &str,
    may_be_unknown: bool,
) -> Result<Report, Failure> {
    let request = if may_be_unknown {
        requests::revoke_unknown(name)
    } else {
        requests::revoke_certificates(name)
    };
    let reply = revocation::send(client, &request).map_err(|failure| match failure.code() {
        NOT_FOUND => failure.hint("if such a certificate works all the same, add --unknown"),
        _ => failure,
    });
    let revoked = reply?.value()?;
    let mut advice = "All running processes have loaded the revocation.".to_owned();
    if may_be_unknown {
        advice += "\nIf this name is that of a machine that was stolen, run `nbdctl ca rotate`.";
    }
    if revoked.certificates.iter().any(|it| it.machine.is_some()) {
        advice += "\nA machine has the CA's key. If it was stolen, run `nbdctl ca rotate`.";
    } else {
        advice += "\nTokens from `nbdctl token create` stay valid until `nbdctl token rm`.";
        if revoked.certificates.iter().any(|it| it.role == Role::Admin.to_string()) {
            advice += LEFT_BY_ADMIN;
        }
    }
    Ok(Report::Changed(describe(revoked.certificates, local)?, advice))
}

fn adopt(client: &Client, ca: &Authority) -> Result<Report, Failure> {
    let request = requests::adopt_ca(&AdoptCa { digest: ca.digest()? });
    let mut issued = client.ask(&request)?.certificates;
    issued.retain(|it| !it.superseded);
    let advice = "The cluster now holds the record of this CA, and spreads each revocation.\n\
                  `nbdctl invite` adds machines and clients.";
    Ok(Report::Changed(describe(issued, Some(ca))?, advice.to_owned()))
}

/// Gives certificates the form of a local list. The directory is empty unless this machine has it.
fn describe(
    issued: Vec<IssuedCertificate>,
    local: Option<&Authority>,
) -> Result<Vec<Certificate>, Unreadable> {
    let known = local.and_then(|ca| ca.list().ok()).unwrap_or_default();
    let convert = |it: IssuedCertificate| {
        let own = known.iter().find(|own| own.serial == it.serial && own.directory.exists());
        Ok(Certificate {
            directory: own.map(|own| own.directory.clone()).unwrap_or_default(),
            name: human::visible(&it.name),
            role: serde_json::from_value(Value::String(it.role)).map_err(|_| Unreadable)?,
            project: it.project.map(Project::try_from).transpose().map_err(|_| Unreadable)?,
            serial: human::visible(&it.serial),
            hosts: it.hosts,
            ca: it.ca,
            issued_at: it.issued_at,
            expires_at: it.expires_at,
            revoked_at: it.revoked_at,
            superseded: it.superseded,
        })
    };
    issued.into_iter().map(convert).collect()
}
