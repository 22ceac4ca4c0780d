//! Chooses one of several control APIs for each request.
//!
//! The servers race to answer a probe, and only the winner gets the request. A change thus reaches
//! one server, and a dead or frozen machine delays it only for a moment.
//!
//! The probe and its answer are large, so a server loses if its link drops large packets. Earlier
//! releases ignore the padding, and send a small answer.

use std::cell::RefCell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{iter, thread};

use nbd_net::PADDING_BYTES;
use nbd_net::connect::ATTEMPT_DELAY;
use nbd_service::health::PADDING_HEADER;
use ureq::Agent;

use crate::{Error, Server, TransportError};

/// The padding is split, because proxies limit a header line to 8 KiB.
const PADDING_LINES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeSize {
    Large,
    Small,
}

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
        let (sender, answers) = mpsc::sync_channel(2 * count);
        let start = move |index: usize, size, timeout| {
            let (agent, server, sender) = (agent.clone(), self.each[index].clone(), sender.clone());
            let ask = move || _ = sender.send((index, probe(&agent, &server, size, timeout)));
            thread::Builder::new().spawn(ask).is_ok()
        };
        let failures = RefCell::new(Vec::new());
        let judge = |(index, answer): (usize, Result<(), ureq::Error>)| {
            let Err(cause) = answer else { return Some(index) };
            let server = self.each[index].clone();
            failures.borrow_mut().push(TransportError { cause, server, changes: false });
            None
        };
        let next_within = |time| answers.recv_timeout(time).ok();
        let order = (first..count).chain(0..first);
        let race = |size, timeout| {
            let has_failed =
                |index: usize| failures.borrow().iter().any(|it| it.server == self.each[index]);
            let started = order.clone().filter(|&it| !has_failed(it) && start(it, size, timeout));
            started.filter_map(|_| next_within(ATTEMPT_DELAY)).find_map(judge)
        };
        let half_time = Instant::now() + timeout / 2;
        let winner = race(ProbeSize::Large, timeout)
            .or_else(|| {
                let is_open = || failures.borrow().len() < count;
                let left = || half_time.saturating_duration_since(Instant::now());
                iter::from_fn(|| is_open().then(left).and_then(next_within)).find_map(judge)
            })
            // This machine's own link may drop large packets. Small requests still work then.
            .or_else(|| race(ProbeSize::Small, timeout / 2));
        // This drops the sender, so the channel ends with the last probe.
        drop(start);
        match winner.or_else(|| answers.iter().find_map(judge)) {
            Some(index) => {
                self.preferred.store(index, Ordering::Relaxed);
                Ok(&self.each[index])
            }
            None => Err(Error::Transport(Box::new(self.summarize(failures.into_inner())))),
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
fn probe(
    agent: &Agent,
    server: &Server,
    size: ProbeSize,
    timeout: Duration,
) -> Result<(), ureq::Error> {
    let mut request = agent.get(format!("{server}/readyz"));
    if size == ProbeSize::Large {
        for _ in 0..PADDING_LINES {
            request = request.header(PADDING_HEADER, "0".repeat(PADDING_BYTES / PADDING_LINES));
        }
    }
    let request = request.config().timeout_global(Some(timeout));
    let mut response = request.build().call()?;
    // The request can reuse the connection only after the whole body.
    response.body_mut().read_to_vec()?;
    match response.status() {
        status if status.is_server_error() => Err(ureq::Error::StatusCode(status.as_u16())),
        _ => Ok(()),
    }
}
