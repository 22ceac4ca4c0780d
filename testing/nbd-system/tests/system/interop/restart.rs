//! Data written by one client is readable by another after the server restarts.

use nbd_testkit::{Cluster, require_tools};

use super::fio::{FioBytes, fio};
use super::{Front, for_each_front};
use crate::support::MIB;
use crate::support::command::tool;
use crate::support::content::{assert_same_file, ext4_image, scattered_image};
use crate::support::map::{assert_same_map, nbdinfo_map, sparsest_map};

for_each_front! {
    libnbd_reads_data_from_qemu_after_a_kill,
    qemu_reads_data_from_libnbd_after_two_kills,
    fio_verifies_its_data_after_a_kill,
    data_survives_a_graceful_restart,
}

fn kill_and_restart(cluster: &mut Cluster) {
    cluster.front_mut().kill_9();
    cluster.front_mut().start();
}

fn libnbd_reads_data_from_qemu_after_a_kill(front: Front) {
    require_tools!["qemu-img", "nbdcopy", "nbdinfo"];
    let mut cluster = front.cluster("32MiB");
    let uri = cluster.front().uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    let convert = tool("qemu-img").args(["convert", "-n", "-f", "raw", "-O", "raw"]);
    convert.arg(&image).arg(&uri).run();
    kill_and_restart(&mut cluster);
    let back = cluster.directory().join("back");
    tool("nbdcopy").arg(&uri).arg(&back).run();
    assert_same_file(&back, &image);
    assert_same_map(&nbdinfo_map(&uri), &sparsest_map(&image));
}

fn qemu_reads_data_from_libnbd_after_two_kills(front: Front) {
    require_tools!["qemu-img", "nbdcopy", "mke2fs", "e2fsck"];
    let mut cluster = front.cluster("64MiB");
    let uri = cluster.front().uri("volume");
    let image = ext4_image(cluster.directory(), 64 * MIB);
    tool("nbdcopy").arg(image.path()).arg(&uri).run();
    kill_and_restart(&mut cluster);
    // The second start must cope with the state that the first recovery left.
    kill_and_restart(&mut cluster);
    let back = cluster.directory().join("back");
    tool("qemu-img").args(["convert", "-f", "raw", "-O", "raw", &uri]).arg(&back).run();
    assert_same_file(&back, image.path());
}

fn fio_verifies_its_data_after_a_kill(front: Front) {
    require_tools!["fio"];
    let mut cluster = front.cluster("64MiB");
    let arguments = ["--rw=randwrite", "--bsrange=512-64k", "--blockalign=512", "--size=24m"];
    let bytes = fio(&cluster, "volume", &[&arguments[..], &["--do_verify=0"]].concat());
    assert_eq!(bytes, FioBytes { written: 24 * MIB, read: 0, trimmed: 0 });
    kill_and_restart(&mut cluster);
    let bytes = fio(&cluster, "volume", &[&arguments[..], &["--verify_only"]].concat());
    assert_eq!(bytes.read, 24 * MIB);
}

fn data_survives_a_graceful_restart(front: Front) {
    require_tools!["qemu-io"];
    let mut cluster = front.cluster("8MiB");
    let uri = cluster.front().uri("volume");
    let io = |command: &str| tool("qemu-io").args(["-f", "raw", "-c", command, &uri]).run();
    io("write -P 7 12345 100000");
    cluster.front_mut().restart();
    io("read -P 7 12345 100000");
}
