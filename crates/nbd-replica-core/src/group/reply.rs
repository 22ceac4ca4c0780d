//! Delivers the outcome of a command to its proposer.

use std::time::Instant;

use nbd_consensus::Timestamp;
use nbd_front::{AttachmentEvent, BudgetShare, SpaceGuard};
use nbd_model::Outcome;
use nbd_service::trace::Span;
use nbd_shard::ReplicaReply;
use tokio::sync::{mpsc, oneshot};

use crate::fairness::Turn;
use crate::group::attachment::InFlightRequest;

/// The resources of a mutation: its share of the byte budget, its disk space and its in-flight
/// count. They are held until the mutation is applied or abandoned, even if the client has left.
#[derive(Debug)]
pub struct MutationReservation {
    pub(crate) _share: BudgetShare,
    pub(crate) _space: SpaceGuard,
    pub(crate) _turn: Turn,
    pub(crate) in_flight: InFlightRequest,
    /// Payload size of the mutation.
    pub(crate) bytes: u64,
    /// The leader's span, if the mutation is traced.
    pub(crate) trace: Option<Span>,
}

/// The recipient of an outcome.
#[derive(Debug)]
pub enum Reply {
    /// The attachment that sent mutation `seq`. The channel has capacity for all in-flight requests
    /// of the attachment.
    Session { answers: mpsc::Sender<AttachmentEvent>, seq: u64, reservation: MutationReservation },
    /// One waiting caller.
    Once(oneshot::Sender<ReplicaReply>),
}

/// Starts the leader's last span, which covers the delivery of the reply.
#[cold]
fn reply_span(mut span: Span, outcome: &Outcome) -> Span {
    if let Outcome::Rejected(rejection) = outcome {
        span.error(rejection.to_string());
    }
    span.into_last_child("reply")
}

impl Reply {
    /// Returns the arrival time, if the command is a mutation.
    pub(crate) const fn arrived(&self) -> Option<Timestamp> {
        match self {
            Self::Session { reservation, .. } => Some(reservation.in_flight.arrived()),
            _ => None,
        }
    }

    /// Returns the leader's span and the request, if the command is a traced mutation.
    pub(crate) const fn trace(&self) -> Option<(&Span, &InFlightRequest)> {
        match self {
            Self::Session {
                reservation: MutationReservation { trace: Some(span), in_flight, .. },
                ..
            } => Some((span, in_flight)),
            _ => None,
        }
    }

    /// Sends the answer, unless the recipient has gone. `now` is the current time on the lease
    /// clock, and `sent_at` is the same time on the monotonic clock.
    pub(crate) fn send(self, answer: ReplicaReply, (now, sent_at): (Timestamp, Instant)) {
        match self {
            Self::Session { answers, seq, reservation } => {
                let MutationReservation { in_flight, bytes, trace, .. } = reservation;
                if matches!(answer, ReplicaReply::Outcome(Outcome::Done)) {
                    in_flight.written(bytes, now);
                }
                let answered = match answer {
                    ReplicaReply::Outcome(outcome) => {
                        let trace = trace.map(|span| reply_span(span, &outcome));
                        AttachmentEvent::Mutation { seq, outcome, trace, sent_at: Some(sent_at) }
                    }
                    // The front end must resend the mutation to the next leader.
                    _ => {
                        if let Some(mut span) = trace {
                            span.error("leadership was lost");
                        }
                        AttachmentEvent::Lost
                    }
                };
                let _ = answers.try_send(answered);
            }
            Self::Once(reply) => {
                let _ = reply.send(answer);
            }
        }
    }
}
