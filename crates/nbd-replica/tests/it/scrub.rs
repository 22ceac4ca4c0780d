//! The scrub across restarts.

use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_testkit::wait_until;

use crate::nodes::{Nodes, cluster};

#[test]
fn a_pass_continues_after_a_restart_unless_its_position_is_damaged() {
    let (cluster, disks) = (cluster(1, 2), [MemoryDisk::new(1)]);
    let nodes = Nodes::start(&cluster, &disks, &["--scrub-bytes-per-second=0"]);
    // The scrub reads pages of 64 chunks. Allocated zeroes cost it no time.
    nodes.connect(0).write_zeroes(0, 5 << 20, true).unwrap();
    nodes.connect(1).write(0, &vec![1; 17 << 20]).unwrap();
    nodes.stop();

    let file = || disks[0].open("scrub", OpenMode::Existing);
    let position = || {
        let mut bytes = [0; 24];
        file().and_then(|file| file.read_exact_at(&mut bytes, 0)).ok()?;
        Some((bytes[0], bytes[12]))
    };
    // At a low rate, each run stores only the end of its first full page.
    let run = |rate: &str, expected| {
        let before = position();
        let nodes = Nodes::start(&cluster, &disks, &["--scrub-bytes-per-second", rate]);
        wait_until("the scrub advances", || position() != before);
        nodes.stop();
        assert_eq!(position(), expected);
    };
    [(0, 63), (1, 63), (1, 127)].into_iter().for_each(|expected| run("1KiB", Some(expected)));
    file().unwrap().write_at(&[9], 12).unwrap();
    run("1KiB", Some((0, 63)));
    let nodes = Nodes::start(&cluster, &disks, &["--scrub-bytes-per-second=1GiB"]);
    wait_until("the pass ends", || file().is_err());
    nodes.stop();
}
