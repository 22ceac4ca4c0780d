//! Several connections to one volume at once, which `CAN_MULTI_CONN` allows.

use nbd_testkit::{NbdClient, require_tools};

use super::fio::{FioBytes, fio};
use super::socket::for_each_front_and_socket;
use super::{Exports as _, Start};
use crate::support::command::tool;
use crate::support::content::{assert_same_file, noise, scattered_image};
use crate::support::{KIB, MIB};

for_each_front_and_socket! {
    multi_conn_is_advertised,
    four_connections_copy_what_one_reads_back,
    four_connections_read_back_what_one_copied,
    writes_on_four_connections_verify_on_four_others,
    a_write_is_immediately_visible_on_other_connections,
}

fn multi_conn_is_advertised(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("1MiB");
    // The exit status carries the result.
    tool("nbdinfo").args(["--can", "multi-conn", &cluster.uri("volume")]).run();
}

fn four_connections_copy_what_one_reads_back(front: impl Start) {
    require_tools!["nbdcopy"];
    let cluster = front.exports("32MiB");
    let uri = cluster.uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    let copy = tool("nbdcopy").args(["--connections=4", "--threads=4", "--request-size=65536"]);
    copy.arg(&image).arg(&uri).run();
    let back = cluster.directory().join("back");
    tool("nbdcopy").arg("--connections=1").arg(&uri).arg(&back).run();
    assert_same_file(&back, &image);
}

fn four_connections_read_back_what_one_copied(front: impl Start) {
    require_tools!["nbdcopy"];
    let cluster = front.exports("32MiB");
    let uri = cluster.uri("volume");
    let image = cluster.directory().join("image");
    scattered_image(&image, 32 * MIB);
    tool("nbdcopy").arg("--connections=1").arg(&image).arg(&uri).run();
    let back = cluster.directory().join("back");
    let copy = tool("nbdcopy").args(["--connections=4", "--threads=4", "--request-size=65536"]);
    copy.arg(&uri).arg(&back).run();
    assert_same_file(&back, &image);
}

fn writes_on_four_connections_verify_on_four_others(front: impl Start) {
    require_tools!["fio"];
    let cluster = front.exports("64MiB");
    let arguments =
        ["--rw=randwrite", "--bs=4k", "--numjobs=4", "--size=4m", "--offset_increment=4m"];
    let bytes = fio(&cluster, "volume", &[&arguments[..], &["--do_verify=0"]].concat());
    assert_eq!(bytes, FioBytes { written: 16 * MIB, read: 0, trimmed: 0 });
    let bytes = fio(&cluster, "volume", &[&arguments[..], &["--verify_only"]].concat());
    assert_eq!(bytes.read, 16 * MIB);
}

fn a_write_is_immediately_visible_on_other_connections(front: impl Start) {
    let cluster = front.exports("8MiB");
    let connect = |_| cluster.connect("volume").unwrap();
    let mut clients: Vec<NbdClient> = (0..4).map(connect).collect();
    for round in 0..200_u64 {
        let offset = round * 7777 % (4 * MIB);
        let data = noise(round, 5000);
        let writer = usize::try_from(round % 4).unwrap();
        clients[writer].write(offset, &data).unwrap();
        for reader in &mut clients {
            assert!(reader.read(offset, data.len()).unwrap() == data, "round {round}");
        }
    }
    clients[0].trim(0, 4 * MIB).unwrap();
    for reader in &mut clients {
        let status = reader.block_status(0, 8 * MIB).unwrap();
        assert!(status[0].hole && status[0].len >= 4 * MIB - 4 * KIB, "{status:?}");
    }
}
