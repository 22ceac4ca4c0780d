//! Moves the requests and replies of one client, and replaces its server when that is lost.

use std::pin::pin;

use nbd_attach::limits::{
    ATTACH_TIMEOUT, LONG_OUTAGE, LONG_RETRY_DELAY, PROBE_INTERVAL, RETRY_DELAY, TICK,
};
use nbd_attach::{Activity, Verdict, Watchdog};
use nbd_client::Features;
use nbd_net::Backoff;
use nbd_proto::{Command, ExportName};
use tokio::net::UnixStream;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tracing::{info, warn};

use crate::client::{Client, ClientGone};
use crate::forwarder::Forwarder;
use crate::handshake::Accepted;
use crate::limits::{IDLE_PAUSE_MAX, RETURN_CHECKS};
use crate::link::ServerLost;
use crate::resume::Resume;
use crate::servers::{Attachment, Offer, Refusal, is_on_this_machine};

/// Why a client loses its connection, or has closed it without `NBD_CMD_DISC`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    #[error(transparent)]
    Client(#[from] ClientGone),
    #[error("{0}; only a reader or a writer with an ID can continue at another server")]
    CannotResume(ServerLost),
    #[error("the cluster refuses the client now: {0}")]
    Refused(Refusal),
    #[error("the volume or snapshot was replaced, or rolled back")]
    Replaced,
}

/// Why the client leaves a server.
enum Departure {
    /// The client has disconnected.
    Done,
    Lost(ServerLost),
    /// The server on this machine is back.
    Nearer(Box<Offer>),
}

struct Session<'a> {
    forwarder: &'a Forwarder,
    client: Client<'a>,
    features: Features,
    /// Without it, the session waits for a silent server, as a client without a forwarder would.
    resume: Option<&'a Resume>,
    watchdog: Watchdog,
    /// The replies of earlier connections.
    completed: u64,
}

/// Returns `Ok` after the client's `NBD_CMD_DISC`.
pub(crate) async fn run(
    forwarder: &Forwarder,
    socket: &UnixStream,
    accepted: Accepted,
) -> Result<(), End> {
    let Accepted { negotiated, features, input, mut attachment, resume, .. } = accepted;
    let (client, resume) = (Client::new(socket, &negotiated, input), resume.as_ref());
    let watchdog = Watchdog::new(forwarder.stall_timeout);
    let mut session = Session { forwarder, client, features, resume, watchdog, completed: 0 };
    let mut idle_pauses = Backoff::new(RETRY_DELAY, IDLE_PAUSE_MAX);
    loop {
        let began = Instant::now();
        let departure = session.forward(&mut attachment).await?;
        let Attachment { link, server, .. } = attachment;
        session.completed += link.completed;
        let (resume, offer) = match (departure, resume) {
            (Departure::Lost(lost), None) => return Err(End::CannotResume(lost)),
            (Departure::Lost(lost), Some(resume)) => {
                warn!(server, reason = %lost, "connection lost: requests wait");
                (resume, None)
            }
            (Departure::Nearer(offer), Some(resume)) => (resume, Some(*offer)),
            (Departure::Done | Departure::Nearer(_), _) => {
                link.disconnect(ATTACH_TIMEOUT).await;
                return Ok(());
            }
        };
        drop(link);
        // A server that closes each new connection must not cause a busy loop.
        session.during(sleep_until(began + RETRY_DELAY)).await?;
        // Two hosts with one writer ID end each other's sessions. An idle one must give way.
        if began.elapsed() >= LONG_OUTAGE {
            idle_pauses.reset();
        }
        let pause = idle_pauses.next_delay();
        if pause == IDLE_PAUSE_MAX && session.client.is_idle() {
            warn!("each connection ends at once: check that no other host uses this writer ID");
        }
        while session.client.is_idle() && began.elapsed() < pause {
            session.during(sleep(RETRY_DELAY)).await?;
        }
        attachment = session.reconnect(resume, server, offer).await?;
    }
}

impl Session<'_> {
    async fn forward(&mut self, attachment: &mut Attachment) -> Result<Departure, End> {
        let Attachment { link, export, .. } = attachment;
        let returns = self.resume.filter(|_| !is_on_this_machine(export)).map(|it| &it.export);
        let mut nearer = pin!(own_server_is_back(self.forwarder, returns, self.features));
        // A flush is answered without the leader, but an empty volume allows no read.
        let probe = Command::Read { offset: 0, len: export.size.min(512), dont_fragment: false };
        let (mut ticks, mut active) = (interval(TICK), (Instant::now(), 0));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.watchdog.restart();
        self.client.check_presence().await?;
        loop {
            self.client.advance()?;
            if self.client.is_done() {
                return Ok(Departure::Done);
            }
            if let Err(lost) = link.send(&self.client) {
                return Ok(Departure::Lost(lost));
            }
            tokio::select! {
                waited = self.client.wait() => waited?,
                waited = link.wait() => {
                    if let Err(lost) = waited.and_then(|()| link.receive(&mut self.client)) {
                        return Ok(Departure::Lost(lost));
                    }
                }
                offer = &mut nearer => return Ok(Departure::Nearer(Box::new(offer))),
                _ = ticks.tick() => {
                    self.client.check_presence().await?;
                    let (now, completed) = (Instant::now(), self.completed + link.completed);
                    let in_flight = self.client.unanswered.len() as u64;
                    if in_flight > 0 || completed != active.1 {
                        active = (now, completed);
                    }
                    let activity = Activity { completed, in_flight };
                    let verdict = self.watchdog.observe(now.into_std(), activity);
                    if self.resume.is_some() && verdict == Verdict::Stalled {
                        return Ok(Departure::Lost(ServerLost::Stalled));
                    } else if self.resume.is_some() && now >= active.0 + PROBE_INTERVAL {
                        self.client.probe(probe);
                    }
                }
            }
            consume_budget().await;
        }
    }

    /// Tries `offer` first, and then all servers, until one continues the client's export.
    async fn reconnect(
        &mut self,
        resume: &Resume,
        mut previous: String,
        mut offer: Option<Offer>,
    ) -> Result<Attachment, End> {
        let (lost_at, mut last_refusal) = (Instant::now(), None);
        loop {
            let refusal = match self.try_resume(resume, &mut previous, offer.take()).await? {
                Ok(attachment) if resume.accepts(&attachment.export) => {
                    info!(server = attachment.server, after = ?lost_at.elapsed(), "connected");
                    return Ok(attachment);
                }
                Ok(_) => return Err(End::Replaced),
                Err(refusal) if refusal.ends_client() => return Err(End::Refused(refusal)),
                Err(refusal) => refusal,
            };
            if last_refusal.replace(refusal.clone()).is_none_or(|last| last != refusal) {
                warn!(reason = %refusal, "no connection: requests wait");
            }
            let is_long = lost_at.elapsed() >= LONG_OUTAGE;
            self.during(sleep(if is_long { LONG_RETRY_DELAY } else { RETRY_DELAY })).await?;
        }
    }

    async fn try_resume(
        &mut self,
        resume: &Resume,
        previous: &mut String,
        offer: Option<Offer>,
    ) -> Result<Result<Attachment, Refusal>, End> {
        let (servers, features) = (&self.forwarder.servers, self.features);
        let offer = match offer {
            Some(offer) => offer,
            None => {
                match self.during(servers.offer(&resume.export, features, Some(previous))).await? {
                    Ok(offer) => offer,
                    Err(refusal) => return Ok(Err(refusal)),
                }
            }
        };
        // A server may describe the volume, but reach no leader. It would win each attempt.
        previous.clone_from(&offer.server);
        self.client.check_presence().await?;
        // The ID of a client that has closed its socket may belong to a new process by now.
        if self.client.is_done() {
            return Err(ClientGone::Closed.into());
        }
        self.during(offer.attach(&resume.export)).await
    }

    /// Serves the client's socket while `work` runs.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, End> {
        let mut work = pin!(work);
        loop {
            self.client.advance()?;
            if self.client.is_done() {
                return Err(ClientGone::Closed.into());
            }
            tokio::select! {
                biased;
                waited = self.client.wait() => waited?,
                done = &mut work => return Ok(done),
                () = sleep(TICK) => self.client.check_presence().await?,
            }
        }
    }
}

/// Waits until the server on this machine has described `export` for some time without a gap.
async fn own_server_is_back(
    forwarder: &Forwarder,
    export: Option<&ExportName>,
    features: Features,
) -> Offer {
    let Some(export) = export else { return std::future::pending().await };
    let mut answers = 0;
    loop {
        sleep(forwarder.return_after / RETURN_CHECKS).await;
        match forwarder.servers.own_offer(export, features).await {
            Some(offer) if answers == RETURN_CHECKS => return offer,
            Some(offer) => {
                offer.into_export().await;
                answers += 1;
            }
            None => answers = 0,
        }
    }
}
