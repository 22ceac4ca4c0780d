//! Export properties and allocation maps, as nbdinfo reports them.

use nbd_testkit::require_tools;
use serde_json::json;

use super::socket::for_each_front_and_socket;
use super::{Exports as _, Start};
use crate::support::command::tool;
use crate::support::map::{ExtentKind, assert_same_map, json, map_of, nbdinfo_map};
use crate::support::{KIB, MIB};

for_each_front_and_socket! {
    an_export_shows_its_size_capabilities_and_block_sizes,
    the_protocol_is_fixed_newstyle_with_structured_replies,
    the_text_output_shows_the_export_properties,
    the_list_names_all_volumes_in_order,
    the_empty_name_is_the_default_volume,
    the_map_is_exact_to_the_block,
    the_map_distinguishes_holes_zeroes_and_data,
    a_sparse_terabyte_is_mapped_quickly,
}

fn an_export_shows_its_size_capabilities_and_block_sizes(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let export = &json(&tool("nbdinfo").args(["--json", &uri]).run())["exports"][0];
    let expected = json!({
        "export-name": "volume",
        "content": export["content"],
        "uri": uri,
        "contexts": ["base:allocation"],
        "is_rotational": false,
        "is_read_only": false,
        "can_cache": true,
        "can_df": true,
        "can_fast_zero": true,
        "can_flush": true,
        "can_fua": true,
        "can_multi_conn": true,
        "can_trim": true,
        "can_zero": true,
        "block_size_minimum": 1,
        "block_size_preferred": 4096,
        "block_size_maximum": 33_554_432,
        "export-size": 67_108_864,
        "export-size-str": "64M",
    });
    assert_eq!(*export, expected);
}

fn the_protocol_is_fixed_newstyle_with_structured_replies(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("64MiB");
    let server = json(&tool("nbdinfo").args(["--json", &cluster.uri("volume")]).run());
    let seen = [&server["protocol"], &server["TLS"], &server["structured"]];
    assert_eq!(seen, [&json!("newstyle-fixed"), &json!(false), &json!(true)]);
}

fn the_text_output_shows_the_export_properties(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("64MiB");
    let page = tool("nbdinfo").arg(cluster.uri("volume")).run();
    for line in [
        "export=\"volume\":",
        "export-size: 67108864 (64M)",
        "can_multi_conn: true",
        "is_read_only: false",
        "block_size_minimum: 1",
    ] {
        assert!(page.lines().any(|shown| shown.trim() == line), "no {line:?} in\n{page}");
    }
}

fn the_list_names_all_volumes_in_order(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("1MiB");
    assert_eq!(list(&cluster.uri("")), [""; 0]);
    for name in ["zebra", "ant", "default", "lion.2", "lion"] {
        cluster.connect(name).unwrap();
    }
    assert_eq!(list(&cluster.uri("")), ["ant", "default", "lion", "lion.2", "zebra"]);
}

fn list(uri: &str) -> Vec<String> {
    let server = json(&tool("nbdinfo").args(["--list", "--json", uri]).run());
    let exports = server["exports"].as_array().expect("a list of exports").iter();
    exports.map(|export| export["export-name"].as_str().expect("a name").to_owned()).collect()
}

fn the_empty_name_is_the_default_volume(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("1MiB");
    cluster.connect("default").unwrap().write(0, b"here").unwrap();
    let expected = map_of(&[(4 * KIB, ExtentKind::Data), (MIB - 4 * KIB, ExtentKind::Hole)]);
    assert_same_map(&nbdinfo_map(&cluster.uri("")), &expected);
}

fn the_map_is_exact_to_the_block(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("64MiB");
    let uri = cluster.uri("volume");
    let mut client = cluster.connect("volume").unwrap();
    assert_same_map(&nbdinfo_map(&uri), &map_of(&[(64 * MIB, ExtentKind::Hole)]));

    // Write a block, the last block of a chunk, one byte, and a range across a chunk boundary.
    client.write(8 * KIB, &[1; 4096]).unwrap();
    client.write(60 * KIB, &[2; 4096]).unwrap();
    client.write(MIB + 5, &[3]).unwrap();
    client.write(2 * MIB - 2, &[4; 4]).unwrap();
    let expected = map_of(&[
        (8 * KIB, ExtentKind::Hole),
        (4 * KIB, ExtentKind::Data),
        (48 * KIB, ExtentKind::Hole),
        (4 * KIB, ExtentKind::Data),
        (MIB - 64 * KIB, ExtentKind::Hole),
        (4 * KIB, ExtentKind::Data),
        (MIB - 8 * KIB, ExtentKind::Hole),
        (8 * KIB, ExtentKind::Data),
        (62 * MIB - 4 * KIB, ExtentKind::Hole),
    ]);
    assert_same_map(&nbdinfo_map(&uri), &expected);
}

fn the_map_distinguishes_holes_zeroes_and_data(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("4MiB");
    let mut client = cluster.connect("volume").unwrap();
    client.write(0, &vec![1; 512 << 10]).unwrap();
    // Partly covered blocks stay data.
    client.trim(5 * KIB, 12 * KIB).unwrap();
    client.write_zeroes(64 * KIB, 64 * KIB, false).unwrap();
    client.write_zeroes(200 * KIB, 8 * KIB, true).unwrap();
    client.write_zeroes(300 * KIB + 1, 4 * KIB, false).unwrap();
    client.write_zeroes(2 * MIB, MIB, true).unwrap();
    let expected = map_of(&[
        (8 * KIB, ExtentKind::Data),
        (8 * KIB, ExtentKind::Hole),
        (48 * KIB, ExtentKind::Data),
        (64 * KIB, ExtentKind::Hole),
        (72 * KIB, ExtentKind::Data),
        (8 * KIB, ExtentKind::Zero),
        (304 * KIB, ExtentKind::Data),
        (1536 * KIB, ExtentKind::Hole),
        (MIB, ExtentKind::Zero),
        (MIB, ExtentKind::Hole),
    ]);
    assert_same_map(&nbdinfo_map(&cluster.uri("volume")), &expected);
}

fn a_sparse_terabyte_is_mapped_quickly(front: impl Start) {
    require_tools!["nbdinfo"];
    let cluster = front.exports("1TiB");
    let tib = 1024 * 1024 * MIB;
    let mut client = cluster.connect("volume").unwrap();
    client.write(tib / 2, &[1; 4096]).unwrap();
    client.write(tib - 1, &[1]).unwrap();
    let expected = map_of(&[
        (tib / 2, ExtentKind::Hole),
        (4 * KIB, ExtentKind::Data),
        (tib / 2 - 8 * KIB, ExtentKind::Hole),
        (4 * KIB, ExtentKind::Data),
    ]);
    assert_same_map(&nbdinfo_map(&cluster.uri("volume")), &expected);
}
