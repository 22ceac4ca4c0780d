//! What the token of a project reaches in the control API and the console.

use nbd_testkit::{name_in_shard, wait_until};
use serde_json::Value;

use super::Site;
use crate::tls::https::flag;

/// Calls each operation as `billing`, with the names and ids of `shop`. Returns the answers.
fn walk(site: &Site, snapshot: &str, session: &str, deleted: &str) -> Vec<String> {
    let (document, mut answers) = (site.control.get("/openapi.json").json(), Vec::new());
    for (route, methods) in document["paths"].as_object().unwrap() {
        let id = match route.split('/').nth(3).unwrap() {
            "snapshots" => snapshot,
            "sessions" => session,
            "deleted-volumes" => deleted,
            _ => "flatten-shop%2Fdb",
        };
        let path = route.replace("{name}", "shop%2Fdb").replace("{id}", id).replace(['{', '}'], "");
        for (method, operation) in methods.as_object().unwrap() {
            let example = operation.pointer("/requestBody/content/application~1json/example");
            let mut body = example.map(Value::to_string).unwrap_or_default();
            if route.ends_with("/rename") || route.ends_with("/undelete") {
                body = r#"{"name": "billing/mine"}"#.to_owned();
            }
            let answer = site.send("billing", &method.to_uppercase(), &path, &body);
            let expected = match (operation["x-access"].as_str(), operation["operationId"].as_str())
            {
                (None, _) => panic!("{route} has no rule"),
                (Some("cluster" | "process" | "open"), _) | (_, Some("createVolume")) => 403,
                (_, Some("addRepository" | "startBackup" | "restoreVolume")) => 403,
                // It lacks the parameter `volume`.
                (_, Some("listBackups")) => 400,
                // The flatten of a missing volume has ended.
                (_, Some("getOperation" | "watchOperation")) => 200,
                (_, Some("cancelOperation")) => 409,
                // The example names a volume outside the project.
                (_, Some("createSnapshotGroup")) => 404,
                _ if route.contains('{') => 404,
                _ => 200,
            };
            assert_eq!(answer.status, expected, "{method} {path}: {}", answer.body);
            answers.push(answer.body);
        }
    }
    for path in
        ["/volumes?prefix=shop/", "/sessions?volume=shop/db@monday", "/events?volume=shop/db"]
    {
        answers.push(site.get("billing", path).body);
    }
    for (source, name, code) in [
        ("shop/db", "billing/a", 2),
        ("shop/db@monday", "billing/a", 2),
        ("billing/a", "shop/db", 5),
    ] {
        answers.push(site.exits("billing", &format!("volume clone {source} {name}"), code));
    }
    answers
}

#[test]
fn every_route_hides_the_volumes_of_other_projects() {
    let site = Site::start();
    let mut client = site.attach("web", "shop/db").unwrap();
    site.run("shop", "snapshot create shop/db monday");
    let [volume, snapshot, session] = ["/volumes", "/snapshots", "/sessions"]
        .map(|list| site.get("shop", list).json()["items"][0]["id"].as_str().unwrap().to_owned());
    site.run("root", "cluster set --keep-deleted 1h");
    site.run("shop", "volume create shop/old");
    site.run("shop", "volume rm shop/old");
    let deleted = site.get("shop", "/deleted-volumes").json()["items"][0]["id"].clone();
    let deleted = deleted.as_str().unwrap();
    wait_until("the event", || site.run("shop", "events").contains("volume_deleted"));
    let events = site.run("shop", "events");
    assert!(
        events.contains("shop/old") && events.contains("ci") && !events.contains("n1"),
        "{events}"
    );
    site.exits("shop", "volume undelete shop/old --as billing/a", 5);
    let forbidden = walk(&site, &snapshot, &session, deleted);

    for (page, status) in [
        ("", 303),
        ("/volumes", 200),
        ("/clients", 200),
        ("/operations", 200),
        ("/events", 200),
        ("/volumes/deleted", 200),
        ("/backups", 200),
        ("/projects", 200),
        ("/backups/jobs/add", 403),
        ("/notifications", 403),
        ("/capacity", 403),
        ("/history", 403),
        ("/nodes", 403),
        ("/shards", 403),
        ("/nodes/drain?node=n1", 403),
    ] {
        let answer = site.send("billing", "GET", &format!("/console{page}"), "");
        assert_eq!(answer.status, status, "{page}");
        assert!(!answer.body.contains("shop") && !answer.body.contains("/console/nodes"), "{page}");
    }
    let show = |token| site.send(token, "GET", "/console/volumes/show?name=shop/db", "").status;
    assert_eq!((show("shop"), show("billing")), (200, 404));
    let headers = [
        ("Authorization", "Bearer billing"),
        ("content-type", "application/x-www-form-urlencoded"),
    ];
    let delete = format!("/console/volumes/delete?name=shop/db&id={volume}");
    assert_eq!(site.control.send("POST", &delete, &headers, "force=true").status, 404);

    client.write(0, b"still attached").unwrap();
    site.run("shop", &format!("session end {session}"));
    site.run("shop", "volume rm shop/db --with-snapshots --yes");
    site.run("shop", "volume purge shop/old --yes");
    assert_eq!(walk(&site, &snapshot, &session, deleted), forbidden);
}

#[test]
fn a_token_manages_its_project_and_clones_what_it_may_read() {
    let site = Site::start();
    // The projects share a shard and their idempotency keys. `shop` sorts between the others.
    let [books, db, zoo] = ["billing/books", "shop/db", "zoo/a"].map(|it| name_in_shard(it, 0, 2));
    for (token, name) in [("billing", &books), ("shop", &db), ("root", &zoo)] {
        let options = "--label a=b --iops 500 --key k";
        site.run(token, &format!("volume create {name} {options}"));
        site.run(token, &format!("snapshot create {name} monday --key k"));
    }
    site.run("shop", &format!("snapshot create {db} friday"));
    let _others = [(); 4].map(|()| site.attach("alice", &books).unwrap());
    let _own = [(); 2].map(|()| site.attach("web", &db).unwrap());
    let list = |path: &str, field: &str| {
        let (mut found, mut cursor) = (Vec::new(), String::new());
        loop {
            let page = site.get("shop", &format!("{path}limit=1{cursor}")).json();
            found.extend(page["items"].as_array().unwrap().iter().map(|it| it[field].clone()));
            let Some(next) = page["next"].as_str() else { return found };
            cursor = format!("&cursor={next}");
        }
    };
    assert_eq!(list("/volumes?label=a%3Db&sort=-size&prefix=s&", "name"), [&*db]);
    assert_eq!(list("/snapshots?", "name"), ["monday", "friday"]);
    assert_eq!(list("/sessions?", "volume"), [&*db; 2]);
    assert_eq!(site.get("shop", "/snapshots?snapshot=monday&limit=1").json()["next"], Value::Null);

    let copy = name_in_shard("billing/copy", 1, 2);
    site.run("shop", &format!("volume grant {db} billing --read"));
    // Both snapshots of a comparison must belong to the project.
    let [own, foreign] = ["billing", "shop"].map(|token| {
        site.get(token, "/snapshots").json()["items"][0]["id"].as_str().unwrap().to_owned()
    });
    for (token, id, since, status) in [
        ("billing", &own, &own, 200),
        ("billing", &own, &foreign, 404),
        ("billing", &foreign, &own, 404),
        ("root", &own, &foreign, 200),
    ] {
        assert_eq!(
            site.get(token, &format!("/snapshots/{id}/changes?since={since}")).status,
            status
        );
    }
    let refusal = site.exits("billing", &format!("volume clone {db} {copy}"), 5);
    assert!(refusal.contains("ask its owner for a snapshot"), "{refusal}");
    site.run("billing", &format!("volume clone {books} billing/draft"));
    site.run("billing", "volume rm billing/draft --yes");
    site.run("billing", &format!("volume clone {db}@monday {copy}"));
    site.exits("billing", &format!("volume fence {db}"), 2);
    assert!(!site.get("billing", "/volumes").body.contains("shop"));
    assert!(!site.get("shop", "/snapshots").body.contains("billing"));
    assert!(!site.exits("shop", &format!("snapshot rm {db}@monday --yes"), 3).contains("billing"));

    let file = flag("file", &site.cluster.directory().join("tokens"));
    let reader = site.run("root", &format!("token create reader eye --project billing {file}"));
    wait_until("the new token", || site.get(reader.trim(), "/volumes").status == 200);
    site.exits(reader.trim(), &format!("volume show {db}"), 2);
    site.exits(reader.trim(), &format!("volume rm {copy} --yes"), 5);
    for line in [
        format!("volume grow {copy} 1MiB"),
        format!("volume set {copy} --label c=d --snapshots daily:1"),
        format!("volume set {copy} --label cinderblock/last-backup=2026-01-31T12:00:00Z"),
        format!("snapshot create {copy} base --label cinderblock/backup=1"),
        format!("volume flatten {copy}"),
        format!("volume rm {copy} --with-snapshots --yes"),
        format!("snapshot rm {books}@monday --yes"),
    ] {
        site.run("billing", &line);
    }
}

#[test]
fn a_project_lifts_only_its_own_limits() {
    let site = Site::start();
    site.run("root", "cluster upgrade");
    site.run("shop", "volume create shop/db --iops 900");
    site.run("shop", "volume set shop/db --iops 0");
    site.run("root", "volume set shop/db --iops 500");
    site.run("shop", "volume rename shop/db shop/new");
    for iops in [0, 501] {
        let refusal = site.exits("shop", &format!("volume set shop/new --iops {iops}"), 5);
        assert!(refusal.contains("limited this volume to 500 IOPS"), "{refusal}");
        assert!(!refusal.contains("admin role"), "{refusal}");
    }
    assert_eq!(site.get("shop", "/volumes/shop%2Fnew").json()["iops_limit"], 500);
    site.run("shop", "volume set shop/new --iops 100 --bandwidth 1GiB");
    site.run("shop", "volume set shop/new --iops 500 --bandwidth 0");
    site.run("root", "volume set shop/new --iops 0");
    site.run("shop", "volume set shop/new --iops 900");
}

#[test]
fn a_name_without_the_prefix_gets_the_right_name_as_advice() {
    let refusal = Site::start().exits("shop", "volume create db", 5);
    assert!(refusal.contains("shop/db") && !refusal.contains("admin role"), "{refusal}");
}
