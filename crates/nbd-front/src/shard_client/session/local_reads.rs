//! Sends reads to the follower on this machine, as [`LocalReads`] decides.
//!
//! Such a read stays pending in the session like any other. If the follower does not deliver, the
//! leader gets the rest of the read. So no error of a follower reaches the client.

use std::time::Duration;

use nbd_model::EntryId;
use nbd_net::since_boot;
use nbd_relay::{LeaseNotice, LocalReadRequest, ReadReport};
use nbd_service::trace::Context;
use nbd_session::local_reads::RENEWAL;
use nbd_session::{LocalReads, Query, QueryId, ReadRoute, ReadSpeed};
use tokio::time::{Interval, MissedTickBehavior};
use tracing::info;

use super::{SessionClient, SessionEvent, SignalKind, State};
use crate::attachment::{AttachmentEvent, QueryData, ReadBuffer};
use crate::local::AttachRequest;
use crate::shard_client::follower::FollowerLink;

/// How often a session that reads locally reports to the leader, and looks for overdue reads.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Exists from the leader's offer of leases to the end of the attachment.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) link: FollowerLink,
    /// `None` until a link was open, so that other sessions track no mutations.
    reads: Option<LocalReads>,
    speed: ReadSpeed,
    unreported: ReadReport,
    /// Polled only while reads are pending or unreported.
    checks: Interval,
}

impl Follower {
    fn new() -> Self {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (speed, unreported) = Default::default();
        Self { link: FollowerLink::new(), reads: None, speed, unreported, checks }
    }

    /// Starts a read at the follower. Returns `false` if the leader must get it.
    fn read(&mut self, id: QueryId, query: Query, needed: EntryId, trace: Option<Context>) -> bool {
        let (Query::Read { len, .. }, Some(reads)) = (query, &self.reads) else { return false };
        !self.speed.takes_sample(since_boot(), id, len, reads.depth())
            && self.link.read(id, query, needed, trace)
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn wait(follower: Option<&mut Self>) -> SignalKind {
        let Some(Self { link, reads, unreported, checks, .. }) = follower else {
            return std::future::pending().await;
        };
        let is_reading = reads.as_ref().is_some_and(LocalReads::is_reading);
        tokio::select! {
            event = link.wait(is_reading) => SignalKind::Follower(event),
            _ = checks.tick(), if is_reading || unreported.reads > 0 => SignalKind::FollowerCheck,
        }
    }
}

impl SessionClient {
    pub(super) fn local_reads(&mut self) -> Option<&mut LocalReads> {
        self.follower.as_mut()?.reads.as_mut()
    }

    /// Reads from the cache of a follower in this process, if that needs no wait.
    pub(super) fn try_follower(
        &mut self,
        (offset, len): (u64, u64),
        holes: bool,
        data: &mut ReadBuffer,
    ) -> Option<()> {
        let Follower { link, reads, .. } = self.follower.as_deref_mut()?;
        let (replica, reads, began) = (link.in_process()?, reads.as_ref()?, since_boot());
        replica.require(reads.leased(began, &(offset..offset + len))?);
        let now = replica.try_read(offset, len, holes, data).then(since_boot)?;
        reads.has_lease(now).then(|| {
            self.count_local_read(len, now.saturating_sub(began));
            self.renew_lease(now);
        })
    }

    /// Decides where a new query goes. Reads open the link, and keep the lease.
    pub(super) fn route_query(&mut self, id: QueryId, query: Query) -> ReadRoute {
        let (Query::Read { offset, len, .. }, Some(follower), State::Remote(remote)) =
            (query, &mut self.follower, &self.state)
        else {
            return ReadRoute::Leader;
        };
        if follower.link.is_due() {
            let (session, epoch) = (self.session.id(), self.session.epoch());
            let caller = self.shard.caller(&self.client);
            let request = AttachRequest { session, epoch, volume: self.volume, caller };
            follower.link.open(&self.shard, remote.leader(), request);
        }
        if !follower.link.is_open() {
            return ReadRoute::Leader;
        }
        let now = since_boot();
        let reads = follower.reads.get_or_insert_with(|| LocalReads::new(&self.session));
        let route = reads.begin(now, id, offset..offset + len);
        self.renew_lease(now);
        route
    }

    /// Sends the rest of a pending read.
    pub(super) fn send_read(&mut self, id: QueryId, route: ReadRoute) {
        let needed = match route {
            ReadRoute::AskFirst => return self.tell_leader(LocalReadRequest::Lease(id)),
            ReadRoute::Wait => return,
            ReadRoute::Follower(needed) => Some(needed),
            ReadRoute::Leader => None,
        };
        let Some(query) = self.session.rest_of(id) else { return };
        let trace = self.session.query_token(id).and_then(|request| request.trace);
        let follower = self.follower.as_mut().zip(needed);
        let is_sent = follower.is_some_and(|(it, needed)| it.read(id, query, needed, trace));
        if !is_sent {
            self.end_local_read(id);
            self.send_query(id, query, trace);
        }
    }

    pub(super) fn handle_lease(&mut self, notice: LeaseNotice) {
        match (notice, self.local_reads()) {
            (LeaseNotice::Offer, None) => self.follower = Some(Box::new(Follower::new())),
            (LeaseNotice::Position(index), Some(reads)) => reads.leader_reached(index),
            (LeaseNotice::Answer(id, lease), Some(reads)) => {
                for (id, route) in reads.granted(since_boot(), id, lease) {
                    self.send_read(id, route);
                }
            }
            _ => {}
        }
    }

    pub(super) fn handle_follower(&mut self, event: AttachmentEvent) -> Option<SessionEvent> {
        let (id, piece) = match event {
            AttachmentEvent::Piece { id, piece }
            | AttachmentEvent::Query { id, result: Ok(QueryData::Bytes(piece)) } => {
                (id, Some(piece))
            }
            AttachmentEvent::Query { id, .. } => (id, None),
            _ => {
                self.leave_follower("its connection has ended");
                return None;
            }
        };
        let Query::Read { len, .. } = self.session.pending_query(id)? else { return None };
        let (now, reads) = (since_boot(), self.local_reads()?);
        let Some(piece) = piece.filter(|_| reads.accepts(now, id)) else {
            // After an earlier piece, the leader may have the read already.
            let began = reads.end(id)?;
            self.send_read(id, ReadRoute::Leader);
            self.judge_follower(now, began, len);
            return None;
        };
        let event = self.piece(self.session.epoch(), id, piece);
        if matches!(event, Some(SessionEvent::Read { .. }))
            && let Some(began) = self.end_local_read(id)
        {
            self.count_local_read(len, now.saturating_sub(began));
            self.judge_follower(now, began, len);
        }
        event
    }

    /// Records the end of a query, which may have been a sample of the leader's speed.
    pub(super) fn query_ended(&mut self, id: QueryId) {
        if let Some(follower) = self.follower.as_mut().filter(|it| it.speed.sample() == Some(id)) {
            follower.speed.sample_ended(since_boot());
        }
    }

    fn judge_follower(&mut self, now: Duration, began: Duration, len: u64) {
        let Some(follower) = &mut self.follower else { return };
        follower.speed.follower_answered(now, began, len);
        if follower.speed.is_follower_slow() {
            self.leave_follower("it reads much more slowly than the leader");
        }
    }

    pub(super) fn check_follower(&mut self) {
        if let Some(report) = self.take_read_report() {
            self.tell_leader(report);
        }
        let (now, Some(reads)) = (since_boot(), self.local_reads()) else { return };
        if reads.is_overdue(now) {
            self.leave_follower("a read takes too long");
        } else if reads.is_reading() {
            self.renew_lease(now);
        }
    }

    pub(super) fn take_read_report(&mut self) -> Option<LocalReadRequest> {
        let report = std::mem::take(&mut self.follower.as_mut()?.unreported);
        (report.reads > 0).then_some(LocalReadRequest::Report(report))
    }

    fn leave_follower(&mut self, why: &'static str) {
        let Some(follower) = &mut self.follower else { return };
        info!(why, "reads from the local follower are paused");
        follower.link.close();
        follower.speed = ReadSpeed::default();
        for id in self.local_reads().map(LocalReads::end_all).unwrap_or_default() {
            self.send_read(id, ReadRoute::Leader);
        }
    }

    fn end_local_read(&mut self, id: QueryId) -> Option<Duration> {
        self.local_reads()?.end(id)
    }

    fn count_local_read(&mut self, len: u64, took: Duration) {
        self.shard.metrics.local_reads.increment(1);
        if let Some(follower) = &mut self.follower {
            follower.unreported.record(len, took);
        }
    }

    fn renew_lease(&mut self, now: Duration) {
        if self.local_reads().is_some_and(|reads| reads.take_renewal(now)) {
            self.tell_leader(LocalReadRequest::Lease(RENEWAL));
        }
    }

    fn tell_leader(&mut self, request: LocalReadRequest) {
        if let State::Remote(remote) = &mut self.state {
            remote.local_read(request);
        }
    }
}
