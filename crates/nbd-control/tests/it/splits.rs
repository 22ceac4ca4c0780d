//! Splits. The fake has no map, so the control API learns of a split only from the old shard.

use std::time::Duration;

use nbd_model::name_hash;
use nbd_rpc::v1;
use serde_json::{Value, json};

use crate::fake::{Fixture, Mode};
use crate::lists::names;

/// One shard with 24 volumes, and their names.
fn filled() -> (Fixture, Vec<String>) {
    let fixture = Fixture::new(1, &[]);
    let names: Vec<_> = (0..24).map(|number| format!("v{number:02}")).collect();
    for name in &names {
        assert_eq!(fixture.post("/api/v1/volumes", &json!({"name": name}).to_string()).status, 201);
    }
    (fixture, names)
}

fn split(fixture: &Fixture, parent: u32, new: u32) {
    fixture.world.lock().split(parent, new, &[]);
}

/// A name whose hash is in this quarter of all hashes.
fn in_quarter(names: &[String], quarter: u64) -> &str {
    names.iter().find(|name| name_hash(name.as_bytes()) >> 62 == quarter).unwrap()
}

fn shard_of(fixture: &Fixture, name: &str) -> Value {
    fixture.get(&format!("/api/v1/volumes/{name}")).json()["shard"].clone()
}

fn column(page: &Value, field: &str) -> Value {
    page["items"].as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

#[test]
fn a_name_leads_through_several_splits_and_waits_for_the_new_shard() {
    let (fixture, all) = filled();
    split(&fixture, 0, 2);
    split(&fixture, 2, 5);
    fixture.shard_mode(5, Mode::NotHosted);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_millis(300));
            fixture.shard_mode(5, Mode::Serve);
        });
        assert_eq!(shard_of(&fixture, in_quarter(&all, 3)), 5);
    });
    assert_eq!([0, 2].map(|quarter| shard_of(&fixture, in_quarter(&all, quarter))), [0, 2]);
}

#[test]
fn a_redirect_leads_to_a_volume_that_has_left_its_name() {
    let (fixture, all) = filled();
    let name = in_quarter(&all, 0);
    fixture.world.lock().split(0, 1, &[name]);
    let resized =
        fixture.post(&format!("/api/v1/volumes/{name}/resize"), r#"{"size": 4398046511104}"#);
    assert_eq!((resized.status, &resized.json()["shard"]), (200, &json!(1)));
}

#[test]
fn pages_have_each_volume_once_although_shards_split_between_them() {
    let (fixture, all) = filled();
    let (mut listed, mut cursor) = (Vec::new(), String::new());
    for (parent, new) in [(0, 2), (2, 3), (0, 7), (7, 8)] {
        split(&fixture, parent, new);
        let page = fixture.get(&format!("/api/v1/volumes?limit=6{cursor}")).json();
        listed.extend(column(&page, "name").as_array().unwrap().clone());
        cursor = format!("&cursor={}", page["next"].as_str().unwrap_or_default());
    }
    assert_eq!(listed, all);
}

#[test]
fn a_list_finds_the_earlier_split_that_a_look_up_has_skipped() {
    let (fixture, all) = filled();
    split(&fixture, 0, 1);
    split(&fixture, 0, 2);
    assert_eq!(shard_of(&fixture, in_quarter(&all, 1)), 2);
    assert_eq!(names(&fixture, "", 100), all);
}

#[test]
fn each_request_about_all_shards_finds_a_new_one() {
    let (fixture, all) = filled();
    split(&fixture, 0, 2);
    let shards = fixture.get("/api/v1/shards").json();
    assert_eq!(
        (column(&shards, "shard"), column(&shards, "parent")),
        (json!([0, 2]), json!([null, 0]))
    );
    assert_eq!(fixture.get("/api/v1/shards/2").status, 200);
    assert_eq!(fixture.get("/api/v1/shards/1").status, 404);
    split(&fixture, 2, 3);
    let cluster = fixture.get("/api/v1/cluster").json();
    assert_eq!((&cluster["shards"], &cluster["volumes"]), (&json!(3), &json!(all.len())));
    split(&fixture, 0, 4);
    assert_eq!(column(&fixture.get("/api/v1/activity").json(), "shard"), json!([0, 2, 3, 4]));
    split(&fixture, 4, 500);
    assert_eq!(fixture.post("/api/v1/nodes/a/cordon", "").status, 200);
    assert!(fixture.world.lock().shards.values().all(|shard| shard.cordoned.contains("a")));
    assert!(fixture.get("/console").body.contains(r#"href="/console/shards?shard=500""#));
    assert!(fixture.get("/console/shards").body.contains("split from shard 4"));
}

#[test]
fn a_session_ends_in_the_shard_to_which_it_has_moved() {
    let (fixture, all) = filled();
    let (id, name) = (7_u128.to_be_bytes().to_vec().into(), in_quarter(&all, 3).to_owned());
    let session = v1::SessionView { id, name, ..Default::default() };
    fixture.world.lock().shards.get_mut(&0).unwrap().sessions.insert(7, session);
    split(&fixture, 0, 1);
    assert_eq!(column(&fixture.get("/api/v1/sessions").json(), "shard"), json!([1]));
    split(&fixture, 1, 2);
    let end = || fixture.send("DELETE", &format!("/api/v1/sessions/{:032x}?shard=1", 7), &[], "");
    assert_eq!([end().status, end().status], [204, 404]);
}

#[test]
fn the_id_of_an_unknown_shard_is_missing_only_if_all_shards_say_so() {
    let (fixture, _) = filled();
    let status = || fixture.get("/api/v1/snapshots/0000000900000001").status;
    assert_eq!(status(), 404);
    fixture.shard_mode(0, Mode::NoLeader);
    assert_eq!(status(), 503);
}

#[test]
fn a_split_answers_with_the_new_shard_or_the_reason() {
    let (fixture, _) = filled();
    fixture.world.lock().next_shard = Some(3);
    let answer = fixture.post("/api/v1/shards/0/split", "");
    assert_eq!((answer.status, answer.header("location")), (201, Some("/api/v1/shards/3")));
    let new = answer.json();
    assert_eq!(
        [&new["shard"], &new["parent"], &new["leader"]],
        [&json!(3), &json!(0), &json!("a")]
    );
    fixture.world.lock().shards.get_mut(&3).unwrap().volumes.clear();
    let refusal = fixture.post("/api/v1/shards/3/split", "");
    assert!(refusal.status == 409 && refusal.body.contains("two families"), "{refusal:?}");
    assert_eq!(fixture.post("/api/v1/shards/1/split", "").status, 404);
}

#[test]
fn a_split_without_an_answer_is_not_repeated() {
    let (fixture, _) = filled();
    fixture.world.lock().next_shard = Some(1);
    fixture.shard_mode(0, Mode::LoseSecond);
    let answer = fixture.post("/api/v1/shards/0/split", "");
    assert!(answer.status == 503 && answer.body.contains("may have been done"), "{answer:?}");
    assert_eq!(fixture.world.lock().shards.len(), 2);
}
