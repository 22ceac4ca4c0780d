//! Planted faults: deliberate bugs that tests enable to verify that their checks detect them.
//!
//! Planted faults are always off in a normal build. Without the feature `planted-faults`,
//! `GroupConfig::has_fault` always returns `false`.

use crate::config::GroupConfig;

/// A planted fault for `GroupConfig::fault`. Requires the feature `planted-faults`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "planted-faults"), allow(unreachable_pub))]
pub enum Fault {
    /// Votes and vote requests are sent before the vote is durable.
    VoteBeforePersist,
    /// The replica votes immediately after a restart.
    NoWaitAfterRestart,
    /// A broken connection to the leader is treated as proof that the leader died.
    VoteInsideLease,
    /// A lease is counted from the arrival of the answers, and lasts a whole election timeout.
    LeaseOverlong,
    /// Entries are acknowledged before they are durable.
    AppendAckBeforePersist,
    /// A follower stores entries without verifying their payloads.
    PayloadUnverified,
}

impl GroupConfig {
    /// Whether this planted fault is enabled.
    #[cfg(feature = "planted-faults")]
    pub(crate) fn has_fault(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    /// Always `false`: a normal build has no planted faults.
    #[cfg(not(feature = "planted-faults"))]
    pub(crate) const fn has_fault(&self, _fault: Fault) -> bool {
        false
    }
}
