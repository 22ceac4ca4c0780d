use nbd_testkit::{ScriptedReply as Reply, ScriptedServer};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

/// A plugin that has just started with its files in `state`.
fn start(state: &TempDir, replies: impl IntoIterator<Item = Reply>) -> Catalogue {
    start_at(state, &ScriptedServer::start(replies).url)
}

fn start_at(state: &TempDir, url: &str) -> Catalogue {
    let api = Client::new(url.parse().unwrap(), None, None).unwrap();
    Catalogue::new(api, "docker".parse().unwrap(), LastList::open(state.path().join("list")))
}

fn volume(name: &str) -> Value {
    json!({
        "name": format!("docker/{name}"), "id": "1", "shard": 0, "size": 4096, "description": "",
        "labels": {"docker/managed": "true"},
    })
}

fn db() -> Name {
    "db".parse().unwrap()
}

#[test]
fn a_known_volume_stays_until_the_cluster_denies_it() {
    let state = TempDir::new().unwrap();
    let get = |reply| start(&state, [reply]).get(&db()).map_err(|error| error.to_string());
    let known = get(Reply::ok(&volume("db"))).unwrap();
    for outage in [Reply::problem(503, "unavailable"), Reply::new(404, "proxy"), Reply::default()] {
        assert_eq!(get(outage).unwrap(), known);
    }
    assert_eq!(get(Reply::problem(404, "not-found")).unwrap_err(), "there is no volume docker/db");
    assert_eq!(get(Reply::problem(503, "unavailable")).unwrap_err(), "unavailable");
}

#[test]
fn only_a_complete_list_removes_volumes() {
    let state = TempDir::new().unwrap();
    let list = |page: Value| -> Vec<String> {
        let catalogue = start(&state, [Reply::ok(&page)]);
        catalogue.list().iter().map(|(name, _)| name.to_string()).collect()
    };
    assert_eq!(list(json!({"items": [volume("a"), volume("not/for/docker")]})), ["a"]);
    assert_eq!(list(json!({"items": [volume("b")], "missing_shards": [1]})), ["a", "b"]);
    assert_eq!(list(json!({"items": [volume("c")], "next": "unanswered"})), ["a", "b", "c"]);
    assert_eq!(list(json!({"items": [volume("b")]})), ["b"]);
}

#[test]
fn a_damaged_last_list_is_replaced() {
    let state = TempDir::new().unwrap();
    std::fs::write(state.path().join("list"), "{\"docker/").unwrap();
    let known = start(&state, [Reply::ok(&volume("db"))]).get(&db()).unwrap();
    assert_eq!(start(&state, []).get(&db()).unwrap(), known);
}

#[test]
fn creating_an_existing_volume_succeeds() {
    let state = TempDir::new().unwrap();
    let create = |kind| {
        let replies = [Reply::problem(409, kind), Reply::ok(&volume("db"))];
        start(&state, replies).create(&db(), Options::default()).map_err(|it| it.to_string())
    };
    assert_eq!(create("volume-exists"), Ok(false));
    assert_eq!(create("limit-reached").unwrap_err(), "limit-reached");
}

#[test]
fn a_removal_needs_the_label_and_the_word_of_the_cluster() {
    let state = TempDir::new().unwrap();
    let remove = |found: &Value, deletion| {
        start(&state, [Reply::ok(found), deletion]).remove(&db()).map_err(|it| it.to_string())
    };
    let mut found = volume("db");
    assert_eq!(remove(&found, Reply::new(204, "")), Ok(()));
    assert_eq!(remove(&found, Reply::problem(404, "not-found")), Ok(()));
    assert!(remove(&found, Reply::new(404, "proxy")).unwrap_err().ends_with("proxy"));
    found["labels"] = json!({});
    assert!(remove(&found, Reply::new(204, "")).unwrap_err().starts_with("Docker did not create"));
}

#[test]
fn a_silent_control_api_is_asked_only_in_the_background() {
    let state = TempDir::new().unwrap();
    let known = start(&state, [Reply::ok(&volume("db"))]).get(&db()).unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut catalogue = start_at(&state, &format!("http://{}", silent.local_addr().unwrap()));
    catalogue.api = catalogue.api.with_timeout(2 * SLOW_FAILURE);
    assert_eq!(catalogue.get(&db()).unwrap(), known);

    let replies = [json!({"items": []}), volume("new")].map(|body| Reply::ok(&body));
    let (server, new) = (ScriptedServer::start(replies), "new".parse().unwrap());
    catalogue.api = start_at(&state, &server.url).api;
    assert_eq!(catalogue.get(&db()).unwrap(), known);
    assert_eq!(catalogue.list().len(), 1);
    assert!(catalogue.get(&new).is_err() && server.requests().is_empty());
    catalogue.refresh();
    assert_eq!(catalogue.get(&new).unwrap().name, "docker/new");
}

#[test]
fn a_key_never_yields_a_plain_volume() {
    let state = TempDir::new().unwrap();
    let with_key = || Options { key: "shop".parse().ok(), ..Options::default() };
    let plain = || Reply::ok(&volume("db"));
    let existing = start(&state, [Reply::problem(409, "volume-exists"), plain()]);
    let clone = Options { from: Some("db".to_owned()), ..with_key() };
    for refused in
        [existing.create(&db(), with_key()), start(&state, [plain()]).create(&db(), clone)]
    {
        assert!(refused.unwrap_err().to_string().contains("is not encrypted"));
    }
}

#[test]
fn a_label_names_no_key_outside_the_directory() {
    for (label, is_valid) in [("shop", true), ("../shop", false), ("/etc", false), ("", false)] {
        let mut found = volume("db");
        found["labels"][ENCRYPTION_LABEL] = json!(label);
        assert_eq!(key_name(&serde_json::from_value(found).unwrap()).is_ok(), is_valid, "{label}");
    }
}
