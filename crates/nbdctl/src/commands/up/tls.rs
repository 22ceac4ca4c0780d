//! The CA of `nbdctl up`, in the directory `tls`. The load balancer accepts NBD clients with and
//! without TLS. All other connections stay plain, because they do not leave the machine.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use nbd_ca::{Authority, BALANCER, DAYS_MAX, Error, Mode, Policy, Setup, Validity};
use nbd_service::{Failure, HostPort};
use nbd_tls::Tls;
use nbd_tls::files::POLICY;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::plan::Plan;
use crate::commands::ca::{DIRECTORY_OF_UP, LOOPBACK_HOSTS};
use crate::shell;

/// The name of the client in the welcome message.
const EXAMPLE_CLIENT: &str = "me";

/// The load balancer's certificate is renewed at the start if it has less time left.
const SECONDS_LEFT_MIN: i64 = 60 * 24 * 3600;

const POLICY_OF_UP: Policy =
    Policy { clients: Mode::Allow, nodes: Mode::Off, http: Mode::Off, renew: None };

/// Creates or repairs the CA, and returns its directory. TLS is optional here, so a failure only
/// causes a warning and returns `None`.
///
/// # Errors
/// The operator has changed the policy, and the load balancer cannot follow it. Without TLS, the
/// load balancer might then accept clients that the policy forbids.
pub(super) fn prepare(plan: &Plan) -> Result<Option<PathBuf>, Failure> {
    let ca_dir = plan.data_dir.join("tls");
    let (dir, policy_file) = (ca_dir.join(BALANCER), ca_dir.join(BALANCER).join(POLICY));
    let maintained = maintain(&ca_dir, plan);
    let is_changed =
        || fs::read(&policy_file).is_ok_and(|it| it != POLICY_OF_UP.to_string().as_bytes());
    match Tls::open(&dir) {
        Ok(tls) if tls.policy().nodes == Mode::Require => Err(Failure::usage(anyhow!(
            "nbdctl up runs its nodes without TLS: set nodes = \"off\" in {}",
            policy_file.display()
        ))),
        Ok(_) => {
            // The operator may have moved the CA's key elsewhere, and renews by hand.
            if let Some(error) = maintained.err().filter(|it| !matches!(it, Error::Exists(_))) {
                super::print_err(&format!("warning: cannot renew the TLS certificate: {error}"));
            }
            Ok(Some(ca_dir))
        }
        Err(error) if is_changed() => Err(Failure::usage(error)),
        Err(error) => {
            let reason = maintained.map_or_else(|first| first.to_string(), |()| error.to_string());
            super::print_err(&format!("warning: clients cannot use TLS: {reason}"));
            Ok(None)
        }
    }
}

/// The lines of the welcome message about TLS, if any. `nbd` is the load balancer's address.
pub(super) fn instructions(plan: &Plan, nbdctl: &str, nbd: &HostPort) -> String {
    let Some(ca_dir) = &plan.ca_dir else { return String::new() };
    let mut text = "Attach with TLS:\n".to_owned();
    let is_found = !Path::new("tls").exists()
        && std::path::absolute(DIRECTORY_OF_UP).is_ok_and(|default| default == *ca_dir);
    let client = ca_dir.join(EXAMPLE_CLIENT);
    if !client.exists() {
        let dir = shell::word(&ca_dir.display().to_string());
        let dir = if is_found { String::new() } else { format!(" --dir {dir}") };
        let _ = writeln!(text, "  {nbdctl} ca issue client {EXAMPLE_CLIENT}{dir}");
    }
    let uri = format!("nbds://{nbd}/vol1?tls-certificates={}", percent_encoded(&client));
    text + &format!("  nbdinfo {}\n", shell::word(&uri))
}

fn maintain(ca_dir: &Path, plan: &Plan) -> Result<(), Error> {
    let hosts = hosts(&plan.nbd);
    // The CA's key lies beside the load balancer's, so a short lifetime would protect nothing.
    let validity = Validity::days(DAYS_MAX);
    let ca = match Authority::open(ca_dir) {
        Err(Error::Missing(_)) => {
            let (cluster, nodes) = (plan.cluster.name().to_string(), Vec::new());
            let setup = Setup { cluster, nodes, hosts, policy: POLICY_OF_UP, validity };
            return Authority::init(ca_dir, &setup).map(drop);
        }
        opened => opened?,
    };
    let dir = ca.directory(BALANCER);
    if !dir.join(POLICY).exists() {
        ca.set_policy(BALANCER, &POLICY_OF_UP)?;
    }
    let lasts =
        |tls: &Tls| tls.certificate().is_some_and(|it| it.seconds_left() > SECONDS_LEFT_MIN);
    let is_usable = Tls::open(&dir).is_ok_and(|tls| tls.defect().is_none() && lasts(&tls));
    let known = ca.list()?.into_iter().rfind(|certificate| certificate.name == BALANCER);
    let has_hosts = known.is_some_and(|known| hosts.iter().all(|host| known.hosts.contains(host)));
    if !(is_usable && has_hosts) {
        ca.renew(&[BALANCER], &hosts, Some(validity))?;
    }
    Ok(())
}

/// The names under which clients reach the listen address `nbd`.
fn hosts(nbd: &HostPort) -> Vec<String> {
    let own = match nbd.host() {
        "0.0.0.0" | "[::]" => fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default(),
        host => host.to_owned(),
    };
    let all = LOOPBACK_HOSTS.into_iter().chain([own.trim()]);
    all.filter_map(|host| nbd_ca::canonical_host(host).ok()).collect()
}

fn percent_encoded(path: &Path) -> String {
    const ENCODED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encode(path.as_os_str().as_bytes(), ENCODED).to_string()
}
