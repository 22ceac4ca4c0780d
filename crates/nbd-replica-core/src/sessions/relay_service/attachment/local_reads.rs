//! Handles the messages by which a front end reads from a follower.

use nbd_front::{AttachmentEvent, LocalAttachment as _};
use nbd_relay::{FromLeader, LeaseNotice, LocalReadRequest};

use super::{RelayAttachment, RelayEnd, send};
use crate::group::clock;

impl RelayAttachment<'_> {
    pub(super) fn local_read(&mut self, request: LocalReadRequest) -> Result<(), RelayEnd> {
        match request {
            LocalReadRequest::Require(entry) => self.local.require(entry),
            _ if !self.local.offers_leases() => {
                return Err(RelayEnd::closed("this session was offered no read lease"));
            }
            LocalReadRequest::Report(report) => {
                self.local.attachment().read_locally(report, clock::now());
            }
            LocalReadRequest::Lease(id) => {
                let permit = self.query_permit()?;
                self.send_position();
                let (group, answers) = (self.local.shard.group.clone(), self.local.answers.clone());
                let (session, epoch) = (self.session, self.epoch);
                self.shared.shutdown.spawn(async move {
                    let _permit = permit;
                    tokio::select! {
                        lease = group.grant_lease(session, epoch) => {
                            let answer = AttachmentEvent::Lease(LeaseNotice::Answer(id, lease));
                            // A relay that has ended needs no answer.
                            let _ = answers.try_send(answer);
                        }
                        () = answers.closed() => {}
                    }
                });
            }
        }
        Ok(())
    }

    /// Tells the caller how far this leader has applied the log, if that has changed.
    pub(super) fn send_position(&mut self) {
        let applied = self.local.shard.group.reader().applied();
        if self.position.replace(applied) != Some(applied) {
            send(self.relay, FromLeader::Lease(LeaseNotice::Position(applied)));
        }
    }
}
