//! Flags on Raft messages, which let replicas with different read modes or versions work together.
//!
//! - `HOLDS_NO_LEASE`: set by a leader in [`ReadMode::Quorum`]. Followers may then vote as soon as
//!   their connection to the leader breaks. Without the flag, followers respect the lease
//!   regardless of their own mode. Earlier versions set no flags.
//! - `RESPECTS_LEASES`: set by followers. Earlier versions voted at any time in the mode `quorum`,
//!   so their responses confirm leadership but grant no lease.
//! - `LEADS_TWO_VOTERS`: set by the leader of two voters, for the other voter. A follower that has
//!   lost entries needs this information to recover. Earlier versions set it for learners too.
//! - `TO_OTHER_VOTER`: set together with `LEADS_TWO_VOTERS`, but never by earlier versions. A voter
//!   needs this flag if its old data directory shows it as a learner.
//! - `AHEAD_OF_DISK`: set on a response that did not wait for the disk. The response proves that
//!   the follower is alive, but not that its disk works.
//! - `MAY_DELAY`: set on an append with trims, if the leader has a majority without the recipient.
//!
//! The flags use the field `deprecated_priority`. raft-rs uses this field only in vote requests,
//! and earlier versions ignore it in all other messages.
//!
//! A heartbeat also names the first entry that some member needs, in its unused field `index`.

use nbd_model::LogIndex;
use raft::eraftpb::{Message, MessageType};

use crate::config::ReadMode;

/// The sender respects leases when it votes.
const RESPECTS_LEASES: u64 = 1;

/// The sender leads and will hold no lease in this term.
const HOLDS_NO_LEASE: u64 = 2;

/// The sender had not yet stored the entries that it received earlier.
const AHEAD_OF_DISK: u64 = 4;

/// The sender leads, and the group has two voters.
const LEADS_TWO_VOTERS: u64 = 8;

/// The recipient is one of the two voters.
const TO_OTHER_VOTER: u64 = 16;

/// The recipient may leave the trims of this append until after its next checkpoint.
const MAY_DELAY: u64 = 32;

/// Sets the lease flags of an outgoing message.
pub(crate) const fn set_lease_flags(message: &mut Message, read_mode: ReadMode) {
    match (message.msg_type, read_mode) {
        (MessageType::MsgHeartbeatResponse, _) => message.deprecated_priority = RESPECTS_LEASES,
        (
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot,
            ReadMode::Quorum,
        ) => message.deprecated_priority = HOLDS_NO_LEASE,
        _ => {}
    }
}

/// Says in a heartbeat that some member needs all entries above this one.
pub(crate) fn set_needed_above(message: &mut Message, above: Option<LogIndex>) {
    if message.msg_type == MessageType::MsgHeartbeat {
        message.index = above.map_or(0, |above| above.0 + 1);
    }
}

/// Reads what [`set_needed_above`] has written. Earlier versions write nothing.
pub(crate) fn needed_above(heartbeat: &Message) -> Option<LogIndex> {
    heartbeat.index.checked_sub(1).map(LogIndex)
}

/// Flags a heartbeat as going to the second of two voters.
pub(crate) fn set_two_voters(message: &mut Message) {
    if message.msg_type == MessageType::MsgHeartbeat {
        message.deprecated_priority |= LEADS_TWO_VOTERS | TO_OTHER_VOTER;
    }
}

/// Whether the heartbeat's sender reports that the recipient is one of two voters.
///
/// `is_voter` is the recipient's own view, which may be outdated.
pub(crate) const fn is_one_of_two_voters(heartbeat: &Message, is_voter: bool) -> bool {
    let flag = if is_voter { LEADS_TWO_VOTERS } else { TO_OTHER_VOTER };
    heartbeat.deprecated_priority & flag != 0
}

/// Flags an append as one that no commit waits for.
pub(crate) const fn set_may_delay(append: &mut Message) {
    append.deprecated_priority |= MAY_DELAY;
}

/// Whether this message is an append that no commit waits for.
pub(crate) fn may_delay(message: &Message) -> bool {
    message.msg_type == MessageType::MsgAppend && message.deprecated_priority & MAY_DELAY != 0
}

/// Flags a heartbeat response as not having waited for the disk.
pub(crate) const fn set_ahead_of_disk(answer: &mut Message) {
    answer.deprecated_priority |= AHEAD_OF_DISK;
}

/// Whether this message did not wait for the sender's disk.
pub(crate) fn is_ahead_of_disk(message: &Message) -> bool {
    message.msg_type == MessageType::MsgHeartbeatResponse
        && message.deprecated_priority & AHEAD_OF_DISK != 0
}

/// Whether the sender of this heartbeat response withholds its vote during the lease.
pub(crate) const fn respects_leases(answer: &Message) -> bool {
    answer.deprecated_priority & RESPECTS_LEASES != 0
}

/// Whether the leader that sent this message may hold a lease.
pub(crate) const fn may_hold_lease(message: &Message) -> bool {
    message.deprecated_priority & HOLDS_NO_LEASE == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_ignores_the_report_of_two_voters_from_an_earlier_version() {
        let mut heartbeat = Message {
            msg_type: MessageType::MsgHeartbeat,
            deprecated_priority: LEADS_TWO_VOTERS,
            ..Message::default()
        };
        assert!(is_one_of_two_voters(&heartbeat, true));
        assert!(!is_one_of_two_voters(&heartbeat, false));
        set_two_voters(&mut heartbeat);
        assert!(is_one_of_two_voters(&heartbeat, false));
    }
}
