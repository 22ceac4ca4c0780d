//! An in-flight request, and the parts of its reply that have arrived.

use nbd_proto::{Extent, PendingRead};

use super::error::{ClientError, ErrorReply};
use super::{Reply, RequestResult};

#[derive(Debug)]
pub(super) struct PendingRequest {
    read: Option<PendingRead>,
    /// Content of the read. Allocated when the first piece arrives, so that sending is cheap.
    data: Vec<u8>,
    /// Received ranges of `data`, as (start, end).
    covered: Vec<(usize, usize)>,
    extents: Option<Vec<Extent>>,
    error: Option<ErrorReply>,
}

impl PendingRequest {
    pub(super) fn new(read: Option<PendingRead>) -> Self {
        Self { read, data: Vec::new(), covered: Vec::new(), extents: None, error: None }
    }

    pub(super) fn read(&self) -> Option<PendingRead> {
        self.read
    }

    /// Returns the buffer for the `len` bytes at `offset` in the export, and marks them as
    /// received.
    pub(super) fn buffer_for(&mut self, offset: u64, len: u64) -> Result<&mut [u8], ClientError> {
        let misplaced = || ClientError::Misplaced { offset, len };
        let read = self.read.ok_or_else(misplaced)?;
        let start = offset.checked_sub(read.offset).ok_or_else(misplaced)?;
        let end = start.checked_add(len).filter(|end| *end <= read.len).ok_or_else(misplaced)?;
        let to_usize = |n| usize::try_from(n).map_err(|_| misplaced());
        let (start, end) = (to_usize(start)?, to_usize(end)?);
        if self.covered.iter().any(|(s, e)| *s < end && start < *e) {
            return Err(misplaced());
        }
        self.covered.push((start, end));
        if self.data.is_empty() {
            self.data = vec![0; to_usize(read.len)?];
        }
        Ok(&mut self.data[start..end])
    }

    pub(super) fn extents(&mut self, extents: Vec<Extent>) {
        self.extents = Some(extents);
    }

    pub(super) fn fail(&mut self, error: ErrorReply) {
        // The first error is the cause; a server may add others about further pieces.
        self.error.get_or_insert(error);
    }

    /// Assembles the complete reply.
    pub(super) fn finish(self) -> Result<RequestResult, ClientError> {
        if let Some(error) = self.error {
            return Ok(Err(error));
        }
        let Some(PendingRead { len, .. }) = self.read else {
            return Ok(Ok(self.extents.map_or(Reply::Done, Reply::Extents)));
        };
        // Pieces do not overlap, so their total length shows whether they cover the read.
        let received = self.covered.iter().map(|(start, end)| (end - start) as u64).sum();
        if received == len {
            Ok(Ok(Reply::Data(self.data)))
        } else {
            Err(ClientError::Incomplete { len, received })
        }
    }
}

#[cfg(test)]
mod tests {
    use nbd_proto::NbdError;

    use super::*;

    fn read_of_8_at_100() -> PendingRequest {
        PendingRequest::new(Some(PendingRead { offset: 100, len: 8 }))
    }

    #[test]
    fn pieces_are_assembled_in_any_order() {
        let mut pending = read_of_8_at_100();
        pending.buffer_for(104, 4).unwrap().copy_from_slice(b"ever");
        pending.buffer_for(100, 2).unwrap().copy_from_slice(b"ho");
        pending.buffer_for(102, 2).unwrap();
        assert_eq!(pending.finish().unwrap(), Ok(Reply::Data(b"ho\0\0ever".to_vec())));
    }

    #[test]
    fn pieces_must_cover_the_read_exactly() {
        for (offset, len) in [(99, 1), (107, 2), (102, 1), (100, 8), (u64::MAX, 2)] {
            let mut pending = read_of_8_at_100();
            pending.buffer_for(102, 2).unwrap();
            assert!(pending.buffer_for(offset, len).is_err(), "{offset} {len}");
        }
        let mut pending = read_of_8_at_100();
        pending.buffer_for(100, 7).unwrap();
        assert!(matches!(pending.finish(), Err(ClientError::Incomplete { len: 8, received: 7 })));
        assert!(PendingRequest::new(None).buffer_for(0, 1).is_err());
    }

    #[test]
    fn the_first_error_wins() {
        let mut pending = read_of_8_at_100();
        let reply = |error| ErrorReply { error, message: String::new(), offset: None };
        pending.fail(reply(NbdError::Io));
        pending.fail(reply(NbdError::Inval));
        assert_eq!(pending.finish().unwrap(), Err(reply(NbdError::Io)));
    }

    #[test]
    fn the_reply_type_matches_the_request() {
        assert_eq!(PendingRequest::new(None).finish().unwrap(), Ok(Reply::Done));
        let extent = Extent { len: 4096, hole: true, zero: true };
        let mut pending = PendingRequest::new(None);
        pending.extents(vec![extent]);
        assert_eq!(pending.finish().unwrap(), Ok(Reply::Extents(vec![extent])));
        let empty = PendingRequest::new(Some(PendingRead { offset: 5, len: 0 }));
        assert_eq!(empty.finish().unwrap(), Ok(Reply::Data(Vec::new())));
    }
}
