//! The Prometheus metrics of a replica, which are always on. The front end (`nbd-front`) has its
//! own. Durations are histograms in seconds.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `cluster_id_conflicts_total` | | contacts with processes of another cluster |
//! | `store_corrupt_reads_total` | | reads that found a block with a wrong checksum |
//! | `store_damaged` | | 1 while a node with a damaged store waits for other replicas |
//! | `store_discarded_timestamp_seconds` | | when this process discarded its damaged store |
//! | `replicas_added_total` | | replicas added while the node ran |
//! | `replicas_deleted_total` | `reason` | replicas deleted: `removed` or `never_joined` |
//! | `log_append_seconds` | | from submitting a log write until it is durable |
//! | `log_write_seconds` | | one durable write of the log, for all groups |
//! | `log_write_pending_seconds` | | how long the current write of the log has been running |
//! | `log_write_bytes_total` | | entry data written to the log |
//! | `log_write_jobs` | | log writes combined into one durable write |
//! | `log_live_bytes`, `log_max_bytes` | | size of the log segments in use, and its limit |
//! | `raft_commit_seconds` | `shard` | from packing an entry until it is committed |
//! | `raft_role` | `shard` | 1 on the leader, otherwise 0 |
//! | `raft_term`, `raft_committed`, `raft_applied` | `shard` | current term and indexes |
//! | `checkpoint_seconds` | | duration of a checkpoint |
//! | `backlog_bytes` | | disk space of the writes that other replicas have missed |
//! | `backlog_sent_bytes_total` | | bytes of these writes that were sent |
//! | `log_slot_bytes` | | bytes of the data file that the log holds for direct writes |
//! | `checkpoint_bytes_total` | | bytes flushed from the log to the data file |
//! | `store_available_bytes` | | space for new data, excluding the reserve |
//! | `store_freeing_bytes` | | space of deleted data that the node is still freeing |
//! | `store_disk_bytes` | | size of the file system of the data directory |
//! | `shard_provisioned_bytes` | `shard` | total size of all volumes |
//! | `shard_allocated_bytes` | `shard` | space allocated to all volumes |
//! | `shard_snapshots` | `shard` | snapshots of all volumes |
//! | `shard_preserved_bytes` | `shard` | the part of the allocated space that only snapshots need |
//! | `snapshots_automatic_taken_total` | `shard` | snapshots that schedules took |
//! | `snapshots_automatic_deleted_total` | `shard`, `reason` | deleted for `retention` or `space` |
//! | `snapshots_automatic_failed_total` | `shard` | attempts that took no snapshot |
//! | `snapshots_automatic_overdue` | `shard` | volumes that lack their scheduled snapshot |
//! | `snapshot_group_attempts_total` | `result` | attempts to take a group: `passed` or `failed` |
//! | `snapshot_group_holds_expired_total` | | pauses of writes that only their timer ended |
//! | `snapshot_group_settled_total` | `result` | pending snapshots: `confirmed` or `discarded` |
//! | `volume_copies_age_seconds` | `shard`, `kind` | highest age of a last `backup` or `mirror` |
//! | `volume_copies_overdue` | `shard`, `kind` | volumes whose last copy is too old |
//! | `raft_member_alive` | `shard`, `member` | 1 if it responded within an election timeout |
//! | `raft_member_lag_entries` | `shard`, `member` | committed entries that it may lack |
//! | `volume_limit_wait_seconds` | `shard` | waits of connections for the limits of volumes |
//! | `request_stage_seconds` | `stage` | write latency by stage, see below |
//!
//! Only leaders set the `raft_member` gauges. Former leaders report NaN.
//!
//! Every node records the first two stages, and only leaders record the others. `commit` includes
//! `append`, `fsync` and `replicate`.
//!
//! | stage | from | until | one sample per |
//! | --- | --- | --- | --- |
//! | `append` | a group submits entries | the log thread starts to write | log write |
//! | `fsync` | the durable write starts | the write ends | batch of log writes |
//! | `queue` | a mutation arrives | the group task receives it | mutation |
//! | `replicate` | entries are sent | enough followers have stored them | batch of entries |
//! | `commit` | an entry is packed | a majority has stored it | entry |
//! | `apply` | entries are committed | they are applied | batch of entries |
//! | `reply` | the outcome is known | the session receives it | mutation |

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// Registers the help texts of all replica metrics, including those of other modules.
pub(crate) fn describe() {
    nbd_rpc::KnownCluster::describe_metrics();
    nbd_rpc::Security::describe_metrics();
    for (name, help) in [
        ("log_append_seconds", "Time from submitting a log write until it is durable."),
        ("log_write_seconds", "Time of one durable write of the log."),
        ("raft_commit_seconds", "Time from packing an entry until it is committed."),
        ("checkpoint_seconds", "Duration of a checkpoint."),
        ("volume_limit_wait_seconds", "Waits of connections for the limits of volumes."),
        ("request_stage_seconds", "Write latency at the leader, by stage."),
    ] {
        describe_histogram!(name, Unit::Seconds, help);
    }
    describe_histogram!("log_write_jobs", "Log writes combined into one durable write.");
    for (name, help) in [
        ("store_corrupt_reads_total", "Reads that found a block with a wrong checksum."),
        ("log_write_bytes_total", "Entry data written to the log."),
        ("checkpoint_bytes_total", "Bytes flushed from the log to the data file."),
        ("resync_received_bytes_total", "Bytes of chunks received to catch up."),
        ("backlog_sent_bytes_total", "Bytes of missed writes sent to replicas that catch up."),
        ("resync_chunks_total", "Chunks received to catch up."),
        ("integrity_repaired_blocks_total", "Blocks repaired from another replica's copy."),
        ("integrity_unrepairable_total", "Blocks without an intact copy on any replica."),
        ("replicas_added_total", "Replicas added while the node ran."),
        ("replicas_deleted_total", "Replicas deleted because their shard does not need them."),
        ("scrub_bytes_total", "Bytes verified by the scrub."),
        ("scrub_passes_total", "Completed scrub passes."),
        ("scrub_mismatches_total", "Chunks found damaged or different from another replica."),
        ("shard_sessions_expired_total", "Sessions closed because no front end resumed them."),
        ("snapshots_automatic_taken_total", "Snapshots that schedules took."),
        ("snapshots_automatic_deleted_total", "Automatic snapshots that the leader deleted."),
        ("snapshots_automatic_failed_total", "Failed attempts to take an automatic snapshot."),
        ("snapshot_group_attempts_total", "Attempts to take a group of snapshots."),
        ("snapshot_group_holds_expired_total", "Pauses of writes that only their timer ended."),
        ("snapshot_group_settled_total", "Snapshots of unfinished groups that a leader settled."),
        ("raft_dropped_messages_total", "Messages dropped because a queue was full."),
        ("raft_sent_messages_total", "Raft messages sent to a peer."),
        ("raft_sent_bytes_total", "Bytes of Raft messages sent to a peer."),
        ("raft_ignored_messages_total", "Received messages that were not for this node."),
    ] {
        describe_counter!(name, help);
    }
    for (name, help) in [
        ("log_live_bytes", "Size of the log's segments in use."),
        ("backlog_bytes", "Disk space of the writes that other replicas have missed."),
        ("log_slot_bytes", "Bytes of the data file that the log holds for direct writes."),
        ("log_max_bytes", "Limit of the log's size."),
        ("log_write_pending_seconds", "How long the current write of the log has been running."),
        ("raft_role", "1 if this replica leads the shard, else 0."),
        ("raft_term", "Current Raft term of this replica."),
        ("raft_committed", "Highest index known to be committed."),
        ("raft_applied", "Highest index applied."),
        ("raft_connected", "1 while there is a connection to the peer, else 0."),
        ("raft_member_alive", "On leaders: 1 if the member responded recently, else 0."),
        ("raft_member_lag_entries", "On leaders: committed entries that the member may lack."),
        ("store_available_bytes", "Disk space available for new data."),
        ("store_freeing_bytes", "Disk space of deleted data that the node is still freeing."),
        ("store_damaged", "1 while a node with a damaged store waits for other replicas."),
        ("store_discarded_timestamp_seconds", "When this process discarded its damaged store."),
        ("store_disk_bytes", "Size of the file system of the data directory."),
        ("shard_provisioned_bytes", "Total size of the shard's volumes."),
        ("shard_allocated_bytes", "Disk space allocated to the shard's volumes."),
        ("shard_snapshots", "Snapshots of the shard's volumes."),
        ("snapshots_automatic_overdue", "Volumes that lack their scheduled snapshot."),
        ("volume_copies_age_seconds", "On leaders: the highest age of a volume's last copy."),
        ("volume_copies_overdue", "On leaders: volumes whose backup or standby is too old."),
        ("shard_preserved_bytes", "Disk space that only the shard's snapshots occupy."),
        ("shard_sessions", "Sessions that are open in the shard."),
        ("resync_done_bytes", "Bytes that the running resync has completed."),
        ("resync_size_bytes", "Total bytes of the running resync."),
        ("resync_eta_seconds", "Estimated remaining time of the running resync."),
    ] {
        describe_gauge!(name, help);
    }
}
