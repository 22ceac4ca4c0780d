//! Joins the cluster of a token.
//!
//! ```text
//!  GET /ca, unverified ──▶ compare with the pin ──▶ POST /enrol, on a new connection
//!                                                   to a control API of that CA alone
//! ```

#[cfg(test)]
mod tests;

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use nbd_api::Timestamp;
use nbd_api::enrolment::{Enrol, Enrolled, NewMachine, PublicCa};
use nbd_ca::JoinToken;
use nbd_planted::{Fault, is_planted};
use nbd_tls::{Certificate, Reason, Tls};

use crate::{Client, Error, RETRY_DELAY, Request, Server, Url, requests};

const PATIENCE: Duration = Duration::from_secs(30);
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Twice the time for which a control API waits for shard 0 by default.
const ENROL_TIMEOUT: Duration = Duration::from_secs(10);

/// The certificates of earlier releases begin an hour early. A clock that is later refuses them.
const LATE_SECONDS_MAX: i64 = 3500;

/// Why a join has failed. Each text names the cause and the remedy, and holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnrolError {
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    NameTaken(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Invalid(String),
}

/// A failure at one address.
enum Miss {
    /// The cluster has decided.
    Final(EnrolError),
    /// The address may belong to somebody else by now.
    Distrusted(String),
    /// A control API of the cluster cannot decide now.
    Busy(String),
    Silent(String),
}

/// Sends the signing requests with the token's secret, and returns the cluster's answer.
pub fn enrol(
    token: &JoinToken,
    requests: Vec<String>,
    machine: Option<NewMachine>,
) -> Result<Enrolled, EnrolError> {
    let servers = token.addresses.iter().map(|address| format!("https://{address}").parse());
    let servers: Vec<Server> = servers.collect::<Result<_, _>>().map_err(EnrolError::Invalid)?;
    let body = Enrol { secret: token.secret_text(), requests, machine };
    let (request, began) = (Request::post(Url::new("/enrol"), &body), Instant::now());
    loop {
        let (mut distrusted, mut busy, mut silent) = (None, None, Vec::new());
        for (server, listed) in fetch_cas(&servers) {
            match listed.map_err(unlisted).and_then(|it| attempt(token, server, &it, &request)) {
                Ok(enrolled) => return Ok(enrolled),
                Err(Miss::Final(error)) => return Err(error),
                Err(Miss::Distrusted(why)) => distrusted = Some(why),
                Err(Miss::Busy(why)) => busy = Some(why),
                Err(Miss::Silent(why)) => silent.push(why),
            }
        }
        let is_over = began.elapsed() >= PATIENCE;
        if let Some(why) = distrusted.filter(|_| busy.is_none() && (silent.is_empty() || is_over)) {
            return Err(EnrolError::Denied(why));
        }
        if is_over {
            let why = busy.unwrap_or_else(|| silent.join("; "));
            return Err(EnrolError::Unavailable(format!(
                "{why}: check the firewall, the MTU, and `nbdctl health` on a machine of the \
                 cluster; then repeat this command"
            )));
        }
        thread::sleep(RETRY_DELAY);
    }
}

/// Asks all servers at once, so that a dead machine delays nobody.
fn fetch_cas(servers: &[Server]) -> mpsc::Receiver<(Server, Result<PublicCa, Error>)> {
    let (sender, answers) = mpsc::sync_channel(servers.len());
    for server in servers {
        let client =
            Client::with_tls(server.clone(), Some(Tls::unverified())).with_timeout(FETCH_TIMEOUT);
        let (sender, request) = (sender.clone(), requests::public_ca());
        let ask = move || _ = sender.send((client.server().clone(), client.ask(&request)));
        // Without a thread, the server counts as silent in this round.
        let _ = thread::Builder::new().spawn(ask);
    }
    answers
}

fn unlisted(error: Error) -> Miss {
    if error.is_unavailable() {
        return Miss::Silent(error.to_string());
    }
    Miss::Distrusted(format!(
        "a server of the token does not show its CA ({error}): get a new one with `nbdctl invite`"
    ))
}

fn attempt(
    token: &JoinToken,
    server: Server,
    listed: &PublicCa,
    request: &Request<Enrolled>,
) -> Result<Enrolled, Miss> {
    let foreign = |why: &str| {
        Miss::Distrusted(format!(
            "{server} {why}, so it has not got the secret: get a new token with `nbdctl invite`"
        ))
    };
    let (now, theirs) = (Timestamp::now(), listed.time);
    let wrong_clock = || {
        Miss::Distrusted(format!(
            "the cluster's certificates are not valid by this machine's clock: it shows {now:.0}, \
             and that of {server} shows {theirs:.0}; correct the clock, or run `nbdctl ca renew` \
             there"
        ))
    };
    let mut cas =
        Vec::from_iter(listed.certificates.iter().filter_map(|pem| Certificate::from_pem(pem)));
    if !cas.iter().any(|ca| token.pins(ca)) {
        return Err(foreign("has another CA than the token"));
    }
    cas.retain(|ca| token.pins(ca) || is_planted(Fault::PinCoversAllCas));
    if theirs.as_second() - now.as_second() > LATE_SECONDS_MAX {
        return Err(wrong_clock());
    }
    let client =
        Client::with_tls(server.clone(), Some(Tls::pinned(cas))).with_timeout(ENROL_TIMEOUT);
    client.ask(request).map_err(|error| match (&error, error.to_string()) {
        (Error::Transport(lost), text) => match lost.tls_refusal().map(|refusal| refusal.reason) {
            Some(Reason::Expired | Reason::NotYetValid) => wrong_clock(),
            Some(_) => foreign("is no control API of the token's CA"),
            None => Miss::Silent(text),
        },
        (Error::Response(response), text) => match response.status.as_u16() {
            401 | 403 => Miss::Final(EnrolError::Denied(text)),
            409 if error.problem_type() == Some(nbd_api::ProblemType::NameTaken) => {
                Miss::Final(EnrolError::NameTaken(text))
            }
            409 => Miss::Final(EnrolError::Conflict(text)),
            429 | 500.. => Miss::Busy(text),
            _ => Miss::Final(EnrolError::Invalid(text)),
        },
        (_, text) => Miss::Busy(text),
    })
}
