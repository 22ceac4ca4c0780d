//! Quotas hold on every way, for concurrent requests, and after crashes.

use std::{fs, thread};

use nbd_testkit::{Cluster, ServerProcess, name_in_shard, wait_until};
use serde_json::{Value, json};

use super::Site;
use crate::support::MIB;

const ROOT: (&str, &str) = ("Authorization", "Bearer root");

impl Site {
    /// A new cluster needs a moment to reach its format level.
    fn set_quota(&self, limits: &Value) {
        let set = || self.send("root", "PATCH", "/api/v1/projects/shop", &limits.to_string());
        wait_until("the quota", || set().status == 200);
    }

    fn shop(&self) -> Value {
        let mut page = Value::Null;
        wait_until("all shards", || {
            page = self.get("shop", "/projects").json();
            page["items"].is_array() && page["missing_shards"][0].is_null()
        });
        assert_eq!(page["items"].as_array().unwrap().len(), 1, "{page}");
        page["items"][0].clone()
    }

    #[track_caller]
    fn assert_over_quota(&self, line: &str, facts: &str) {
        let output = self.exits("root", line, 3);
        assert!(output.contains(&format!("project shop has a quota of {facts}")), "{output}");
    }
}

/// Repeats a request until it has a definite answer. Returns whether the quota has allowed it.
fn post(control: &ServerProcess, path: &str, body: &Value, headers: &[(&str, &str)]) -> bool {
    let mut status = 0;
    wait_until("a definite answer", || {
        let answer = control.send("POST", &format!("/api/v1{path}"), headers, &body.to_string());
        status = answer.status;
        let is_refused = answer.body.contains("has a quota of");
        assert!(is_refused || matches!(status, 200 | 201 | 503), "{answer:?}");
        status != 503
    });
    status != 409
}

/// Creates 50 volumes of 1 MiB at once, in four shards. Returns how many the quota has allowed.
fn create_at_once(control: &ServerProcess, round: usize, meanwhile: impl FnOnce()) -> usize {
    thread::scope(|scope| {
        let creations = Vec::from_iter((0..50).map(|number| {
            let name = name_in_shard(&format!("shop/{round}-{number}"), number % 4, 4);
            scope.spawn(move || {
                let body = json!({"name": name, "size": MIB});
                post(control, "/volumes", &body, &[ROOT, ("Idempotency-Key", &name)])
            })
        }));
        meanwhile();
        creations.into_iter().map(|creation| usize::from(creation.join().unwrap())).sum()
    })
}

#[test]
fn a_quota_holds_on_every_way() {
    let site = Site::start();
    let [db, old, near, outside] =
        ["shop/db", "shop/old", "shop/near", "billing/a"].map(|it| name_in_shard(it, 0, 2));
    let far = name_in_shard("shop/far", 1, 2);
    let (port, tls) = (site.balancer.nbd_address().1, site.cluster.tls_flag("web").unwrap());
    let nbd = format!("--nbd localhost:{port} {tls}");
    let [image, backup] = ["image", "backup"].map(|it| site.cluster.directory().join(it));
    fs::write(&image, [1; 8192]).unwrap();
    let (image, backup) = (image.display(), backup.display());
    site.set_quota(&json!({"quota": 3 * MIB}));
    let create_db = format!("volume create {db} --size 1MiB --key once");
    for line in [
        "cluster set --keep-deleted 1h",
        &create_db,
        &format!("snapshot create {db} small"),
        &format!("volume grow {db} 2MiB"),
        &format!("backup {backup} {nbd}"),
        &format!("snapshot create {db} large"),
        &format!("volume rollback {db} small"),
        &format!("volume create {outside} --size 1MiB"),
        &format!("volume create {old} --size 1MiB"),
    ] {
        site.run("root", line);
    }
    site.attach("web", &old).unwrap().write(0, b"kept").unwrap();
    site.run("shop", &format!("volume rm {old} --force --yes"));
    site.run("shop", "volume create shop/filler --size 2MiB");

    let mut ways = vec![
        format!("volume grow {db} 2MiB"),
        format!("volume rollback {db} large"),
        format!("restore {backup} --overwrite {nbd}"),
        format!("restore {backup} --overwrite --discard-current {nbd}"),
    ];
    for name in [&near, &far] {
        ways.extend([
            format!("volume create {name} --size 1MiB"),
            format!("volume clone {outside} {name}"),
            format!("volume clone {db}@large {name}"),
            format!("volume rename {outside} {name}"),
            format!("volume undelete {old} --as {name}"),
            format!("import {image} {name} --create {nbd}"),
            format!("restore {backup} {db} --as {name} {nbd}"),
        ]);
    }
    ways.iter().for_each(|line| site.assert_over_quota(line, "3MiB and uses 3MiB"));
    let refusal = site.attach("web", &far).map(drop).unwrap_err().to_string();
    assert!(refusal.contains("exceed the project's quota"), "{refusal}");
    let shop = site.shop();
    assert_eq!((&shop["provisioned"], &shop["volumes"]), (&json!(3 * MIB), &json!(2)));
    assert!(shop["used"].as_u64() > Some(0), "a kept volume uses space: {shop}");

    // A quota below the use refuses only growth.
    site.exits("shop", "project set shop --quota none", 5);
    assert!(site.run("root", "project set shop --quota 1MiB").contains("growth is refused"));
    site.run("root", &create_db);
    assert!(
        site.exits("shop", "volume create shop/filler --size 1MiB", 3).contains("exists already")
    );
    site.run("shop", &format!("volume rename {db} {far}"));
    site.run("shop", &format!("snapshot create {far} later"));
    site.run("shop", &format!("volume rollback {far} small"));
    site.attach("web", &far).unwrap().write(0, b"data").unwrap();

    site.run("root", "project set shop --quota none --max-volumes 2");
    site.run("shop", &format!("volume grow {far} 1GiB"));
    site.assert_over_quota(&format!("volume undelete {old}"), "2 volumes and has 2");
    site.run("root", "volume rename shop/filler billing/filler");
    site.run("shop", &format!("volume undelete {old}"));
    let list = site.run("viewer", "project list");
    assert!(list.contains("billing") && list.contains("shop"), "{list}");
    wait_until("the event", || site.run("root", "events").contains("max-volumes to 2"));

    for line in ["shop", "shop --quota much", "shop --max-volumes 1.5", "a/b --quota 1GiB"] {
        site.exits("root", &format!("project set {line}"), 64);
    }
    let negative = r#"{"quota": -1, "max_volumes": 9}"#;
    assert_eq!(site.send("root", "PATCH", "/api/v1/projects/shop", negative).status, 422);
    assert_eq!(site.shop()["max_volumes"], 2);
}

#[test]
fn a_restore_shrinks_a_volume_at_a_full_quota() {
    let site = Site::start();
    let (port, tls) = (site.balancer.nbd_address().1, site.cluster.tls_flag("web").unwrap());
    let backup = site.cluster.directory().join("backup");
    let arguments = format!("{} --nbd localhost:{port} {tls}", backup.display());
    site.set_quota(&json!({"quota": 2 * MIB}));
    site.run("root", "volume create shop/db --size 1MiB");
    site.run("root", &format!("backup {arguments}"));
    site.run("root", "volume grow shop/db 2MiB");
    site.run("root", &format!("restore {arguments} --overwrite"));
    assert_eq!(site.shop()["provisioned"], MIB);
}

#[test]
fn creations_at_once_in_four_shards_end_exactly_at_the_quota() {
    let site = Site::of(Cluster::builder().shards(&[&["n1"], &["n2"], &["n1"], &["n2"]]));
    site.set_quota(&json!({"quota": 21 * MIB}));
    assert_eq!(create_at_once(&site.control, 0, || ()), 21);
    site.set_quota(&json!({"quota": null, "max_volumes": 22}));
    assert_eq!(create_at_once(&site.control, 1, || ()), 1);
    assert_eq!(site.shop()["provisioned"], 22 * MIB);
}

#[test]
fn a_grow_during_a_rename_stays_within_the_quota() {
    let site = Site::start();
    site.set_quota(&json!({"quota": 8 * MIB}));
    let control = &site.control;
    for round in 0..8 {
        let old = name_in_shard(&format!("old{round}"), 0, 2);
        let new = name_in_shard(&format!("shop/{round}"), round % 2, 2);
        site.run("root", &format!("volume create {old} --size 1MiB"));
        let send = |verb: &str, body: Value| {
            let path = format!("/api/v1/volumes/{old}/{verb}");
            let answer = control.send("POST", &path, &[ROOT], &body.to_string());
            assert!(matches!(answer.status, 200 | 404 | 409 | 503), "{answer:?}");
        };
        thread::scope(|scope| {
            scope.spawn(|| send("rename", json!({"name": new})));
            scope.spawn(|| send("resize", json!({"size": 9 * MIB})));
        });
    }
    assert!(site.shop()["provisioned"].as_u64().unwrap() <= 8 * MIB);
}

#[test]
fn the_volumes_of_a_split_shard_count_once() {
    let site = Site::of(Cluster::builder().shards(&[&["n1"]]));
    site.set_quota(&json!({"max_volumes": 6}));
    assert_eq!(create_at_once(&site.control, 0, || ()), 6);
    site.run("root", "cluster set --placement paused");
    wait_until("a split", || site.send("root", "POST", "/api/v1/shards/0/split", "").status == 201);
    site.set_quota(&json!({"max_volumes": 9}));
    assert_eq!(create_at_once(&site.control, 1, || ()), 3);
    assert_eq!(site.shop()["volumes"], 9);
}

mod long {
    use super::*;

    #[test]
    fn only_the_growth_of_a_project_with_a_quota_needs_other_shards() {
        let mut site = Site::of(Cluster::builder().shards(&[&["n1"], &["n2"]]));
        let [free, db, new] = ["billing/a", "shop/db", "shop/b"].map(|it| name_in_shard(it, 1, 2));
        site.set_quota(&json!({"max_volumes": 2}));
        site.run("shop", &format!("volume create {db}"));
        site.cluster.at_mut(0).kill_9();

        site.run("billing", &format!("volume create {free}"));
        site.run("billing", &format!("volume grow {free} 1MiB"));
        site.attach("web", &db).unwrap().write(0, b"data").unwrap();
        let output = site.exits("shop", &format!("volume create {new}"), 4);
        assert!(output.contains("quota of project shop while shard 0 is down"), "{output}");

        site.cluster.at_mut(0).start();
        assert_eq!(create_at_once(&site.control, 0, || ()), 1);
    }

    #[test]
    fn crashes_of_leaders_neither_exceed_nor_waste_the_quota() {
        let nodes: &[&str] = &["n1", "n2", "n3"];
        let mut site = Site::of(Cluster::builder().shards(&[nodes; 4]));
        for node in 0..nodes.len() {
            let (before, limit) = (30 * node, 30 * (node + 1));
            site.set_quota(&json!({"max_volumes": limit}));
            let Site { control, cluster, .. } = &mut site;
            let created = create_at_once(control, node, || {
                wait_until("the first new volume", || {
                    let page = control.send("GET", "/api/v1/projects", &[ROOT], "").json();
                    page["items"][0]["volumes"].as_u64() > Some(before as u64)
                });
                cluster.at_mut(node).kill_9();
            });
            cluster.at_mut(node).start();
            assert_eq!(created, 30);
            assert_eq!(site.shop()["volumes"], limit);
        }
    }
}
