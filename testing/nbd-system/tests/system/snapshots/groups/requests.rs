//! The commands, routes and forms, and their answers to bad input.

use nbd_testkit::wait_until;
use serde_json::json;

use super::{GROUPS, Site, named};
use crate::views::assert_shows;

#[test]
fn a_group_is_taken_once_and_deleted_as_a_whole() {
    let site = Site::start();
    site.write(1);
    let line = "monday LOG DATA --label why=test --key once";
    let id = site.take(line);
    site.write(2);
    site.shows(&format!("snapshot group {line}"), 0, &format!("group {id} already exists"));
    site.run("snapshot create DATA alone");
    let listed = site.json(&format!("snapshot list --group {id}"));
    assert_eq!(listed, site.get(&format!("/{id}")).json()["snapshots"]);
    let facts = json!([listed[0]["shard"], listed[1]["shard"], listed[1]["labels"], listed[2]]);
    assert_eq!(facts, json!([0, 1, {"why": "test"}, null]));
    site.shows("snapshot show LOG@monday", 0, &format!("Group: {id}"));
    site.shows("snapshot groups", 0, "complete 2/2 DATA,LOG");

    let remove = format!("snapshot rm --group {id}");
    site.run("volume clone LOG@monday copy");
    site.shows(&remove, 3, "clones need \"LOG@monday\"");
    let _reader = site.attach("LOG@monday");
    site.shows(&format!("{remove} --when-unused"), 3, "attached to \"LOG@monday\"");
    assert_eq!(site.read("DATA@monday LOG@monday"), [1, 1]);
    site.shows(&format!("{remove} --when-unused --force"), 0, "LOG@monday deleted");
    site.assert_snapshots("DATA@alone");
    site.shows(&remove, 2, "no snapshot group");
    assert_eq!(site.read("copy"), [1]);

    wait_until("the last event", || site.run("events").contains("snapshot_group_deleted"));
    let events = site.run("events");
    for kind in ["snapshot_group_created", "snapshot_created"] {
        assert_eq!(events.matches(kind).count(), 1, "{events}");
    }
}

#[test]
fn lists_have_pages_and_show_incomplete_groups() {
    let site = Site::start();
    site.run("volume create other --size 1MiB");
    let ids = ["x", "y", "z"].map(|name| site.take(&format!("{name} --selector app=shop")));
    let first = site.get("?limit=2").json();
    let last = site.get(&format!("?limit=2&cursor={}", first["next"].as_str().unwrap())).json();
    let mut sorted = ids.clone();
    sorted.sort();
    let found = [&first["items"][0], &first["items"][1], &last["items"][0]].map(|it| &it["id"]);
    assert_eq!(json!([found, last["next"]]), json!([sorted, null]));

    site.run("snapshot label LOG@y checked=yes");
    let whole = site.get(&format!("/{}", ids[1])).json();
    for query in ["?label=checked%3Dyes", "?snapshot=y"] {
        assert_eq!(site.get(query).json()["items"], json!([whole]));
    }
    site.run("snapshot rm DATA@x");
    site.shows("snapshot groups", 0, "incomplete 1/2 LOG");
    site.shows(&format!("snapshot list --group {}", ids[0]), 0, "it has 1 of 2 snapshots");
    site.run(&format!("snapshot rm --group {}", ids[0]));
    site.assert_snapshots("DATA@y DATA@z LOG@y LOG@z");
}

#[test]
fn bad_input_changes_nothing() {
    let site = Site::start();
    site.run("snapshot create LOG taken");
    let many = Vec::from_iter((0..65).map(|number| format!("v{number}")));
    for (body, status, text) in [
        (json!({"name": "s"}), 422, "got 0 names"),
        (json!({"name": "s", "volumes": [], "selector": {}}), 422, "got 0 names"),
        (json!({"name": "s", "volumes": many}), 422, "got 65 names"),
        (json!({"name": "s", "volumes": ["DATA", "LOG", "DATA"]}), 422, "named twice"),
        (json!({"name": "s", "volumes": [""]}), 422, "a name has"),
        (json!({"name": "s", "volumes": "DATA"}), 422, "a list of names"),
        (json!({"name": "s", "volumes": ["DATA"], "selector": {"a": "b"}}), 422, "combined"),
        (json!({"name": "s", "selector": {"app": "none"}}), 422, "no volume has"),
        (json!({"name": "s", "selector": {"a b": "c"}}), 422, "/selector/a b"),
        (json!({"volumes": ["DATA"]}), 422, "is required"),
        (json!({"name": "ro", "volumes": ["DATA"]}), 422, "/name"),
        (json!({"name": "s", "volumes": ["DATA"], "volume_ids": {"LOG": "1"}}), 422, "not among"),
        (json!({"name": "s", "volumes": ["DATA"], "volume_ids": {"DATA": "1"}}), 404, "another"),
        (json!({"name": "s", "volumes": ["DATA", "missing"]}), 404, "missing"),
        (json!({"name": "s", "volumes": ["DATA", "LOG@taken"]}), 404, "no volume"),
        (json!({"name": "s", "volume": ["DATA"]}), 400, "unknown field"),
        (json!({"name": "taken", "volumes": ["DATA", "LOG"]}), 409, "snapshot-exists"),
    ] {
        let answer = site.post(&body, &[]);
        assert!(answer.status == status && answer.body.contains(text), "{body}: {answer:?}");
    }
    for line in [
        "group s",
        "group s DATA DATA",
        "group s DATA --selector app=shop",
        "group s --selector app=web --selector app=shop",
        "list --group monday",
        "rm LOG@taken --group 0000000000000001",
    ] {
        site.shows(&format!("snapshot {line}"), 64, "");
    }

    let (key, body) = ([("Idempotency-Key", "k")], json!({"name": "taken", "volumes": ["DATA"]}));
    assert_eq!([(); 2].map(|()| site.post(&body, &key).status), [201, 200]);
    let reused = site.post(&json!({"name": "taken", "volumes": ["DATA", "LOG"]}), &key);
    assert_shows(&reused.body, &["key-reused"]);
    // To a node, the id 0 means all groups.
    for id in ["0000000000000000", "0000000000000001", "x"] {
        assert_eq!(site.operator.0.send("DELETE", &format!("{GROUPS}/{id}"), &[], "").status, 404);
    }
    site.assert_snapshots("DATA@taken LOG@taken");
}

#[test]
fn a_selector_takes_up_to_64_volumes_and_no_deleted_claim() {
    let site = Site::start();
    for number in 2..65 {
        let body = json!({"name": format!("v{number}"), "labels": {"app": "shop"}}).to_string();
        assert_eq!(site.operator.0.send("POST", "/api/v1/volumes", &[], &body).status, 201);
    }
    site.shows("snapshot group s --selector app=shop", 64, "more than 64 volumes");
    site.run("volume rm v64");
    let labels = "--label app=shop --label cinderblock/deleted=true";
    for claim in ["claim-1", "claim-2"] {
        site.run(&format!("volume create {claim} --size 4KiB {labels}"));
    }
    let id = site.take("s --selector app=shop");
    site.shows("snapshot groups", 0, "complete 64/64");
    site.run(&format!("snapshot rm --group {id}"));
    site.assert_snapshots("");
}

#[test]
fn the_console_takes_and_shows_a_group() {
    let site = Site::start();
    let selected = ["DATA", "LOG"].map(|name| {
        let volume = site.json(&format!("volume show {name}"));
        named(&format!("selected={}%20{name}", volume["id"].as_str().unwrap()))
    });
    let form = format!("/volumes/selected/snapshot?{}", selected.join("&"));
    let page = site.operator.page(&format!("{form}&name=s&together=true"));
    assert_shows(&page, &[&named("snapshot group s DATA LOG")]);
    let submit = |fields: &str| {
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        let fields = format!("together=true&{fields}");
        site.operator.0.send("POST", &format!("/console{form}"), &headers, &fields).status
    };
    assert_eq!(["name=s&key=1", "name=s&key=1", "name=s&key=2"].map(submit), [303, 303, 409]);
    let groups = site.json("snapshot groups");
    let link = format!("/volumes/snapshots/group?id={}", groups[0]["id"].as_str().unwrap());
    assert_shows(&site.operator.page(&named("/volumes/show?name=LOG")), &[&link]);
    assert_shows(&site.operator.page(&link), &[&named("DATA@s"), &named("LOG@s")]);

    site.run("volume rm LOG --with-snapshots");
    site.run("volume create LOG");
    assert_eq!(submit("name=later&key=3"), 404);
    assert_shows(&site.operator.page(&link), &["incomplete"]);
}
