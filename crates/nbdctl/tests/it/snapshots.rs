//! The commands for snapshots and schedules.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::commands::completed;
use crate::fake::{FakeApi, problem};
use crate::support::{Run, assert_golden, nbdctl, run, run_against};

const BY_ID: &str = "/snapshots/0000000000000007";

fn monday() -> Value {
    json!({"id": "0000000000000007", "name": "monday", "volume": "vol1", "export": "vol1@monday",
        "shard": 0, "size": 1 << 30, "labels": {"a": "b"}, "created": null, "automatic": false,
        "sessions": 1, "clone_count": 3, "clones": ["test1", "test2"]})
}

/// A control API in which `vol1` has the snapshot `monday`.
fn start() -> FakeApi {
    let fake = FakeApi::start();
    let page = json!({"items": [monday()], "next": null}).to_string();
    fake.script("GET /snapshots", 200, &[], &page);
    fake.script("GET /volumes/vol1/snapshots", 200, &[], &page);
    fake.script("POST /volumes/vol1/snapshots", 201, &[], &monday().to_string());
    fake.script(&format!("GET {BY_ID}"), 200, &[], &monday().to_string());
    fake.script(&format!("PATCH {BY_ID}"), 200, &[], &monday().to_string());
    fake.script(&format!("DELETE {BY_ID}"), 204, &[], "");
    fake
}

fn command(fake: &FakeApi, line: &str) -> Run {
    run_against(fake, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn each_command_sends_its_request() {
    let fake = start();
    let (create, patch) = ("POST /volumes/vol1/snapshots", format!("PATCH {BY_ID}"));
    let remove = format!("DELETE {BY_ID}?force=true&when_unused=true");
    for (line, request, body) in [
        ("snapshot create vol1 monday", create, json!({"name": "monday", "labels": {}})),
        ("snap create vol1@monday", create, json!({"name": "monday", "labels": {}})),
        ("snapshot create vol1 -l a=b", create, json!({"labels": {"a": "b"}})),
        ("snapshot list -l a=b --limit 5", "GET /snapshots?label=a%3Db&limit=5", Value::Null),
        (
            "snapshot label vol1@monday a=b -l c=d --unlabel e",
            &patch,
            json!({"labels": {"a": "b", "c": "d", "e": null}}),
        ),
        ("snapshot rm vol1@monday --force --when-unused", &remove, Value::Null),
        (
            "volume set vol1 --snapshots daily:14,hourly:24",
            "PATCH /volumes/vol1",
            json!({"labels": {}, "snapshot_schedule": "hourly:24 daily:14"}),
        ),
        (
            "volume rm vol1 --with-snapshots --force --when-unused",
            "DELETE /volumes/vol1?force=true&with_snapshots=true&when_unused=true",
            Value::Null,
        ),
    ] {
        command(&fake, line).succeeds();
        let last = fake.seen().pop().unwrap();
        assert_eq!((last.line.as_str(), last.body), (request, body), "{line}");
    }
}

#[test]
fn snapshots_are_printed_and_completed() {
    let fake = start();
    assert_golden("snapshot-list.txt", &command(&fake, "snapshot list").succeeds());
    assert_golden("snapshot-show.txt", &command(&fake, "snapshot show vol1@monday").succeeds());
    assert_eq!(command(&fake, "get snapshots vol1 -q").succeeds(), "vol1@monday\n");
    let shown = command(&fake, "snapshot show vol1@monday --json").succeeds();
    assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), monday());
    for line in ["nbdctl snapshot rm v", "nbdctl snapshot show vol1@m", "nbdctl attach vol1@"] {
        assert_eq!(completed(&fake.url(), line), ["vol1@monday"], "{line}");
    }
    assert_eq!(completed(&fake.url(), "nbdctl volume rm vol1@"), [""; 0]);
}

#[test]
fn a_repeated_command_sends_the_key_of_the_lost_response() {
    let (fake, state) = (start(), tempfile::tempdir().unwrap());
    let attempt = |status, body: &str| {
        fake.script("POST /volumes/vol1/snapshots", status, &[], body);
        let mut command = nbdctl(&["snapshot", "create", "vol1"]);
        let run = run(command.env("NBDCTL_SERVER", fake.url()).env("XDG_STATE_HOME", state.path()));
        (run, fake.seen().pop().unwrap().key.unwrap())
    };
    let (lost, taken) = (problem("unavailable", 503, "no answer"), monday().to_string());
    let (failed, first) = attempt(503, &lost);
    failed.fails(4, &["only once"]);
    attempt(401, &problem("unauthorized", 401, "revoked")).0.fails(5, &["revoked"]);
    let (repeated, second) = attempt(200, &taken);
    assert!(repeated.succeeds().contains("an earlier attempt took it"));
    assert_eq!(first, second);
    let (_, third) = attempt(503, &lost);
    assert_ne!(third, first, "the answer has ended the first request");

    let saved = std::fs::read_dir(state.path().join("cinderblock")).unwrap().next().unwrap();
    let file = std::fs::File::options().write(true).open(saved.unwrap().path()).unwrap();
    file.set_modified(std::time::SystemTime::now() - std::time::Duration::from_secs(3600)).unwrap();
    assert_ne!(attempt(503, &lost).1, third, "a later command wants a later snapshot");
    // This run has no state directory.
    let without_state = command(&fake, "snapshot create vol1");
    without_state.fails(4, &[&format!("--key {}", fake.seen().pop().unwrap().key.unwrap())]);
}

#[test]
fn an_interrupted_command_leaves_its_key_and_a_running_one_does_not_share_it() {
    let (state, silent) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let server = format!("http://{}", silent.local_addr().unwrap());
    let begin = || {
        let mut command = nbdctl(&["volume", "rollback", "vol1", "monday", "--yes"]);
        command.env("NBDCTL_SERVER", &server).env("XDG_STATE_HOME", state.path());
        let process = command.spawn().unwrap();
        let (connection, _) = silent.accept().unwrap();
        let mut lines = BufReader::new(&connection).lines().map(Result::unwrap);
        let key = lines.find(|line| line.starts_with("idempotency-key:")).unwrap();
        (process, connection, key)
    };
    let interrupt = |(mut process, _connection, key): (std::process::Child, _, String)| {
        process.kill().unwrap();
        process.wait().unwrap();
        key
    };
    let [first, simultaneous] = [begin(), begin()].map(interrupt);
    assert_ne!(first, simultaneous);
    assert_eq!(interrupt(begin()), first);
}

#[test]
fn a_selector_changes_all_volumes_with_the_label() {
    let fake = FakeApi::start();
    fake.add_volume("more", json!({"team": "a"}));
    let set = |rest| command(&fake, &format!("volume set --snapshots none --selector {rest}"));
    let changed: Value = serde_json::from_str(&set("team=a --json").succeeds()).unwrap();
    let names: Vec<_> = changed.as_array().unwrap().iter().map(|it| it["name"].clone()).collect();
    assert_eq!(names, ["db/main", "more"]);
    fake.seen();
    set("team=nobody").fails(2, &["no volume"]);
    fake.set_missing_shards(&[1]);
    set("team=a").fails(4, &["no volume was changed"]);
    assert!(fake.seen().iter().all(|request| request.line.starts_with("GET ")));
}

#[test]
fn mistakes_and_refusals_are_explained() {
    let fake = start();
    for (line, word) in [
        ("snapshot rm vol1", "VOLUME@NAME"),
        ("snapshot show @monday", "VOLUME@NAME"),
        ("snapshot show vol1@a..b", "1 to 128"),
        ("snapshot label vol1@monday", "KEY=VALUE"),
        ("volume set vol1 --snapshots yearly:1", "hourly:N"),
        ("volume rm vol1 --when-unused", "--with-snapshots"),
        ("volume set --snapshots daily:1", "NAME"),
        ("volume set vol1 --selector a=b --snapshots daily:1", "--selector"),
    ] {
        command(&fake, line).fails(64, &[word]);
    }
    assert!(fake.seen().is_empty());
    command(&fake, "snapshot rm vol1@friday").fails(2, &["friday", "nbdctl snapshot list vol1"]);
    let remove = format!("DELETE {BY_ID}");
    for (request, kind, line, hint) in [
        (remove.as_str(), "snapshot-attached", "snapshot rm vol1@monday", "--force"),
        (&remove, "snapshot-has-clones", "snapshot rm vol1@monday", "--when-unused"),
        ("DELETE /volumes/vol1", "volume-has-snapshots", "volume rm vol1", "--with-snapshots"),
    ] {
        fake.script(request, 409, &[], &problem(kind, 409, "the reason"));
        command(&fake, line).fails(3, &["the reason", hint]);
    }
}
