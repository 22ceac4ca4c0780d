//! Chooses one of several control APIs for each request.
//!
//! The servers race to answer a probe, and only the winner gets the request. A change thus reaches
//! one server, and a dead or frozen machine delays it only for a moment.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nbd_net::connect::ATTEMPT_DELAY;
use ureq::Agent;

use crate::{Error, Server, TransportError};

#[derive(Debug)]
pub(crate) struct Choice {
    all: Server,
    each: Vec<Server>,
    /// The position of the server that starts the next race.
    preferred: AtomicUsize,
}

impl Choice {
    pub(crate) fn new(all: &Server) -> Self {
        Self { all: all.clone(), each: all.each().collect(), preferred: AtomicUsize::new(0) }
    }

    pub(crate) fn has_several(&self) -> bool {
        self.each.len() > 1
    }

    /// The first server that answers within `timeout`. A single server is not probed.
    pub(crate) fn pick(&self, agent: &Agent, timeout: Duration) -> Result<&Server, Error> {
        if !self.has_several() {
            return Ok(&self.all);
        }
        let (count, first) = (self.each.len(), self.preferred.load(Ordering::Relaxed));
        let (sender, answers) = mpsc::sync_channel(count);
        let early = (first..count).chain(0..first).filter_map(move |index| {
            let (agent, server, sender) = (agent.clone(), self.each[index].clone(), sender.clone());
            let ask = move || _ = sender.send((index, probe(&agent, &server, timeout)));
            thread::Builder::new().spawn(ask).ok()
        });
        let early = early.filter_map(|_| answers.recv_timeout(ATTEMPT_DELAY).ok());
        let mut failures = Vec::new();
        let mut judge = |(index, answer): (usize, Result<(), ureq::Error>)| {
            let Err(cause) = answer else { return Some(index) };
            failures.push(TransportError {
                cause,
                server: self.each[index].clone(),
                changes: false,
            });
            None
        };
        // The end of this statement drops the sender, so the channel ends with the last probe.
        let winner = { early }.find_map(&mut judge);
        match winner.or_else(|| answers.iter().find_map(judge)) {
            Some(index) => {
                self.preferred.store(index, Ordering::Relaxed);
                Ok(&self.each[index])
            }
            None => Err(Error::Transport(Box::new(self.summarize(failures)))),
        }
    }

    /// Starts the next race behind `failed`, which may be cut off from its cluster.
    pub(crate) fn pass_over(&self, failed: &Server) {
        let next = self.each.iter().rposition(|it| it == failed).map_or(0, |index| index + 1);
        self.preferred.store(next % self.each.len(), Ordering::Relaxed);
    }

    /// A server that refuses the handshake says more than those that are down.
    fn summarize(&self, failures: Vec<TransportError>) -> TransportError {
        match failures.into_iter().max_by_key(|it| it.tls_refusal().is_some()) {
            Some(refusal) if refusal.tls_refusal().is_some() => refusal,
            last => {
                let cause = last.map_or(ureq::Error::ConnectionFailed, |it| it.cause);
                TransportError { cause, server: self.all.clone(), changes: false }
            }
        }
    }
}

/// The probe has no token, so a proxy may refuse it. That still shows that the server runs.
fn probe(agent: &Agent, server: &Server, timeout: Duration) -> Result<(), ureq::Error> {
    let request = agent.get(format!("{server}/readyz")).config().timeout_global(Some(timeout));
    let mut response = request.build().call()?;
    // The request can reuse the connection only after the whole body.
    response.body_mut().read_to_vec()?;
    match response.status() {
        status if status.is_server_error() => Err(ureq::Error::StatusCode(status.as_u16())),
        _ => Ok(()),
    }
}
