//! Snapshots and schedules with real replicas. All checks share one cluster.

use nbd_testkit::http::Response;
use nbd_testkit::{Cluster, ServerProcess};
use serde_json::{Value, json};

use crate::control::api::{cluster, get, name_on, wait_for};

fn send(control: &ServerProcess, method: &str, path: &str, body: &Value) -> Response {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    control.send(method, &format!("/api/v1/{path}"), &[], &body)
}

#[track_caller]
fn take(control: &ServerProcess, volume: &str, body: &Value) -> Value {
    let answer = send(control, "POST", &format!("volumes/{volume}/snapshots"), body);
    assert_eq!(answer.status, 201, "{answer:?}");
    let snapshot = answer.json();
    assert_eq!(answer.header("location").unwrap(), format!("/api/v1/{}", path_of(&snapshot)));
    snapshot
}

fn path_of(snapshot: &Value) -> String {
    format!("snapshots/{}", snapshot["id"].as_str().unwrap())
}

fn delete(control: &ServerProcess, path: &str) -> Response {
    send(control, "DELETE", path, &Value::Null)
}

#[track_caller]
fn assert_problem(answer: &Response, kind: &str, detail: &str) {
    let problem = answer.json();
    assert_eq!(problem["type"], format!("/problems/{kind}"), "{answer:?}");
    assert!(problem["detail"].as_str().unwrap().contains(detail), "{answer:?}");
}

/// The export names in all pages of a list. `path` must have a query.
fn exports(control: &ServerProcess, path: &str) -> Vec<String> {
    let (mut found, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = get(control, &format!("{path}{cursor}"));
        let items = page["items"].as_array().unwrap().iter();
        found.extend(items.map(|item| item["export"].as_str().unwrap().to_owned()));
        let Some(next) = page["next"].as_str() else { return found };
        cursor = format!("&cursor={next}");
    }
}

#[test]
fn snapshots_are_taken_listed_read_and_deleted() {
    let cluster = cluster();
    let control = crate::control::api::control(&cluster);
    lists_merge_the_shards(&control);
    retries_take_one_snapshot(&control);
    clients_keep_a_snapshot(&cluster, &control);
    clones_keep_a_snapshot(&cluster, &control);
    a_schedule_is_set_and_removed(&control);
    let reserved = send(&control, "POST", "volumes", &json!({"name": "a@b"}));
    assert_problem(&reserved, "invalid", "'@'");
}

fn lists_merge_the_shards(control: &ServerProcess) {
    let volumes = [name_on(control, 1, "a"), name_on(control, 0, "b"), name_on(control, 1, "c")];
    // The names descend, so that only the order of creation gives this list.
    for name in ["z", "y"] {
        for volume in volumes.iter().rev() {
            take(control, volume, &json!({"name": name, "labels": {"of": name}}));
        }
    }
    let named = |names: &[&str]| -> Vec<String> {
        let of_volume = |volume| names.iter().map(move |name| format!("{volume}@{name}"));
        volumes.iter().flat_map(of_volume).collect()
    };
    for limit in [1, 3, 100] {
        assert_eq!(exports(control, &format!("snapshots?limit={limit}")), named(&["z", "y"]));
    }
    assert_eq!(exports(control, "snapshots?limit=2&label=of%3Dy"), named(&["y"]));
    assert_eq!(exports(control, "snapshots?snapshot=z"), named(&["z"]));
    let first = format!("volumes/{}/snapshots?limit=1", volumes[0]);
    assert_eq!(exports(control, &first), named(&["z", "y"])[..2]);
    assert_eq!(control.get("/api/v1/volumes/none/snapshots").status, 404);

    let path = path_of(&get(control, &first)["items"][0]);
    let changed = send(control, "PATCH", &path, &json!({"labels": {"of": null, "new": "1"}}));
    assert_eq!(changed.json()["labels"], json!({"new": "1"}), "{changed:?}");
    assert_eq!(get(control, &path), changed.json());
    let volume = get(control, &format!("volumes/{}", volumes[0]));
    assert_eq!(volume["snapshots"]["count"], 2);
    assert_eq!(delete(control, &path_of(&volume)).status, 404, "a volume is no snapshot");
    assert_eq!([delete(control, &path).status, delete(control, &path).status], [204, 404]);
    take(control, &volumes[0], &json!({"name": "z"}));
}

fn retries_take_one_snapshot(control: &ServerProcess) {
    let volume = name_on(control, 0, "r");
    let path = format!("/api/v1/volumes/{volume}/snapshots");
    let post = |key, body| control.send("POST", &path, &[("Idempotency-Key", key)], body);
    // These requests take less than a second, so most of them propose the same name.
    let (unnamed, named) = (post("k1", ""), post("k2", r#"{"name":"x"}"#));
    let others = [(); 2].map(|()| take(control, &volume, &Value::Null));
    assert_ne!(others[0]["name"], others[1]["name"]);
    let name = unnamed.json()["name"].as_str().unwrap().to_owned();
    assert_eq!(name.parse::<jiff::Timestamp>().unwrap().subsec_nanosecond(), 0);
    for (first, again) in [(unnamed, post("k1", "")), (named, post("k2", r#"{"name":"x"}"#))] {
        assert_eq!((first.status, again.status), (201, 200), "{again:?}");
        assert_eq!(first.json(), again.json());
    }
    assert_problem(&post("k1", r#"{"labels":{"a":"b"}}"#), "key-reused", "key");
    assert_problem(&post("k2", r#"{"name":"y"}"#), "key-reused", "key");
    assert_problem(&post("k3", r#"{"name":"x"}"#), "snapshot-exists", "\"x\"");
    assert_eq!(
        get(control, &format!("volumes?prefix={volume}"))["items"][0]["snapshots"]["count"],
        4
    );
}

fn clients_keep_a_snapshot(cluster: &Cluster, control: &ServerProcess) {
    let volume = name_on(control, 0, "s");
    let mut writer = cluster.at(0).connect(&volume).unwrap();
    writer.write(0, &[1; 4096]).unwrap();
    let [first, _] = ["one", "two"].map(|name| take(control, &volume, &json!({"name": name})));
    writer.write(0, &[2; 4096]).unwrap();
    writer.disconnect().unwrap();
    let sessions = format!("sessions?volume={volume}");
    wait_for(control, &sessions, |page| page["items"] == json!([]));
    let connect = |name| cluster.at(0).connect(&format!("{volume}@{name}")).unwrap();
    let mut readers = ["one", "two"].map(connect);
    for reader in &mut readers {
        assert_eq!(reader.read(0, 4096).unwrap(), [1; 4096]);
    }
    assert_eq!(get(control, &sessions)["items"].as_array().unwrap().len(), 2);
    let of_first = get(control, &format!("{sessions}@one"))["items"].clone();
    assert_eq!((&of_first[0]["volume"], &of_first[1]), (&first["export"], &Value::Null));
    assert_eq!(control.get(&format!("/api/v1/{sessions}@none")).status, 404);
    let activity = get(control, "shards/0/activity");
    let row = |name: &str| {
        activity["volumes"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap()
    };
    assert_eq!(row(&volume)["snapshots"]["count"], 2);
    assert_eq!(row(&format!("{volume}@one"))["counts"]["reads"], 1);

    let path = path_of(&first);
    assert_problem(&delete(control, &path), "snapshot-attached", "1 session of");
    assert_eq!(delete(control, &format!("{path}?force=true")).status, 204);
    let remove = |query| delete(control, &format!("volumes/{volume}?{query}"));
    assert_problem(&remove("force=true"), "volume-has-snapshots", "1 snapshot");
    assert_problem(&remove("with_snapshots=true"), "volume-attached", "1 session of");
    assert_eq!(remove("with_snapshots=true&force=true").status, 204);
    assert_eq!(get(control, "snapshots?snapshot=two")["items"], json!([]));
}

fn clones_keep_a_snapshot(cluster: &Cluster, control: &ServerProcess) {
    // A deleted volume leaves a free name in the shard of the parent.
    let [volume, clone] = ["p", "q"].map(|prefix| name_on(control, 0, prefix));
    cluster.at(0).connect(&volume).unwrap().write(0, &[3; 4096]).unwrap();
    for deletes_volume in [false, true] {
        assert_eq!(delete(control, &format!("volumes/{clone}?force=true")).status, 204);
        let snapshot = take(control, &volume, &json!({"name": "base"}));
        let body = json!({"name": clone, "source": snapshot["export"]});
        assert_eq!(send(control, "POST", "volumes", &body).status, 201);
        let shown = get(control, &path_of(&snapshot));
        assert_eq!((&shown["clones"], &shown["clone_count"]), (&json!([clone]), &json!(1)));
        let path = match deletes_volume {
            true => format!("volumes/{volume}?force=true&with_snapshots=true"),
            false => format!("{}?force=true", path_of(&snapshot)),
        };
        assert_problem(&delete(control, &path), "snapshot-has-clones", &format!("{clone:?}"));
        assert_eq!(delete(control, &format!("{path}&when_unused=true")).status, 204);
        assert_eq!(get(control, "snapshots?snapshot=base")["items"], json!([]));
        assert_eq!(cluster.at(0).connect(&clone).unwrap().read(0, 4096).unwrap(), [3; 4096]);
    }
}

fn a_schedule_is_set_and_removed(control: &ServerProcess) {
    let path = format!("volumes/{}", name_on(control, 1, "t"));
    let patch = json!({"snapshot_schedule": "daily:14, hourly:24", "labels": {"a": "b"}});
    let volume = send(control, "PATCH", &path, &patch).json();
    assert_eq!(volume["snapshot_schedule"], "hourly:24 daily:14", "{volume}");
    assert_eq!(volume["labels"], patch["labels"]);
    let kept = send(control, "PATCH", &path, &json!({"description": "d"})).json();
    assert_eq!(kept["snapshot_schedule"], volume["snapshot_schedule"]);
    let cleared = send(control, "PATCH", &path, &json!({"snapshot_schedule": null}));
    assert_eq!((cleared.status, &cleared.json()["snapshot_schedule"]), (200, &Value::Null));
}
