//! Groups beside the programs of an earlier release.

use nbd_system::upgrade::Release;
use nbd_testkit::{binary, require_tools, tools, without_settings};
use serde_json::json;

use super::{Site, builder, named};
use crate::control::api::control;
use crate::up::support::exits;
use crate::views::Operator;

#[test]
fn groups_need_their_format_level_and_old_programs_see_ordinary_snapshots() {
    require_tools!["zstd"];
    let release = Release::named("a80df317");
    let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
        return tools::skip(file!(), "needs earlier releases, which run on x86-64");
    };
    let mut cluster = builder().prepare();
    let [old_node, old_balancer, old_control, old_nbdctl] =
        ["nbd-replica", "nbd-lb", "nbd-control", "nbdctl"].map(|name| {
            let program = cluster.directory().join(format!("old/{name}"));
            std::fs::create_dir_all(program.parent().unwrap()).unwrap();
            release.unpack_program(&program);
            program
        });
    for node in cluster.nodes() {
        node.set_program(old_node.clone());
        node.spawn();
    }
    cluster.wait_until_serving();
    cluster.wait_for_map();
    let mut site = Site::of(Operator(control(&cluster)), cluster);
    site.run("snapshot create LOG alone");
    let assert_refused = |site: &Site| {
        site.shows("snapshot group s DATA LOG", 3, "nbdctl cluster upgrade");
        // An old node ignores the filter, and lists all of its snapshots.
        assert_eq!(site.json("snapshot groups"), json!([]));
        site.shows("snapshot rm --group 0000000000000001", 2, "no snapshot group");
        site.assert_snapshots("LOG@alone");
    };
    for index in 0..2 {
        assert_refused(&site);
        let node = site.cluster.at_mut(index);
        node.terminate();
        node.set_program(binary("nbd-replica"));
        node.start();
    }
    assert_refused(&site);
    site.run("cluster upgrade");

    let mut old = site.cluster.prepare_balancer(&[]);
    old.set_program(old_balancer);
    old.start();
    site.take_while_writing("s", &mut ["DATA", "LOG"].map(|it| old.connect(&named(it)).unwrap()));
    let server = format!("--server=http://127.0.0.1:{}", site.operator.0.http_address().1);
    for words in [&["snapshot", "list"][..], &["events"]] {
        exits(
            without_settings(&old_nbdctl).env("NO_PROXY", "127.0.0.1").args(words).arg(&server),
            0,
        );
    }

    site.operator.0.terminate();
    site.operator.0.set_program(old_control);
    site.operator.0.start();
    site.shows("snapshot group t DATA LOG", 2, "same version");
    site.shows("snapshot rm LOG@s-0 --force", 0, "deleted");
}
