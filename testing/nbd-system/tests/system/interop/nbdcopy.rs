//! Images copied in and out by nbdcopy.

use std::os::unix::fs::MetadataExt as _;

use nbd_testkit::require_tools;

use super::socket::for_each_front_and_socket;
use super::{Exports as _, Start};
use crate::support::MIB;
use crate::support::command::tool;
use crate::support::content::{assert_same_file, ext4_image, scattered_image};
use crate::support::map::{assert_same_map, nbdinfo_map, sparsest_map};

for_each_front_and_socket! {
    an_image_round_trips,
    an_image_round_trips_one_request_at_a_time,
    an_image_round_trips_without_libnbds_threads,
    holes_stay_holes,
    holes_in_an_image_erase_old_volume_data,
    a_volume_is_copied_onto_another,
}

mod tls {
    crate::interop::cases! { crate::tls::interop::Tls =>
        an_image_round_trips,
        an_image_round_trips_one_request_at_a_time,
        an_image_round_trips_without_libnbds_threads,
        holes_stay_holes,
        holes_in_an_image_erase_old_volume_data,
        a_volume_is_copied_onto_another,
    }
}

/// Copies an ext4 image in and out with `flags`, and asserts that the copy is identical.
fn copy_in_and_out(front: impl Start, flags: &[&str]) {
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let image = ext4_image(cluster.directory(), 64 * MIB);
    let back = cluster.directory().join("back");
    tool("nbdcopy").args(flags).arg(image.path()).arg(&uri).run();
    tool("nbdcopy").args(flags).arg(&uri).arg(&back).run();
    assert_same_file(&back, image.path());
    nbd_testkit::Ext4Image::at(&back).check();
}

fn an_image_round_trips(front: impl Start) {
    require_tools!["nbdcopy", "mke2fs", "e2fsck"];
    copy_in_and_out(front, &[]);
}

fn an_image_round_trips_one_request_at_a_time(front: impl Start) {
    require_tools!["nbdcopy", "mke2fs", "e2fsck"];
    copy_in_and_out(front, &["--connections=1", "--requests=1"]);
}

fn an_image_round_trips_without_libnbds_threads(front: impl Start) {
    require_tools!["nbdcopy", "mke2fs", "e2fsck"];
    copy_in_and_out(front, &["--synchronous", "--request-size=1048576", "--flush"]);
}

fn holes_stay_holes(front: impl Start) {
    require_tools!["nbdcopy", "nbdinfo"];
    let cluster = front.exports("32MiB");
    let uri = cluster.uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    tool("nbdcopy").arg(&image).arg(&uri).run();
    assert_same_map(&nbdinfo_map(&uri), &sparsest_map(&image));

    let back = cluster.directory().join("back");
    tool("nbdcopy").arg(&uri).arg(&back).run();
    assert_same_file(&back, &image);
    let allocated = back.metadata().unwrap().blocks() * 512;
    assert!(allocated < 17 * MIB, "the copy takes {allocated} bytes");
}

fn holes_in_an_image_erase_old_volume_data(front: impl Start) {
    require_tools!["nbdcopy", "nbdinfo"];
    let cluster = front.exports("32MiB");
    let uri = cluster.uri("volume");
    let mut client = cluster.connect("volume").unwrap();
    for offset in (0..32).map(|n| n * MIB) {
        client.write(offset, &vec![0xee; 1 << 20]).unwrap();
    }
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    tool("nbdcopy").arg(&image).arg(&uri).run();
    assert_same_map(&nbdinfo_map(&uri), &sparsest_map(&image));
    let back = cluster.directory().join("back");
    tool("nbdcopy").arg(&uri).arg(&back).run();
    assert_same_file(&back, &image);
}

fn a_volume_is_copied_onto_another(front: impl Start) {
    require_tools!["nbdcopy", "nbdinfo"];
    let cluster = front.exports("32MiB");
    let (one, other) = (cluster.uri("one"), cluster.uri("other"));
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    tool("nbdcopy").arg(&image).arg(&one).run();
    tool("nbdcopy").arg(&one).arg(&other).run();
    assert_same_map(&nbdinfo_map(&other), &nbdinfo_map(&one));
    let back = cluster.directory().join("back");
    tool("nbdcopy").arg(&other).arg(&back).run();
    assert_same_file(&back, &image);
}
