//! Turns the answers to queries into events, and joins the pieces of reads.

use nbd_model::Epoch;
use nbd_relay::{RequestFailure, Run};
use nbd_session::{PieceResult, Query, QueryId};

use super::{RequestContext, SessionClient, SessionEvent};
use crate::attachment::{QueryData, ReadBuffer, ReadData};

impl SessionClient {
    /// Finishes a block status or a failed read.
    pub(super) fn query_answered(
        &mut self,
        epoch: Epoch,
        id: QueryId,
        result: Result<QueryData, RequestFailure>,
    ) -> Option<SessionEvent> {
        self.partial_reads.remove(&id);
        self.query_ended(id);
        let query = self.session.pending_query(id)?;
        let (RequestContext { token, in_pieces, .. }, done) =
            self.session.query_answered(epoch, id)?;
        let failed = |result: Result<_, _>| result.err().unwrap_or(RequestFailure::Io);
        Some(match (query, result) {
            (Query::Read { .. }, result) => {
                let at = if in_pieces { done } else { 0 };
                SessionEvent::Read { token, at, result: Err(failed(result)) }
            }
            (Query::BlockStatus { .. }, Ok(QueryData::Extents(extents))) => {
                SessionEvent::Status { token, result: Ok(extents) }
            }
            (Query::BlockStatus { .. }, result) => {
                SessionEvent::Status { token, result: Err(failed(result)) }
            }
        })
    }

    /// Handles the next piece of a read, which may be the whole read.
    pub(super) fn piece(
        &mut self,
        epoch: Epoch,
        id: QueryId,
        piece: ReadData,
    ) -> Option<SessionEvent> {
        let (len, holes) = match self.session.pending_query(id) {
            Some(Query::Read { len, holes, .. }) => (len, holes),
            _ => (0, false),
        };
        match self.session.read_piece(epoch, id, piece.bytes.len() as u64) {
            PieceResult::Ignored => None,
            PieceResult::Detached => {
                self.lost();
                None
            }
            PieceResult::Part { at, token: &RequestContext { token, in_pieces: true, .. } } => {
                Some(SessionEvent::Piece { token, at, data: piece })
            }
            PieceResult::Part { .. } => {
                let data = self.partial_reads.entry(id).or_default();
                let len = usize::try_from(len).unwrap_or(usize::MAX);
                data.bytes.reserve_exact(len - data.bytes.len());
                append(data, &piece, holes);
                None
            }
            PieceResult::Last { at, token: RequestContext { token, .. } } => {
                self.query_ended(id);
                let (at, data) = match self.partial_reads.remove(&id) {
                    Some(mut data) => {
                        append(&mut data, &piece, holes);
                        (0, ReadData { bytes: data.bytes.into(), runs: data.runs })
                    }
                    None => (at, piece),
                };
                Some(SessionEvent::Read { token, at, result: Ok(data) })
            }
        }
    }
}

/// Appends a piece of a read. Without `holes`, all data is merged into one run.
fn append(data: &mut ReadBuffer, piece: &ReadData, holes: bool) {
    let start = data.bytes.len();
    data.bytes.extend_from_slice(&piece.bytes);
    for run in &piece.runs {
        let range = start + run.range.start..start + run.range.end;
        match data.runs.last_mut() {
            Some(last) if last.is_zero == run.is_zero || !holes => {
                last.range.end = range.end;
                last.is_zero &= run.is_zero;
            }
            _ => data.runs.push(Run { range, is_zero: run.is_zero }),
        }
    }
}
