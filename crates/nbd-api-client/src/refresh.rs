//! Keeps a TLS directory from `nbdctl join` current: addresses, CAs, revocations and certificate.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nbd_api::RenewCertificate;
use nbd_ca::{Addresses, RenewalRequest};
use nbd_tls::{LoadError, Reason, Tls};

use crate::{Client, Error, Server, requests};

/// The time of this file's last change tells all processes when the last attempt began.
const STAMP_FILE: &str = "addresses.toml";

/// How often [`refresh`] asks the cluster, and how long it waits for an answer.
#[derive(Debug, Clone, Copy)]
pub struct RefreshPace {
    interval: Duration,
    timeout: Duration,
}

impl RefreshPace {
    /// A user waits, and a script may run many commands in a row.
    pub const COMMAND: Self =
        Self { interval: Duration::from_secs(3), timeout: Duration::from_secs(1) };

    /// A change of the CA waits for the interval. 300 clients send 15 requests a second.
    pub const BACKGROUND: Self =
        Self { interval: Duration::from_secs(20), timeout: Duration::from_secs(5) };
}

/// Why a directory may be out of date. Its files stay usable.
#[derive(Debug, thiserror::Error)]
pub enum RefreshError {
    #[error("cannot write to the directory: {0}")]
    ReadOnly(io::Error),
    #[error(transparent)]
    Tls(#[from] LoadError),
    #[error(transparent)]
    Request(#[from] Error),
    #[error(transparent)]
    Files(#[from] nbd_ca::Error),
    #[error("cannot renew the certificate: {0}")]
    Renewal(String),
}

/// Stores the cluster's addresses and trust in `dir`, and renews the certificate if that is due.
/// Returns `false` if `dir` is not enrolled, or if any process has tried this recently.
///
/// # Errors
/// The directory is not usable, or no control API grants a request.
pub fn refresh(dir: &Path, pace: RefreshPace) -> Result<bool, RefreshError> {
    let Some(known) = Addresses::load(dir) else { return Ok(false) };
    let Some(server) = Server::with_tls_at(&known.api) else { return Ok(false) };
    if !begin_attempt(&dir.join(STAMP_FILE), pace.interval).map_err(RefreshError::ReadOnly)? {
        return Ok(false);
    }
    refresh_at(dir, server, pace).map(|()| true)
}

/// Like [`refresh`], but asks `server`, and does so at once. This helps if the cluster has left all
/// stored addresses. Only a control API of the directory's CA is accepted.
///
/// # Errors
/// As for [`refresh`].
pub fn refresh_at(dir: &Path, server: Server, pace: RefreshPace) -> Result<(), RefreshError> {
    let Some(known) = Addresses::load(dir) else { return Ok(()) };
    // The answer says whom to trust, so a public CA's certificate for the host is not enough.
    let tls = Tls::open_client(dir)?.only_control_apis();
    if matches!(tls.defect(), Some(Reason::Expired | Reason::NotYetValid)) {
        reissue(&tls, server.clone(), pace)?;
    }
    let connect = |server| Client::with_tls(server, Some(tls.clone())).with_timeout(pace.timeout);
    let client = connect(server);
    let answer = client.ask(&requests::addresses())?;
    let answering = client.responsive_server()?;
    let is_answering = |it: &String| {
        Server::with_tls_at(std::slice::from_ref(it)).is_some_and(|it| it.includes(answering))
    };
    updated(known, Addresses { api: answer.api, nbd: answer.nbd }, is_answering).save(dir)?;
    // The trust comes first, because the next CA may sign the new certificate.
    if let Some(trust) = &answer.trust {
        nbd_ca::install_trust(dir, trust)?;
    }
    if answer.renewal_due {
        tls.reload();
        let server = client.responsive_server()?.clone();
        nbd_service::tls::renew_client(&tls, &server.to_string()).map_err(RefreshError::Renewal)?;
        // A change of the CA waits until it has seen the new certificate.
        connect(server).send(&requests::addresses())?;
    }
    Ok(())
}

/// The addresses to store after the control API that `is_answering` has sent the `listed` ones.
fn updated(
    known: Addresses,
    listed: Addresses,
    is_answering: impl Fn(&String) -> bool,
) -> Addresses {
    // A control API that has just started may know no addresses yet.
    let newest = |new: Vec<String>, old: &[String]| if new.is_empty() { old.to_vec() } else { new };
    let (mut api, mut nbd) = (newest(listed.api, &known.api), newest(listed.nbd, &known.nbd));
    // A machine that has moved lists its former addresses, until shard 0 has the new ones.
    if !api.iter().any(&is_answering)
        && let Some(moved) = known.api.into_iter().find(is_answering)
    {
        let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
        let is_missing = |it: &String| host(it) == host(&moved) && !nbd.contains(it);
        let missing = Vec::from_iter(known.nbd.into_iter().filter(is_missing));
        nbd.extend(missing);
        api.push(moved);
    }
    Addresses { api, nbd }
}

/// Gets a valid certificate for the present key. The connection presents none.
fn reissue(tls: &Tls, server: Server, pace: RefreshPace) -> Result<(), RefreshError> {
    let client = Client::with_tls(server, Some(Tls::pinned(tls.ca_certificates())));
    let request = RenewalRequest::for_present_key(tls.dir())?;
    let body = RenewCertificate { request: request.pem().to_owned() };
    let pem = client.with_timeout(pace.timeout).ask(&requests::reissue_certificate(&body))?;
    let unusable = |reason: Reason| RefreshError::Renewal(reason.to_string());
    tls.check_renewed(&pem.certificate).map_err(unusable)?;
    request.install_client(tls.dir(), &pem.certificate)?;
    tls.reload();
    Ok(())
}

/// A failed attempt counts too, so that an outage does not delay each command.
fn begin_attempt(stamp: &Path, interval: Duration) -> io::Result<bool> {
    let file = File::open(stamp)?;
    if file.metadata()?.modified()?.elapsed().is_ok_and(|age| age < interval) {
        return Ok(false);
    }
    file.set_modified(SystemTime::now()).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_still_lists_its_former_addresses_keeps_its_new_ones() {
        let at = |hosts: &[&str]| {
            let with = |port: u16| hosts.iter().map(|host| format!("{host}:{port}")).collect();
            Addresses { api: with(8090), nbd: with(10809) }
        };
        let after = |listed| updated(at(&["new", "gone"]), listed, |it| it == "new:8090");
        assert_eq!(after(at(&["old"])), at(&["old", "new"]));
        assert_eq!(after(at(&["new"])), at(&["new"]));
        assert_eq!(after(at(&[])), at(&["new", "gone"]));
    }

    #[test]
    fn attempts_pause_also_after_a_failure_or_a_step_of_the_clock() {
        let dir = tempfile::tempdir().unwrap();
        let attempt = || refresh(dir.path(), RefreshPace::BACKGROUND);
        assert!(!attempt().unwrap(), "the directory is not enrolled");
        let server = nbd_testkit::ScriptedServer::start(Vec::new());
        let api = vec![server.url.replace("http://", "")];
        Addresses { api, nbd: Vec::new() }.save(dir.path()).unwrap();
        let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
        for last in [now - hour, now + hour] {
            File::open(dir.path().join(STAMP_FILE)).unwrap().set_modified(last).unwrap();
            assert!(matches!(attempt(), Err(RefreshError::Tls(_))));
            assert!(!attempt().unwrap());
        }
    }
}
