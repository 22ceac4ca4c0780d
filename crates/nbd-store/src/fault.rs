//! Planted faults: deliberate bugs that the simulation must find.
//!
//! Safety rules call the methods of [`Faults`], such as `takes_old_epochs`. These methods always
//! return `false` in a release, which is built without the cargo feature `planted-faults`.

/// A deliberate bug in the store. Without the cargo feature `planted-faults` this enum has no
/// variants, so a release cannot contain such a bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreFault {
    /// The state machine accepts mutations of an older epoch.
    #[cfg(feature = "planted-faults")]
    EpochAtAdmissionOnly,
    /// The state machine applies a repeated sequence number again.
    #[cfg(feature = "planted-faults")]
    NoResultWindow,
    /// A retired slot is reused before its transaction is durable.
    #[cfg(feature = "planted-faults")]
    SlotReusedEarly,
    /// Log segments are freed before their data is durable in the data file.
    #[cfg(feature = "planted-faults")]
    LogFreedBeforeSync,
    /// A partly overwritten block is flushed in place.
    #[cfg(feature = "planted-faults")]
    PartialBlockInPlace,
    /// Resync data is accepted although the local checkpoint is newer than the source's.
    #[cfg(feature = "planted-faults")]
    OvertakenTransferTaken,
    /// The chunks of a deleted volume stay in the data file.
    #[cfg(feature = "planted-faults")]
    DeletedChunksKept,
    /// Bytes that shrinking removed reappear when the volume grows.
    #[cfg(feature = "planted-faults")]
    ShrunkBytesKept,
}

/// The fault planted in a store, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults(pub(crate) Option<StoreFault>);

macro_rules! faults {
    ($($name:ident: $fault:ident),*) => {
        impl Faults {$(
            pub(crate) const fn $name(self) -> bool {
                #[cfg(feature = "planted-faults")]
                return matches!(self.0, Some(StoreFault::$fault));
                #[cfg(not(feature = "planted-faults"))]
                return false;
            }
        )*}
    };
}
faults!(
    takes_old_epochs: EpochAtAdmissionOnly,
    applies_again: NoResultWindow,
    reuses_slots_early: SlotReusedEarly,
    frees_log_early: LogFreedBeforeSync,
    splits_in_place: PartialBlockInPlace,
    accepts_stale_resync: OvertakenTransferTaken,
    keeps_deleted_chunks: DeletedChunksKept,
    keeps_shrunk_bytes: ShrunkBytesKept
);
