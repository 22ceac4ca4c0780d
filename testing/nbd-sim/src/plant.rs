//! Planted faults: deliberate bugs that prove that the checkers work.

/// The planted fault of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Plant {
    #[default]
    Nothing,
    #[cfg(feature = "planted-faults")]
    Consensus(nbd_consensus::Fault),
    #[cfg(feature = "planted-faults")]
    Store(nbd_store::StoreFault),
    #[cfg(feature = "planted-faults")]
    Session(nbd_session::Fault),
    /// The lease is not checked again after the data was read.
    #[cfg(feature = "planted-faults")]
    LeaseNotCheckedAfterRead,
    /// Entries count as persisted before their payloads have left the disk's own cache.
    #[cfg(feature = "planted-faults")]
    PersistedWithoutPayload,
    /// A defect of an earlier version.
    #[cfg(feature = "planted-faults")]
    Earlier(nbd_planted::Fault),
}

#[cfg(feature = "planted-faults")]
impl Plant {
    /// All planted faults with their names: broken safety rules, and defects of earlier versions.
    pub fn all() -> impl Iterator<Item = (&'static str, Self)> {
        let earlier =
            nbd_planted::Fault::OF_STATE_MACHINES.iter().chain(nbd_planted::Fault::OF_SNAPSHOTS);
        let earlier = earlier
            .chain(nbd_planted::Fault::OF_DIRECT_WRITES)
            .chain(nbd_planted::Fault::OF_PACING);
        let earlier = earlier.map(|(name, fault)| (*name, Self::Earlier(*fault)));
        Self::RULES.into_iter().chain(earlier)
    }

    const RULES: [(&'static str, Self); 20] = {
        use nbd_consensus::Fault as Consensus;
        use nbd_session::Fault as Session;
        use nbd_store::StoreFault as Store;
        [
            ("vote-before-persist", Self::Consensus(Consensus::VoteBeforePersist)),
            ("no-wait-after-restart", Self::Consensus(Consensus::NoWaitAfterRestart)),
            ("vote-inside-lease", Self::Consensus(Consensus::VoteInsideLease)),
            ("lease-overlong", Self::Consensus(Consensus::LeaseOverlong)),
            ("ack-before-persist", Self::Consensus(Consensus::AppendAckBeforePersist)),
            ("payload-unverified", Self::Consensus(Consensus::PayloadUnverified)),
            ("epoch-at-admission-only", Self::Store(Store::EpochAtAdmissionOnly)),
            ("no-result-window", Self::Store(Store::NoResultWindow)),
            ("slot-reused-early", Self::Store(Store::SlotReusedEarly)),
            ("log-freed-before-sync", Self::Store(Store::LogFreedBeforeSync)),
            ("partial-block-in-place", Self::Store(Store::PartialBlockInPlace)),
            ("overtaken-transfer-taken", Self::Store(Store::OvertakenTransferTaken)),
            ("deleted-chunks-kept", Self::Store(Store::DeletedChunksKept)),
            ("shrunk-bytes-kept", Self::Store(Store::ShrunkBytesKept)),
            ("stale-reply-forwarded", Self::Session(Session::ForwardStaleReply)),
            ("replay-without-resume", Self::Session(Session::ReplayWithoutResume)),
            ("replay-reordered", Self::Session(Session::ReplayReordered)),
            ("partial-read-restarted", Self::Session(Session::PartialReadRestarted)),
            ("lease-not-checked-after-read", Self::LeaseNotCheckedAfterRead),
            ("persisted-without-payload", Self::PersistedWithoutPayload),
        ]
    };
}

macro_rules! planted {
    ($($name:ident: $pattern:pat => $value:expr, $type:ty, $otherwise:expr;)*) => {
        impl Plant {$(
            pub(crate) const fn $name(self) -> $type {
                #[cfg(feature = "planted-faults")]
                if let $pattern = self {
                    return $value;
                }
                _ = self;
                $otherwise
            }
        )*}
    };
}
planted! {
    store: Self::Store(fault) => Some(fault), Option<nbd_store::StoreFault>, None;
    session: Self::Session(fault) => Some(fault), Option<nbd_session::Fault>, None;
    forwards_stale_replies:
        Self::Session(nbd_session::Fault::ForwardStaleReply) => true, bool, false;
    skips_lease_recheck: Self::LeaseNotCheckedAfterRead => true, bool, false;
    has_volatile_cache: Self::PersistedWithoutPayload => true, bool, false;
    earlier: Self::Earlier(fault) => Some(fault), Option<nbd_planted::Fault>, None;
}
