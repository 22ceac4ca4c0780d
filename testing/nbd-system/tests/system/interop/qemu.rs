//! qemu-img and qemu-io, which use qemu's own NBD client.

use nbd_testkit::require_tools;

use super::socket::for_each_front_and_socket;
use super::{Exports as _, Start};
use crate::support::command::{ToolOutput, tool};
use crate::support::content::{assert_same_file, ext4_image, scattered_image};
use crate::support::map::{
    ExtentKind, assert_same_map, map_of, nbdinfo_map, qemu_map, sparsest_map,
};
use crate::support::{KIB, MIB};

for_each_front_and_socket! {
    a_raw_image_is_converted_in_with_its_holes,
    a_raw_image_is_converted_in_out_of_order,
    a_qcow2_image_is_converted_in,
    a_volume_is_converted_out_to_raw_and_qcow2,
    patterns_read_back_at_any_offset,
    a_wrong_pattern_is_detected,
    zeroes_and_discards_read_as_zero_and_show_in_the_map,
    concurrent_requests_all_succeed,
    fua_and_flushed_writes_are_visible_to_the_next_process,
    a_request_of_32_mib_is_carried_out,
}

/// Panics unless `qemu-img compare` finds two images to be the same, byte by byte.
fn assert_identical(format: &str, image: &std::path::Path, uri: &str) {
    let compare = tool("qemu-img").args(["compare", "-f", format, "-F", "raw"]);
    assert_eq!(compare.arg(image).arg(uri).run().trim(), "Images are identical.");
}

fn a_raw_image_is_converted_in_with_its_holes(front: impl Start) {
    require_tools!["qemu-img"];
    let cluster = front.exports("32MiB");
    let uri = cluster.uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    let convert = tool("qemu-img").args(["convert", "-n", "-f", "raw", "-O", "raw"]);
    convert.arg(&image).arg(&uri).run();
    assert_identical("raw", &image, &uri);
    assert_same_map(&qemu_map(&uri), &sparsest_map(&image));
}

fn a_raw_image_is_converted_in_out_of_order(front: impl Start) {
    require_tools!["qemu-img"];
    let cluster = front.exports("32MiB");
    let uri = cluster.uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    let convert =
        tool("qemu-img").args(["convert", "-n", "-W", "-m", "8", "-f", "raw", "-O", "raw"]);
    convert.arg(&image).arg(&uri).run();
    assert_identical("raw", &image, &uri);
    assert_same_map(&qemu_map(&uri), &sparsest_map(&image));
}

fn a_qcow2_image_is_converted_in(front: impl Start) {
    require_tools!["qemu-img", "mke2fs", "e2fsck"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let image = ext4_image(cluster.directory(), 64 * MIB);
    let qcow2 = cluster.directory().join("qcow2");
    let convert = tool("qemu-img").args(["convert", "-f", "raw", "-O", "qcow2"]);
    convert.arg(image.path()).arg(&qcow2).run();
    let convert = tool("qemu-img").args(["convert", "-n", "-f", "qcow2", "-O", "raw"]);
    convert.arg(&qcow2).arg(&uri).run();
    assert_identical("qcow2", &qcow2, &uri);
    assert_identical("raw", image.path(), &uri);
    assert_same_map(&qemu_map(&uri), &sparsest_map(image.path()));
}

fn a_volume_is_converted_out_to_raw_and_qcow2(front: impl Start) {
    require_tools!["qemu-img", "mke2fs", "e2fsck"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let image = ext4_image(cluster.directory(), 64 * MIB);
    let convert = tool("qemu-img").args(["convert", "-n", "-f", "raw", "-O", "raw"]);
    convert.arg(image.path()).arg(&uri).run();
    for format in ["raw", "qcow2"] {
        let back = cluster.directory().join(format);
        let convert = tool("qemu-img").args(["convert", "-f", "raw", "-O", format, &uri]);
        convert.arg(&back).run();
        assert_identical(format, &back, &uri);
    }
    let back = cluster.directory().join("raw");
    assert_same_file(&back, image.path());
    nbd_testkit::Ext4Image::at(&back).check();
}

/// Runs the commands in one qemu-io process, which fails if any command fails.
fn qemu_io(uri: &str, commands: &[&str]) -> ToolOutput {
    let commands = commands.iter().flat_map(|command| ["-c", command]);
    tool("qemu-io").args(["-f", "raw"]).args(commands).arg(uri).outcome()
}

#[track_caller]
fn assert_qemu_io_succeeds(uri: &str, commands: &[&str]) {
    let outcome = qemu_io(uri, commands);
    assert!(outcome.status.success(), "{outcome}");
    assert!(!outcome.stdout.contains("failed"), "{outcome}");
}

fn patterns_read_back_at_any_offset(front: impl Start) {
    require_tools!["qemu-io"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let write = [
        "write -P 0x11 0 4k",
        "write -P 0x22 4k 1M",
        "write -P 0x33 5000 3",
        "write -P 0x44 65530 12",
        "write -P 0x55 3145727 131073",
        "write -P 0x66 67108863 1",
        "writev -P 0x77 10M 512 4096 1000 65536",
    ];
    assert_qemu_io_succeeds(&uri, &write);
    let read = [
        "read -P 0x11 0 4k",
        "read -P 0x22 4096 904",
        "read -P 0x33 5000 3",
        "read -P 0x22 5003 60527",
        "read -P 0x44 65530 12",
        "read -P 0x22 65542 987130",
        "read -P 0 1052672 2093055",
        "read -P 0x55 3145727 131073",
        "read -P 0 3276800 7208960",
        "read -P 0x77 10M 71144",
        "read -P 0 67108000 863",
        "read -P 0x66 67108863 1",
    ];
    assert_qemu_io_succeeds(&uri, &read);
}

fn a_wrong_pattern_is_detected(front: impl Start) {
    require_tools!["qemu-io"];
    let cluster = front.exports("1MiB");
    let uri = cluster.uri("volume");
    let outcome = qemu_io(&uri, &["write -P 1 0 8k", "read -P 2 0 8k"]);
    assert!(!outcome.status.success(), "{outcome}");
}

fn zeroes_and_discards_read_as_zero_and_show_in_the_map(front: impl Start) {
    require_tools!["qemu-io", "nbdinfo"];
    let cluster = front.exports("8MiB");
    let uri = cluster.uri("volume");
    let commands = [
        "write -P 1 0 8M",
        "write -z 1M 1M",
        "write -z -u 3M 1M",
        "write -z -u -n 4M 64k",
        "discard 5M 1M",
        "write -z 7340033 6",
        "flush",
        "read -P 1 0 1M",
        "read -P 0 1M 1M",
        "read -P 1 2M 1M",
        "read -P 0 3M 1114112",
        "read -P 1 4259840 983040",
        "read -P 0 5M 1M",
        "read -P 1 6M 1048577",
        "read -P 0 7340033 6",
        "read -P 1 7340039 1048569",
    ];
    assert_qemu_io_succeeds(&uri, &commands);
    let expected = map_of(&[
        (MIB, ExtentKind::Data),
        (MIB, ExtentKind::Zero),
        (MIB, ExtentKind::Data),
        (MIB + 64 * KIB, ExtentKind::Hole),
        (MIB - 64 * KIB, ExtentKind::Data),
        (MIB, ExtentKind::Hole),
        (2 * MIB, ExtentKind::Data),
    ]);
    assert_same_map(&nbdinfo_map(&uri), &expected);
}

fn concurrent_requests_all_succeed(front: impl Start) {
    require_tools!["qemu-io"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let offset = |n: u64| n * (MIB + 4 * KIB + 512);
    let write = (1..50).map(|n| format!("aio_write -P {n} {} 70000", offset(n)));
    let read = (1..50).map(|n| format!("aio_read -P {n} {} 70000", offset(n)));
    let wait = || std::iter::once("aio_flush".to_owned());
    let commands: Vec<_> = write.chain(wait()).chain(read).chain(wait()).collect();
    let commands: Vec<_> = commands.iter().map(String::as_str).collect();
    assert_qemu_io_succeeds(&uri, &commands);
}

fn fua_and_flushed_writes_are_visible_to_the_next_process(front: impl Start) {
    require_tools!["qemu-io"];
    let cluster = front.exports("8MiB");
    let uri = cluster.uri("volume");
    // -f: with FUA.
    assert_qemu_io_succeeds(&uri, &["write -f -P 9 1000 5000", "write -P 8 1M 64k", "flush"]);
    assert_qemu_io_succeeds(&uri, &["read -P 9 1000 5000", "read -P 8 1M 64k"]);
}

fn a_request_of_32_mib_is_carried_out(front: impl Start) {
    require_tools!["qemu-io"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    assert_qemu_io_succeeds(&uri, &["write -P 5 1M 32M", "read -P 5 1M 32M", "read -P 0 33M 31M"]);
}
