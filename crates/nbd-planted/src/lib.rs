//! Planted faults: deliberate bugs that a test enables to prove that its checks find them.
//!
//! A fault breaks a safety rule, or brings back a bug of an earlier version. Production code calls
//! [`is_planted`] at the location of each fault:
//!
//! ```
//! use nbd_planted::{Fault, is_planted};
//!
//! let transfers_leadership = !is_planted(Fault::HungLeaderStays);
//! assert!(transfers_leadership);
//! ```
//!
//! Without the cargo feature `planted-faults`, [`is_planted`] always returns `false`, and the
//! compiler removes the faulty code. `cargo xtask deps` checks that a normal build lacks the
//! feature. With the feature, the enabled fault is thread-local, because each simulation runs on
//! its own thread. A test must call [`plant`] on the thread that runs the faulty code. The fault
//! then affects all nodes on that thread.
//!
//! The feature `trial-level` is the other hook that only tests get; see [`HAS_TRIAL_LEVEL`].

#[cfg(feature = "planted-faults")]
use std::cell::Cell;

/// Whether this build can act like the next release, which supports one more format level.
pub const HAS_TRIAL_LEVEL: bool = cfg!(feature = "trial-level");

macro_rules! faults {
    ($(
        $(#[$list_doc:meta])*
        $list:ident { $($(#[$doc:meta])* $fault:ident = $name:literal,)* }
    )*) => {
        /// A deliberate bug that a test can enable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Fault {$($(
            $(#[$doc])*
            $fault,
        )*)*}

        #[cfg(feature = "planted-faults")]
        impl Fault {$(
            $(#[$list_doc])*
            pub const $list: &[(&str, Self)] = &[$(($name, Self::$fault)),*];
        )*}
    };
}

faults! {
    /// The broken safety rules of consensus, with their names. `nbd-sim` finds them.
    OF_CONSENSUS {
        /// Votes and vote requests are sent before the vote is durable.
        VoteBeforePersist = "vote-before-persist",
        /// The replica votes immediately after a restart.
        NoWaitAfterRestart = "no-wait-after-restart",
        /// A broken connection to the leader is treated as proof that the leader died.
        VoteInsideLease = "vote-inside-lease",
        /// A lease is counted from the arrival of the answers, and lasts a whole election timeout.
        LeaseOverlong = "lease-overlong",
        /// Entries are acknowledged before they are durable.
        AppendAckBeforePersist = "ack-before-persist",
        /// A follower stores entries without verifying their payloads.
        PayloadUnverified = "payload-unverified",
    }

    /// The broken safety rules of the store, with their names. `nbd-sim` finds them.
    OF_STORE {
        /// The state machine accepts mutations of an older epoch.
        EpochAtAdmissionOnly = "epoch-at-admission-only",
        /// The state machine applies a repeated sequence number again.
        NoResultWindow = "no-result-window",
        /// A retired slot is reused before its transaction is durable.
        SlotReusedEarly = "slot-reused-early",
        /// Log segments are freed before their data is durable in the data file.
        LogFreedBeforeSync = "log-freed-before-sync",
        /// A partly overwritten block is flushed in place.
        PartialBlockInPlace = "partial-block-in-place",
        /// Resync data is accepted although the local checkpoint is newer than the source's.
        OvertakenTransferTaken = "overtaken-transfer-taken",
        /// The chunks of a deleted volume stay in the data file.
        DeletedChunksKept = "deleted-chunks-kept",
        /// Bytes that shrinking removed reappear when the volume grows.
        ShrunkBytesKept = "shrunk-bytes-kept",
    }

    /// The broken safety rules of client sessions, with their names. `nbd-sim` finds them.
    ///
    /// Two obvious candidates are missing:
    ///
    /// - Resending pending mutations in another order is harmless. They are concurrent, so NBD
    ///   allows any order.
    /// - Resuming with the same epoch fences nothing, but each sequence number still takes effect
    ///   once. It is still a bug: a delayed open could revive a closed session and its in-flight
    ///   requests. That case is too hard to trigger, so `ReplayWithoutResume` stands in for it.
    OF_SESSIONS {
        /// A session forwards replies from abandoned attachments.
        ForwardStaleReply = "stale-reply-forwarded",
        /// Each attachment opens a new session and resends all pending requests as new. Earlier
        /// copies are neither fenced nor detected as duplicates.
        ReplayWithoutResume = "replay-without-resume",
        /// A session resends and renumbers pending mutations in reverse order. An unapplied one may
        /// get an applied one's number and be skipped, while the applied one runs twice.
        ReplayReordered = "replay-reordered",
        /// A partial read restarts from its beginning, but the reply counts as the remainder.
        PartialReadRestarted = "partial-read-restarted",
    }

    /// The faults in the servers and disks that `nbd-sim` models itself, with their names.
    OF_MODELS {
        /// The lease is not checked again after the data was read.
        LeaseNotCheckedAfterRead = "lease-not-checked-after-read",
        /// Entries count as persisted before their payloads have left the disk's own cache.
        PersistedWithoutPayload = "persisted-without-payload",
    }

    /// The faults that `nbd-sim` finds, with their names.
    OF_STATE_MACHINES {
        /// Recovery truncates the log at a transient bit flip instead of reading the bytes again.
        MisreadLogCut = "misread-log-cut",
        /// A follower in the read mode `quorum` ignores the leader's lease.
        ForeignLeaseIgnored = "foreign-lease-ignored",
        /// A leader with a hung disk does not transfer leadership.
        HungLeaderStays = "hung-leader-stays",
        /// A replica reports a checkpoint to its Raft group while a snapshot is being installed.
        CheckpointWhileInstalling = "checkpoint-while-installing",
        /// The leader offers no snapshot to a follower that needs a damaged log entry.
        DamagedEntryNeeded = "damaged-entry-needed",
        /// A membership change is reported as complete before a majority knows of its commit.
        ChangeReportedEarly = "change-reported-early",
        /// A resync deletes a copied chunk if the old log trims the chunk and then its neighbour.
        CopiedChunkDeleted = "copied-chunk-deleted",
        /// A resync keeps the old copy of a chunk that the source listed and then removed.
        VanishedChunkKept = "vanished-chunk-kept",
        /// A resync fails for ever at a chunk of which no replica has a good copy.
        LostBlockStopsResync = "lost-block-stops-resync",
        /// The leader does not keep the log behind a snapshot that a follower copies.
        LogNotKeptForResync = "log-not-kept-for-resync",
        /// A voter that still copies data counts as working when another voter is removed.
        CopyingVoterCounted = "copying-voter-counted",
        /// A replica does not answer an unknown leader or candidate of an earlier term.
        EarlierLeaderUnanswered = "earlier-leader-unanswered",
        /// An installation waits for all log writes, and heartbeat responses keep adding some.
        InstallWaitsForIdleLog = "install-waits-for-idle-log",
        /// A replica with a hung disk keeps campaigning, and each attempt queues a log write.
        LogQueueUnbounded = "log-queue-unbounded",
        /// The session of a replaced single writer stays open, so its writes take effect.
        OldWriterAccepted = "old-writer-accepted",
        /// The log admits every writer, and trusts what the front end has checked before.
        FrontEndDecides = "front-end-decides",
        /// An election ends with its timeout, even if the votes are still being flushed.
        LateVotesIgnored = "late-votes-ignored",
    }

    /// The faults that the unit tests of `nbd-replica` find, with their names.
    OF_LEADER {
        /// A write that was counted as an overwrite is proposed after a snapshot, without a slot.
        CountOutlivesSnapshot = "count-outlives-snapshot",
    }

    /// The faults that the tests of `nbd-ca` find, with their names.
    OF_CA {
        /// A renewed certificate gets the name that the request states.
        RenewalChangesName = "renewal-changes-name",
    }

    /// The faults of enrolment, revocation and restarts, with their names.
    OF_SETUP {
        /// `join` sends its secret to any server that the pinned CA has certified.
        SecretToAnyRole = "secret-to-any-role",
        /// `join` trusts all CAs that a server lists, if the pinned one is among them.
        PinCoversAllCas = "pin-covers-all-cas",
        /// A control API answers although another change of the access record came first.
        AnswerBeforeCommit = "answer-before-commit",
        /// An older map takes revocations out of a TLS directory.
        RevocationForgotten = "revocation-forgotten",
        /// A node ends for a restart without checking the majorities of its shards.
        RestartUnchecked = "restart-unchecked",
        /// A new zone applies to one node, and not to the other nodes of its machine.
        ZonePerDisk = "zone-per-disk",
        /// The removal of one disk revokes all certificates of its machine.
        DiskRevokesMachine = "disk-revokes-machine",
        /// The name of a machine means only the node of its first disk.
        FirstDiskChecked = "first-disk-checked",
        /// A restart skips the nodes of further disks.
        DiskNotRestarted = "disk-not-restarted",
    }

    /// The faults that the tests of TLS connections find, with their names.
    OF_TLS_CONNECTIONS {
        /// STARTTLS keeps what was negotiated or received before it.
        PlaintextStateKept = "plaintext-state-kept",
        /// A plain connection is used although TLS is required.
        FallbackUnderRequire = "fallback-under-require",
        /// A node believes the name in a message instead of the caller's certificate.
        IdentityFromMessage = "identity-from-message",
        /// An unusable file in the TLS directory ends connections.
        ReloadDisconnects = "reload-disconnects",
        /// A revocation closes no open connection.
        RevokedStaysConnected = "revoked-stays-connected",
    }

    /// The faults that `nbd-sim-services` finds, with their names.
    OF_SERVICES {
        /// A front end does not notice that a client has left, and sends its old writes later.
        LeftClientUnnoticed = "left-client-unnoticed",
        /// The waiting requests of one shard can use up the memory of all shards.
        ShardsShareMemory = "shards-share-memory",
        /// A read fails if a damaged block was partly overwritten since the last checkpoint.
        PartialBlockUnrepaired = "partial-block-unrepaired",
        /// An unreadable sector counts as a failed disk instead of a damaged block.
        BadSectorIsFatal = "bad-sector-is-fatal",
        /// A read fails if it covers more than 16 damaged blocks.
        FewBlocksRepaired = "few-blocks-repaired",
        /// A node whose replica was removed does not look for the leader on behalf of its clients.
        RemovedReplicaStrandsClients = "removed-replica-strands-clients",
        /// A node never gets back a replica that was removed.
        RemovedReplicaStaysOut = "removed-replica-stays-out",
        /// A connection waits for the resolver, although the address is known.
        FailoverWaitsForResolver = "failover-waits-for-resolver",
        /// A connection tries only the first address of a host name.
        FirstAddressOnly = "first-address-only",
        /// The leader admits writes by the free space of its own disk alone.
        OwnDiskOnly = "own-disk-only",
        /// Nodes on one file system all keep back the same bytes for the growth of their logs.
        OwnLogOnly = "own-log-only",
        /// A replica rejects a command of a later format level, and continues.
        UnknownRejected = "unknown-rejected",
        /// A program writes its own format version as soon as it opens a data directory.
        FormatEarly = "format-early",
        /// The leader raises the format level without preparing the members.
        RaiseUnprepared = "raise-unprepared",
        /// A load balancer is not ready before it has reached the leaders of all shards.
        ReadinessNeedsAllShards = "readiness-needs-all-shards",
        /// A service exits if its machine does not have the address to listen on yet.
        LateAddressIsFatal = "late-address-is-fatal",
        /// A listening socket queues only 128 connections.
        ShortAcceptQueue = "short-accept-queue",
        /// A node ignores the new address that another node announces.
        NewAddressIgnored = "new-address-ignored",
        /// A node that joins with a new disk leaves the learners of its earlier disks in the group.
        DeadLearnersKept = "dead-learners-kept",
        /// A load balancer does not serve again after its successor has died.
        LostSuccessorIgnored = "lost-successor-ignored",
        /// A load balancer does not hand off spliced connections.
        SplicedClientsKept = "spliced-clients-kept",
        /// The scrub does not restore a chunk that only its own replica lacks.
        MissingChunkUnrepaired = "missing-chunk-unrepaired",
        /// A log keeps the segment files that exceed a lowered size limit.
        SurplusSegmentsKept = "surplus-segments-kept",
        /// An isolated node exits without the permission of the leaders.
        ExitWithoutTurn = "exit-without-turn",
        /// Replicas do not compare their histories, so they can differ after an old copy.
        DivergenceUnnoticed = "divergence-unnoticed",
        /// Sessions and the rights of single writers continue after a log was discarded.
        SessionsSurviveLoss = "sessions-survive-loss",
        /// A panic ends only its own task.
        PanicIgnored = "panic-ignored",
        /// A node does not stop while the installation of a snapshot waits for disk space.
        InstallIgnoresStop = "install-ignores-stop",
        /// A resync on a full disk starts again, without freeing what its source has deleted.
        ResyncFreesLast = "resync-frees-last",
        /// The writes of an abandoned relay still reach the leader, which proposes them.
        AbandonedRelayDelivers = "abandoned-relay-delivers",
        /// A new device uses the ID in its writer file, so the earlier device can still resume.
        WriterIdReused = "writer-id-reused",
        /// A deletion without force ignores a single writer that is between two connections.
        HeldVolumeDeleted = "held-volume-deleted",
        /// A connection counts as working if small packets pass.
        LinksUnpadded = "links-unpadded",
        /// Each attempt to attach gets the same time, even if a flush takes longer.
        AttachTimeoutFixed = "attach-timeout-fixed",
    }

    /// The faults that the test of redirects in `nbd-store` finds, with their names.
    OF_REDIRECTS {
        /// A deletion removes the redirect first, so the name is free while its clone still exists.
        RedirectFirst = "redirect-first",
        /// A name that returns to a volume has its old id, so a late step removes its redirect.
        NameIdReused = "name-id-reused",
    }

    /// The faults of snapshots and clones, with their names. `nbd-sim` finds them too.
    OF_SNAPSHOTS {
        /// A snapshot leaves the overlay's layer open, so old and new writes are mixed.
        LayerLeftOpen = "layer-left-open",
        /// A checkpoint overwrites blocks in place, although a snapshot needs their old content.
        OverwriteFirst = "overwrite-first",
        /// A preserved version is freed with its newest snapshot, although an older one needs it.
        SharedFreed = "shared-freed",
        /// The preserved versions of a deleted snapshot are never freed.
        NeverReclaimed = "never-reclaimed",
        /// A preserved version is freed although its snapshot is yet to be replayed.
        EarlyReclaim = "early-reclaim",
        /// A resync stores a chunk without its oldest preserved version.
        PartialHistory = "partial-history",
        /// A deleted parent is freed before a checkpoint has copied what its clones inherit.
        ParentFreed = "parent-freed",
        /// A resync copies a former parent before the branch that was flattened.
        ReverseWalk = "reverse-walk",
        /// A resync stores chunks that the source has read after a later flatten.
        FlattenUnnoticed = "flatten-unnoticed",
        /// A new leader does not learn from a resync what its predecessor has committed.
        EarlierSourceIgnored = "earlier-source-ignored",
        /// The changed ranges of two snapshots lack what no checkpoint has flushed yet.
        OverlayChangesMissed = "overlay-changes-missed",
        /// A replica keeps its map of changed regions, which lacks the entries that a resync skips.
        StaleChangeMap = "stale-change-map",
        /// Only the memory lists an ended branch, so a restart leaks its chunks.
        EndNotStored = "end-not-stored",
        /// A resync sends the chunks of an ended branch, which the receiver never frees.
        EndedChunksSent = "ended-chunks-sent",
        /// The reclaim of an ended branch preserves chunks for snapshots that are deleted.
        EndedChunksKept = "ended-chunks-kept",
        /// A checkpoint removes all chunks of an ended branch, however many there are.
        EndInCheckpoint = "end-in-checkpoint",
        /// A purge that arrives after an undelete still frees the volume.
        LatePurgeDeletes = "late-purge-deletes",
        /// Commands can attach and change a deleted volume that is kept.
        DeletedVolumeUsable = "deleted-volume-usable",
    }

    /// The faults of direct writes that `nbd-sim` finds, with their names.
    OF_DIRECT_WRITES {
        /// An entry counts as stored although its slots were not synced.
        DataNotSynced = "data-not-synced",
        /// The log gets a slot that still holds a chunk.
        DirectInPlace = "direct-in-place",
        /// A checkpoint overwrites blocks of a slot to which the log refers.
        LogSlotOverwritten = "log-slot-overwritten",
        /// A restart treats the slots to which only the log refers as free.
        ReferencesForgotten = "references-forgotten",
        /// A batch is written before its slots, so recovery can find it without its payload.
        BatchBeforePayload = "batch-before-payload",
        /// The log gets the last free slots, so its chunks cannot move on a full disk.
        DirectWhenFull = "direct-when-full",
        /// The log gets slots although earlier programs can still open the directory.
        DirectUnprepared = "direct-unprepared",
    }

    /// The faults of paced checkpoints that `nbd-sim` finds, with their names.
    OF_PACING {
        /// A checkpoint keeps to its plan although the log is nearly full.
        PaceIgnoresFill = "pace-ignores-fill",
    }

    /// The faults of the map, of moves and of limits, with their names.
    OF_GROWTH {
        /// A process serves no client until the leader of shard 0 has confirmed its map.
        MapOnIoPath = "map-on-io-path",
        /// A shard creates a volume whose name belongs to another shard.
        StaleMapCreates = "stale-map-creates",
        /// Founders that have given their replicas away form the shards of their file again.
        FoundersFormAgain = "founders-form-again",
        /// A move removes the old voter before the new replica has its copy.
        RemoveBeforeCopy = "remove-before-copy",
        /// A move may put two voters of a shard into one zone.
        ZoneIgnored = "zone-ignored",
        /// A shard begins a move although its members have changed since the order.
        StaleOrder = "stale-order",
        /// A node deletes each replica that its map does not list.
        DeleteByMap = "delete-by-map",
        /// Repairs start although many nodes are silent, or the shard's leader hears the node.
        RepairStorm = "repair-storm",
        /// A move starts without regard to the space of its target.
        TargetOverfilled = "target-overfilled",
        /// The requests that wait for the limit of a volume may take all memory.
        LimitStarves = "limit-starves",
    }

    /// The faults that the simulation of `nbd-placement` finds, with their names.
    OF_PLANNER {
        /// The brake for outages counts nodes, so one machine with many disks stops all repairs.
        BrakeCountsDisks = "brake-counts-disks",
        /// Replicas leave a node to make room, but nothing keeps others from taking that room.
        RoomRefilled = "room-refilled",
    }

    /// The faults of the local socket, with their names. The tests of `nbd-socket` find them.
    OF_SOCKET {
        /// The requests of a shared writer are repeated at the next server.
        SharedWriterResent = "shared-writer-resent",
        /// A writer reconnects under its first export name, which no fence refuses.
        AttachesAfterFence = "attaches-after-fence",
        /// The requests of a client that has closed its socket are repeated.
        ResendsForGoneClient = "resends-for-gone-client",
        /// The client gets the parts of a reply before the reply is complete.
        HalfReply = "half-reply",
        /// A connection that is given up gets `NBD_CMD_DISC`.
        DisconnectsOldConnection = "disconnects-old-connection",
    }

    /// The faults of splits, with their names.
    OF_SPLITS {
        /// A node adds a replica of a new shard while its parent still has the rows there.
        TwoOwners = "two-owners",
        /// A split sends each volume where its own name goes, away from the chunks that it shares.
        FamilySplit = "family-split",
        /// A leader keeps its lease for reads after it has proposed a split.
        ReadAfterSplit = "read-after-split",
        /// Sessions reach the new shard without the results of their recent mutations.
        WindowLeftBehind = "window-left-behind",
        /// A shard serves resyncs and changes its members before the new shard has a majority.
        ResyncPastSplit = "resync-past-split",
        /// A node has no member while it exchanges its replica, so no repair follows its death.
        RejoinLosesPlace = "rejoin-loses-place",
        /// A recovered shard that has lost a split serves the range of the newer shard.
        RecoveredOverlap = "recovered-overlap",
    }

    /// The faults of healing and recovery, with their names.
    OF_HEALING {
        /// A recovered shard counts as whole with the voters that it has.
        CopiesForgotten = "copies-forgotten",
        /// A group from before a recovery continues, although the map records that recovery.
        OldGroupContinues = "old-group-continues",
        /// The planner repairs no node that still reports, even if its disk hangs.
        HungDiskKept = "hung-disk-kept",
        /// A recovery asks only the nodes that its directory knows.
        RecoveryByOldMap = "recovery-by-old-map",
        /// A dead node counts as part of an outage even after its repair.
        ReplacedNodeCounted = "replaced-node-counted",
        /// A voter that passes a split by a resync has no vote in the new shard.
        SplitLosesVote = "split-loses-vote",
        /// A node deletes a replica without asking the shards that were split from it.
        LastCopyDeleted = "last-copy-deleted",
    }

    /// The broken rules of the queue of writers, with their names. The store's tests find them.
    OF_WRITER_QUEUE {
        /// The log accepts the mutations of a waiting session.
        WaitingWrites = "waiting-writes",
        /// The writers before a new holder keep their entries, and can resume.
        SourceResumes = "source-resumes",
        /// An incoming writer may follow a holder that permits no followers.
        TakesAnyWriter = "takes-any-writer",
        /// An incoming writer replaces a holder that has no session.
        IncomingEndsSource = "incoming-ends-source",
        /// A take-over has an effect after its session has ended.
        LateTakeOver = "late-take-over",
        /// A waiting session reads under the lease, like a holder.
        WaitingHasLease = "waiting-has-lease",
        /// A fence ends only the holder.
        FenceSparesQueue = "fence-spares-queue",
    }

    /// The faults of front ends with a waiting writer, with their names.
    OF_WAITING_CONNECTIONS {
        /// A flush takes the volume.
        FlushTakesOver = "flush-takes-over",
    }

    /// The broken rules of snapshot groups, with their names.
    OF_GROUPS {
        /// The check of a cut passes although a volume has changed since its snapshot.
        HoldTrusted = "hold-trusted",
        /// The first volume of a cut is checked before the other snapshots are taken.
        EarlyCheck = "early-check",
        /// A step of a cut accepts the snapshot of a late take in place of the one that it names.
        LateTakeCounts = "late-take-counts",
        /// A leader discards any overdue pending snapshot, without asking about the first one.
        TimeoutDiscards = "timeout-discards",
        /// Clients can list, attach and clone a pending snapshot.
        PendingVisible = "pending-visible",
        /// The hold of a cut ends only by a message.
        HoldStays = "hold-stays",
    }

    /// The broken rules of reads from a follower, with their names. Both simulations find them.
    OF_LOCAL_READS {
        /// A follower answers although it has not applied the writes that the reader has seen.
        FollowerBehind = "follower-behind",
        /// A follower answers a read that overlaps an unanswered mutation.
        ReadBesideWrite = "read-beside-write",
        /// A command ends a session while its front end still has a read lease.
        FencedReadsOn = "fenced-reads-on",
        /// A follower answers reads during its resync.
        ResyncServes = "resync-serves",
    }

    /// The broken rules of the control API's background work, with their names.
    OF_JOBS {
        /// A runner records no stage of a restore, so its successor repeats a finished one.
        RestoreRepeated = "restore-repeated",
    }
}

#[cfg(feature = "planted-faults")]
thread_local! {
    static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
}

/// Enables `fault` on this thread, replacing any earlier fault. `None` disables all faults.
#[cfg(feature = "planted-faults")]
pub fn plant(fault: Option<Fault>) {
    PLANTED.set(fault);
}

/// Does nothing, because this build has no planted faults.
#[cfg(not(feature = "planted-faults"))]
pub const fn plant(_fault: Option<Fault>) {}

/// Whether `fault` is enabled on this thread.
#[cfg(feature = "planted-faults")]
#[must_use]
pub fn is_planted(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}

/// Always `false`, because this build has no planted faults.
#[cfg(not(feature = "planted-faults"))]
#[must_use]
pub const fn is_planted(_fault: Fault) -> bool {
    false
}
