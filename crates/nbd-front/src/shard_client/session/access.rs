//! The parts of a session that only readers and single writers need.

use bytes::Bytes;
use nbd_model::{Epoch, Outcome};
use nbd_session::ClientSession;

use super::{SessionClient, SessionError};
use crate::local::{Subject, WriterReport};

impl SessionClient {
    /// Like [`Self::open`], but `command` creates the session of a reader or a single writer.
    pub(crate) async fn open_with(
        &mut self,
        command: &Bytes,
        is_single: bool,
    ) -> Result<(), SessionError> {
        // Attachments only resume this session. With the first epoch, or with a new id, an
        // attachment would create the session of a shared writer.
        self.session = ClientSession::resumed(self.id(), Epoch::FIRST, self.next_seq());
        (self.may_create, self.may_be_single) = (false, is_single);
        let (shard, outcome) = self.shard.run_at_owner(command, Subject::Named).await?;
        self.use_shard(shard);
        if let Outcome::Rejected(rejection) = outcome {
            return Err(SessionError::Ended(rejection));
        }
        self.open().await
    }

    /// The report that keeps or frees the right of a single writer, if the session may be one.
    pub(crate) fn writer_report(&self) -> Option<WriterReport> {
        let (volume, session, has_left) = (self.volume, self.id(), self.has_left);
        self.may_be_single.then_some(WriterReport { volume, session, has_left })
    }

    /// Records a clean disconnect. [`Self::close`] then frees the volume for other writers.
    pub(crate) const fn note_disconnect(&mut self) {
        self.has_left = true;
    }
}
