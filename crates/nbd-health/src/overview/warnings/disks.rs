//! Finds disks that hang, are slow, or are nearly full.

use nbd_api::{HealthWarning, WarningKind, human};
use nbd_rpc::limits::SLOW_READ_MS;
use nbd_rpc::v1;

use super::{Overview, duration, warning};
use crate::limits::{
    CHECKPOINT_BYTES_MIN, HUNG_WRITE_MS, SLOW_AGE_MS_MAX, SLOW_BYTES_PER_MS, SLOW_READS_MIN,
    SLOW_TOTAL_MS_MIN, SLOW_WRITE_MS, SLOW_WRITES_MIN, WRITABLE_PERCENT_MIN,
};

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let of_node = |(node, reply)| {
        let space = stalled_resync(node, reply).or_else(|| space(node, reply));
        speed(node, reply).into_iter().chain(space)
    };
    overview.reports().flat_map(of_node).collect()
}

fn speed(node: &str, reply: &v1::GetNodeReply) -> Option<HealthWarning> {
    let facts = reply.facts.as_ref()?;
    let (kind, problem) = if facts.write_pending_ms >= HUNG_WRITE_MS {
        (
            WarningKind::DiskHung,
            format!("has not finished a write for {}", duration(facts.write_pending_ms)),
        )
    } else if facts.probe_pending_ms >= HUNG_WRITE_MS {
        (
            WarningKind::DiskHung,
            format!("has not finished a read for {}", duration(facts.probe_pending_ms)),
        )
    } else if let Some(write_ms) = slow_write_ms(facts) {
        (WarningKind::DiskSlow, format!("needs {} for a write", duration(write_ms)))
    } else {
        (WarningKind::DiskSlow, format!("needs {} for a read", duration(slow_read_ms(facts)?)))
    };
    let advice = format!(
        "check the disk and its other users with `dmesg` and `iostat -x`; run `nbdctl node drain \
         {node}` before you replace it"
    );
    Some(warning(kind, Some(node), format!("the disk of {node} {problem}"), advice))
}

/// The mean time of the recent slow writes, if the disk is slow.
///
/// A busy disk has long writes too, but they are large, or they are few among many fast ones. A
/// disk is slow if, since some write, slow writes were half of all writes or took most of the time.
fn slow_write_ms(facts: &v1::NodeFacts) -> Option<u64> {
    let is_slow = |write: &&v1::LongWrite| {
        write.age_ms <= SLOW_AGE_MS_MAX
            && write.took_ms >= SLOW_WRITE_MS + write.bytes / SLOW_BYTES_PER_MS
    };
    let (mut count, mut total_ms) = (0_u64, 0_u64);
    for first in facts.long_writes.iter().rev().filter(is_slow) {
        count += 1;
        total_ms = total_ms.saturating_add(first.took_ms);
        let most_writes = 2 * count > first.later_writes;
        let most_time = total_ms / 3 >= first.age_ms.saturating_add(first.took_ms) / 4;
        if count >= SLOW_WRITES_MIN && total_ms >= SLOW_TOTAL_MS_MIN && (most_writes || most_time) {
            return Some(total_ms / count);
        }
    }
    None
}

/// The shortest time of the latest reads, if all of them were slow.
fn slow_read_ms(facts: &v1::NodeFacts) -> Option<u64> {
    let latest = facts.probe_reads_ms.last_chunk::<SLOW_READS_MIN>()?;
    latest.iter().copied().min().filter(|shortest| *shortest >= SLOW_READ_MS)
}

const FILE_LIMIT_ADVICE: &str = "delete or trim volumes; the data file is as large as ext4 or \
     `ulimit -f` allows, so the rest of the disk needs XFS, and no such limit";

fn stalled_resync(node: &str, reply: &v1::GetNodeReply) -> Option<HealthWarning> {
    let waits = |shard: &v1::NodeShard| Some(shard.status.as_ref()?.resync?.waits_for_space);
    let shard = reply.shards.iter().find(|shard| waits(shard) == Some(true))?.shard;
    let message = format!("the resync of shard {shard} on {node} waits for disk space");
    let advice = match reply.is_limited_by_file_size {
        true => FILE_LIMIT_ADVICE.to_owned(),
        false => format!(
            "delete other files on {node}, or grow its file system; if the disk is large enough, \
             check `nbdctl node ok-to-stop {node}`, and restart the node with an empty data \
             directory"
        ),
    };
    Some(warning(WarningKind::ResyncLacksSpace, Some(node), message, advice))
}

fn space(node: &str, reply: &v1::GetNodeReply) -> Option<HealthWarning> {
    let percent = reply.writable_bytes.checked_div(reply.disk_bytes / 100)?;
    (percent < WRITABLE_PERCENT_MIN).then(|| {
        let left = human::amount(reply.writable_bytes);
        let message = format!("the disk of {node} is nearly full: {left} is left for new data");
        let advice = if reply.is_limited_by_file_size {
            FILE_LIMIT_ADVICE
        } else if reply.disk_free_bytes < CHECKPOINT_BYTES_MIN && !reply.has_spare_file {
            "delete other files on this file system first, or grow it: deleting volumes or \
             snapshots frees nothing while it is completely full"
        } else if reply.disk_free_bytes / (reply.disk_bytes / 100) >= WRITABLE_PERCENT_MIN {
            "delete or trim volumes, or grow the file system; `df` shows more free space, because \
             the node keeps some for its log and for --space-reserve"
        } else {
            "delete or trim volumes, or grow the file system"
        };
        warning(WarningKind::DiskNearlyFull, Some(node), message, advice.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};
    use super::*;

    /// Long writes of equal size and duration. Between two of them, `gap_ms` pass and `fast` other
    /// writes end.
    fn writes(count: u64, took_ms: u64, bytes: u64, gap_ms: u64, fast: u64) -> v1::NodeFacts {
        let write = |later: u64| v1::LongWrite {
            took_ms,
            bytes,
            age_ms: later * (took_ms + gap_ms),
            later_writes: later * (1 + fast),
        };
        v1::NodeFacts { long_writes: (0..count).rev().map(write).collect(), ..<_>::default() }
    }

    #[test]
    fn a_slow_disk_is_named_under_any_load() {
        let slow = overview([None, Some(writes(6, 900, 4096, 0, 0))]);
        assert_eq!(messages(&slow), ["the disk of n2 needs 900 ms for a write"]);
        assert_eq!(slow_write_ms(&writes(64, 200, 4096, 0, 0)), Some(200));
        assert_eq!(slow_write_ms(&writes(6, 900, 4096, 5000, 0)), Some(900), "few clients");
        assert_eq!(slow_write_ms(&writes(64, 150, 4096, 20, 30)), Some(150), "a throttled disk");
    }

    #[test]
    fn a_busy_disk_is_not_slow() {
        assert_eq!(slow_write_ms(&writes(64, 400, 8 << 20, 0, 0)), None, "large writes");
        assert_eq!(slow_write_ms(&writes(20, 1500, 4096, 2000, 900)), None, "checkpoints");
        assert_eq!(slow_write_ms(&writes(2, 4000, 4096, 0, 0)), None, "one stall");
        assert_eq!(slow_write_ms(&writes(10, 150, 4096, 0, 0)), None, "a short episode");
    }

    #[test]
    fn the_warning_ends_after_fast_writes_or_a_minute() {
        let later = |ms, fast| {
            let mut facts = writes(64, 200, 4096, 0, 0);
            for write in &mut facts.long_writes {
                write.age_ms += ms;
                write.later_writes += fast;
            }
            slow_write_ms(&facts)
        };
        assert_eq!((later(5000, 0), later(5000, 100), later(61_000, 0)), (Some(200), None, None));
    }

    #[test]
    fn a_hung_disk_is_not_also_slow() {
        let pending = |write_pending_ms, facts| Some(v1::NodeFacts { write_pending_ms, ..facts });
        let nodes = [pending(4900, <_>::default()), pending(7000, writes(6, 900, 0, 0, 0))];
        assert_eq!(messages(&overview(nodes)), ["the disk of n2 has not finished a write for 7 s"]);
    }

    #[test]
    fn slow_reads_are_named_while_they_last() {
        let reads = |times: &[u64], probe_pending_ms| {
            let probe_reads_ms = times.to_vec();
            let facts = v1::NodeFacts { probe_reads_ms, probe_pending_ms, ..<_>::default() };
            messages(&overview([None, Some(facts)])).concat()
        };
        let slow = [1, 150, 900, 160, 150, 170];
        assert_eq!(reads(&slow, 0), "the disk of n2 needs 150 ms for a read");
        assert_eq!(reads(&slow, 7000), "the disk of n2 has not finished a read for 7 s");
        assert_eq!(reads(&slow[..5], 4900), "", "a short episode");
        assert_eq!(reads(&[150, 150, 150, 150, 150, 1], 0), "");
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        let write =
            v1::LongWrite { took_ms: u64::MAX, bytes: u64::MAX, age_ms: 1, later_writes: u64::MAX };
        assert!(
            slow_write_ms(&v1::NodeFacts { long_writes: vec![write; 9], ..<_>::default() })
                .is_some()
        );
    }

    #[test]
    fn deleting_volumes_is_advised_only_if_it_frees_space() {
        let helps = |disk_free_bytes, has_spare_file| {
            let full = v1::GetNodeReply { disk_bytes: 1 << 30, ..<_>::default() };
            let reply = v1::GetNodeReply { disk_free_bytes, has_spare_file, ..full };
            space("n1", &reply).unwrap().advice.starts_with("delete or trim volumes")
        };
        assert_eq!([helps(0, false), helps(0, true), helps(2 << 20, false)], [false, true, true]);
    }

    #[test]
    fn a_nearly_full_disk_is_named() {
        let left = |disk_bytes, writable_bytes| {
            let reply = v1::GetNodeReply { disk_bytes, writable_bytes, ..<_>::default() };
            space("n1", &reply).map(|warning| warning.message)
        };
        let message = "the disk of n1 is nearly full: 4GiB is left for new data";
        assert_eq!(left(100 << 30, 4 << 30).as_deref(), Some(message));
        assert_eq!((left(100 << 30, 5 << 30), left(0, 0)), (None, None));
    }
}
