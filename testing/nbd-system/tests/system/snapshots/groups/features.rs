//! How groups meet the other features of volumes.

use nbd_testkit::{name_in_shard, wait_until};
use serde_json::json;

use super::{Site, named};

#[test]
fn clients_of_each_kind_only_pause() {
    let site = Site::start();
    let splice = site.cluster.balancer_with(&["--mode=splice"]);
    let single = |server: &nbd_testkit::ServerProcess, volume| {
        server.connect(&named(&format!("{volume}@single"))).unwrap()
    };
    let mut clients = [single(&splice, "DATA"), single(site.cluster.at(1), "LOG")];
    site.take_while_writing("single", &mut clients);
    for (volume, client) in ["DATA", "LOG"].into_iter().zip(&mut clients) {
        site.run(&format!("volume fence {volume}"));
        client.write(0, &[1]).unwrap_err();
    }
    site.run("volume set LOG --iops 100");
    site.take_while_writing("limited", &mut ["DATA", "LOG"].map(|it| site.attach(it)));
    site.operator.wait_for_warnings("slow", &[]);
}

#[test]
fn a_group_does_not_disturb_a_live_migration() {
    let site = Site::start();
    let attach = |id: u8, mode: &str| {
        ["DATA", "LOG"].map(|volume| site.attach(&format!("{volume}@single:{id:032x},{mode}")))
    };
    let (mut source, mut target) = (attach(1, "migratable"), attach(2, "incoming"));
    site.take_while_writing("before", &mut source);
    site.take_while_writing("after", &mut target);
    source[1].write(0, &[1]).unwrap_err();
}

#[test]
fn clones_rollbacks_resizes_and_schedules_concern_one_volume() {
    let site = Site::start();
    site.write(1);
    site.take("old DATA LOG");
    site.write(2);
    // The name of this clone belongs to the other shard.
    let clone = name_in_shard("clone", 0, 2);
    site.run(&format!("volume clone LOG@old {clone}"));
    site.run("volume rollback DATA old --force");
    site.run("volume grow LOG 2MiB");
    site.take(&format!("new DATA LOG {clone}"));
    site.run(&format!("volume flatten {clone}"));
    assert_eq!(site.read(&format!("DATA@new LOG@new {clone}@new")), [1, 2, 1]);
    assert_eq!(["LOG@old", "LOG@new"].map(|it| site.attach(it).size()), [1 << 20, 2 << 20]);
    site.shows("snapshot diff LOG@old new", 0, "0 65536 data");

    site.run("volume set LOG --snapshots daily:1");
    wait_until("an automatic snapshot", || site.run("snapshot list LOG").contains("@auto-"));
    for snapshot in site.json("snapshot list").as_array().unwrap() {
        let is_grouped = snapshot["name"] == "old" || snapshot["name"] == "new";
        assert_eq!(snapshot["group"].is_string(), is_grouped, "{snapshot}");
    }
    assert!(!site.run("snapshot groups").contains("incomplete"));
}

#[test]
fn a_group_follows_a_rename_and_an_undeletion() {
    let site = Site::start();
    site.run("cluster set --keep-deleted 1h");
    site.take("s DATA LOG");
    let new = name_in_shard("new", 0, 2);
    site.run(&format!("volume rename LOG {new}"));
    site.shows("snapshot groups", 0, &format!("complete 2/2 DATA,{new}"));
    site.run(&format!("volume rm {new} --with-snapshots"));
    site.shows("snapshot groups", 0, "incomplete 1/2 DATA");
    site.shows(&format!("snapshot group t DATA {new}"), 2, "no volume");
    site.run(&format!("volume undelete {new}"));
    site.shows("snapshot groups", 0, "complete 2/2");
    site.take(&format!("t DATA {new}"));
}

#[test]
fn an_unfinished_volume_fails_the_whole_group() {
    let site = Site::start();
    let send = |action: &str, body: serde_json::Value| {
        let path = named(&format!("/api/v1/volumes/LOG/{action}"));
        let answer = site.operator.0.send("POST", &path, &[], &body.to_string());
        assert_eq!(answer.status, 200, "{answer:?}");
    };
    let (writer, volume) = ("a".repeat(32), site.json("volume show LOG"));
    send(
        "fill",
        json!({"kind": "import", "writer": writer, "source": "x", "branch": volume["id"]}),
    );
    site.shows("snapshot group s DATA LOG", 3, "LOG");
    site.shows("snapshot group s --selector app=shop", 3, "LOG");
    site.assert_snapshots("");
    send("release", json!({"writer": writer}));
    site.take("s DATA LOG");
}

#[test]
fn a_group_stays_complete_after_a_split() {
    let site = Site::start();
    site.run("cluster set --placement paused");
    site.run(&format!("volume create {} --label app=shop", name_in_shard("other", 1, 2)));
    site.write(1);
    let id = site.take("old --selector app=shop --key once");
    site.run("shard split 1");
    assert_eq!(site.take("old --selector app=shop --key once"), id);
    site.shows("snapshot groups", 0, "complete 3/3");
    site.run(&format!("snapshot rm --group {id}"));
    site.assert_snapshots("");
    site.take("new --selector app=shop");
    assert_eq!(site.read("DATA@new LOG@new"), [1, 1]);
}

#[test]
fn df_top_and_health_see_ordinary_snapshots() {
    let site = Site::start();
    let mut clients = ["DATA", "LOG"].map(|it| site.attach(it));
    let data = vec![1; 1 << 20];
    clients.iter_mut().for_each(|it| it.write(0, &data).unwrap());
    site.take("s DATA LOG");
    clients.iter_mut().for_each(|it| it.write(0, &data).unwrap());
    for (node, volume) in ["DATA", "LOG"].into_iter().enumerate() {
        // The space counts after a checkpoint, which a request for digests causes.
        _ = site.cluster.at(node).digests();
        let row = named(&format!("{volume} 1MiB 1MiB 1MiB"));
        wait_until("the space of the snapshot", || {
            Vec::from_iter(site.run("df").split_whitespace()).join(" ").contains(&row)
        });
        site.shows("top --once", 0, volume);
    }
    site.run("health");
    site.operator.wait_for_warnings("snapshot", &[]);
}
