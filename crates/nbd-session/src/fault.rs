//! Planted faults: deliberate bugs that the tests must find.
//!
//! Faults exist only with the cargo feature `planted-faults`. In a release, every predicate of
//! `Faults` always returns `false`, so the safety rules that consult them always apply.

use bytes::Bytes;
use nbd_model::SessionId;

/// A deliberately broken session rule. Has no variants without the feature `planted-faults`.
///
/// Two obvious candidates are missing:
///
/// - Resending pending mutations in another order is harmless. They are concurrent, so NBD allows
///   any order.
/// - Resuming with the same epoch fences nothing, but each sequence number still takes effect once.
///   It is still a bug: a delayed open could revive a closed session and its in-flight requests.
///   That case is too hard to trigger, so `ReplayWithoutResume` stands in for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Forwards replies from abandoned attachments.
    #[cfg(feature = "planted-faults")]
    ForwardStaleReply,
    /// Opens a new session for each attachment and resends all pending requests as new. Earlier
    /// copies are neither fenced nor detected as duplicates.
    #[cfg(feature = "planted-faults")]
    ReplayWithoutResume,
    /// Resends and renumbers pending mutations in reverse order. An unapplied mutation may get an
    /// applied one's number and be skipped, while the applied one runs twice.
    #[cfg(feature = "planted-faults")]
    ReplayReordered,
    /// Restarts a partial read from its beginning, but treats the reply as the remainder.
    #[cfg(feature = "planted-faults")]
    PartialReadRestarted,
}

/// The fault planted in a session, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults(pub(crate) Option<Fault>);

macro_rules! faults {
    ($($name:ident: $fault:ident),*) => {
        impl Faults {$(
            pub(crate) const fn $name(self) -> bool {
                #[cfg(feature = "planted-faults")]
                return matches!(self.0, Some(Fault::$fault));
                #[cfg(not(feature = "planted-faults"))]
                return false;
            }
        )*}
    };
}
faults!(
    forwards_stale_replies: ForwardStaleReply,
    skips_resume: ReplayWithoutResume,
    reorders_replay: ReplayReordered,
    restarts_reads: PartialReadRestarted
);

impl Faults {
    /// Patches `command` if a fault has changed its session or sequence number.
    #[cfg(feature = "planted-faults")]
    pub(crate) fn stamped(self, command: Bytes, session: SessionId, seq: u64) -> Bytes {
        match self.0 {
            Some(Fault::ReplayWithoutResume | Fault::ReplayReordered) => {
                crate::command::with_identity(command, session, seq)
            }
            _ => command,
        }
    }

    /// Returns `command` unchanged, because this build has no faults.
    #[cfg(not(feature = "planted-faults"))]
    pub(crate) fn stamped(self, command: Bytes, _session: SessionId, _seq: u64) -> Bytes {
        command
    }
}
