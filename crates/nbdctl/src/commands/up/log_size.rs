//! Fits the logs of all nodes to the one disk that they share.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nbd_replica::Tuning;
use nbd_service::ByteSize;

/// The smallest log that a node accepts.
const SEGMENTS_MIN: u64 = 4;

/// Lowers the default size of the log, if the logs would take more than half of the free space.
/// Their growth is kept back from new data, so a small disk would otherwise accept none.
pub(super) fn fit_to_disk(tuning: Tuning, data_dir: &Path, nodes: usize) -> Tuning {
    let disk = data_dir.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    let free = disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    fit(tuning, free.saturating_add(bytes_of_logs(data_dir)) / 2 / nodes.max(1) as u64)
}

/// The space that the logs have already. Without it, each restart would shrink them further.
fn bytes_of_logs(data_dir: &Path) -> u64 {
    let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    let files = list(data_dir).flat_map(|node| list(&node.path().join("log")));
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.blocks() * 512).sum()
}

fn fit(tuning: Tuning, bytes_each: u64) -> Tuning {
    let sizes = |it: &Tuning| (it.log_segment_bytes, it.log_bytes_max, it.checkpoint_log_bytes);
    if bytes_each >= tuning.log_bytes_max.bytes() || sizes(&tuning) != sizes(&Tuning::defaults()) {
        return tuning;
    }
    let segment = tuning.log_segment_bytes.bytes();
    let log = (bytes_each / segment).max(SEGMENTS_MIN) * segment;
    let (log_bytes_max, checkpoint_log_bytes) = (ByteSize::new(log), ByteSize::new(log / 4));
    Tuning { log_bytes_max, checkpoint_log_bytes, ..tuning }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_logs_count_as_free_space() {
        let directory = tempfile::tempdir().unwrap();
        for node in ["a", "b"].map(|name| directory.path().join(name)) {
            fs::create_dir_all(node.join("log")).unwrap();
            fs::write(node.join("log/000000.seg"), [1; 8192]).unwrap();
            fs::write(node.join("data"), [1; 8192]).unwrap();
        }
        assert_eq!(bytes_of_logs(directory.path()), 2 * 8192);
    }

    #[test]
    fn only_the_default_log_shrinks_on_a_small_disk() {
        let flags = |tuning, mebibytes: u64| fit(tuning, mebibytes << 20).flags().join(" ");
        assert_eq!(flags(Tuning::defaults(), 1024), "");
        let small = "--log-bytes-max=384MiB --checkpoint-log-bytes=96MiB";
        assert_eq!(flags(Tuning::defaults(), 433), small);
        let smallest = "--log-bytes-max=256MiB --checkpoint-log-bytes=64MiB";
        assert_eq!(flags(Tuning::defaults(), 0), smallest);
        let chosen = Tuning { log_bytes_max: ByteSize::new(2 << 30), ..Tuning::defaults() };
        assert_eq!(flags(chosen, 433), "--log-bytes-max=2GiB");
    }
}
