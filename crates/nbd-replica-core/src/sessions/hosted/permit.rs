//! What a read checks before and after it has the data.
//!
//! A leader checks its lease. A follower checks its own state, and the front end checks the lease.

use std::sync::Arc;

use nbd_consensus::Timestamp;
use nbd_model::{LogIndex, SessionId};
use nbd_store::ShardReader;

use super::HostedShard;
use super::read::ReadTarget;
use crate::group::clock;
use crate::group::handle::ReadPermit;
use crate::group::standing::Standing;

/// Permission to begin a read without asking other replicas.
#[derive(Debug)]
pub(super) enum Permit {
    Leader(ReadPermit),
    Follower {
        reader: ShardReader,
        standing: Arc<Standing>,
        session: SessionId,
        applied: LogIndex,
        since: Timestamp,
    },
}

impl Permit {
    /// Whether the data that was read since the permit was issued may be sent.
    pub(super) fn is_valid(&self) -> bool {
        self.now_if_valid().is_some()
    }

    pub(super) fn now_if_valid(&self) -> Option<Timestamp> {
        match self {
            Self::Leader(permit) => permit.now_if_valid(),
            Self::Follower { reader, standing, session, applied, .. } => {
                let is_confirmed = reader.confirm_follower_read(*session, *applied);
                (is_confirmed && standing.serves_follower_reads()).then(clock::now)
            }
        }
    }

    pub(super) const fn since(&self) -> Timestamp {
        match self {
            Self::Leader(permit) => permit.since(),
            Self::Follower { since, .. } => *since,
        }
    }
}

impl HostedShard {
    pub(super) fn permit(&self, target: ReadTarget) -> Option<Permit> {
        let session = target.session;
        let Some(needed) = target.follows else {
            let permit = self.read_permit(target.is_exclusive)?;
            return self.group.reader().is_open(session).then_some(Permit::Leader(permit));
        };
        let (reader, standing) = (self.group.reader().clone(), self.group.shared_standing());
        let applied = reader.begin_follower_read(session, target.id, needed)?;
        let permit = Permit::Follower { reader, standing, session, applied, since: clock::now() };
        permit.is_valid().then_some(permit)
    }

    /// Whether a front end may begin to read here as at a follower. A hung disk would make its
    /// client wait again.
    pub(crate) fn accepts_local_reads(&self) -> bool {
        self.hosting.settings.local_reads
            && self.group.standing().serves_follower_reads()
            && !self.group.disk_reads().were_stalled()
    }
}
