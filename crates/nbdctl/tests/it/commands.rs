//! The requests that commands send, and the output that they print.

use std::io::Write as _;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::fake::{FakeApi, problem};
use crate::support::{nbdctl, run, run_against};

/// Asserts that exactly one request was sent, and returns it.
#[track_caller]
fn only_request(fake: &FakeApi) -> crate::fake::RecordedRequest {
    let seen = fake.seen();
    assert_eq!(seen.len(), 1, "{seen:?}");
    seen[0].clone()
}

/// Like [`only_request`], but ignores the requests that only read.
#[track_caller]
fn only_change(fake: &FakeApi) -> crate::fake::RecordedRequest {
    let mut seen = fake.seen();
    seen.retain(|request| !request.line.starts_with("GET "));
    assert_eq!(seen.len(), 1, "{seen:?}");
    seen.remove(0)
}

#[test]
fn volumes_are_created() {
    let fake = FakeApi::start();
    let words = "volume create a/b --size 10GiB --description x --label k=v=w --label l=";
    let text = run_against(&fake, &words.split(' ').collect::<Vec<_>>()).succeeds();
    assert_eq!(text, "a/b created: 10GiB, on shard 1\n");
    let seen = only_change(&fake);
    assert_eq!(seen.line, "POST /volumes");
    assert_eq!(
        seen.body,
        json!({"name": "a/b", "size": 10_u64 << 30, "description": "x",
            "labels": {"k": "v=w", "l": ""}})
    );
    let text = run_against(&fake, &["volume", "create", "c", "--key", "order-1"]).succeeds();
    assert_eq!(text, "c created: 1GiB, on shard 1\n");
    let seen = only_change(&fake);
    assert_eq!(seen.key.as_deref(), Some("order-1"));
    // No size is sent, so the cluster's default applies.
    assert_eq!(seen.body, json!({"name": "c", "description": "", "labels": {}}));
    let again = run_against(&fake, &["volume", "create", "c", "--key", "order-1"]).succeeds();
    assert_eq!(again, "c already exists: 1GiB, on shard 1\n");
    run_against(&fake, &["volume", "create", "d", "--key", "order-1"]).fails(3, &["key was used"]);
    run_against(&fake, &["volume", "create", "c"])
        .fails(3, &["error: there is a volume c already\n"]);
}

#[test]
fn volumes_are_listed_page_by_page() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["volume", "list", "--sort=size", "--reverse"]).succeeds();
    assert_eq!(text.lines().count(), 4, "{text}");
    let seen: Vec<String> = fake.seen().into_iter().map(|seen| seen.line).collect();
    assert_eq!(
        seen,
        ["GET /volumes?sort=-size&limit=1000", "GET /volumes?sort=-size&limit=1000&cursor=2"]
    );
    let text = run_against(&fake, &["volume", "list", "--limit=1"]).succeeds();
    assert_eq!(text.lines().count(), 2, "{text}");
    assert_eq!(only_request(&fake).line, "GET /volumes?sort=name&limit=1");
    let text = run_against(&fake, &["volume", "list", "--limit=3", "-o", "json"]).succeeds();
    assert_eq!(serde_json::from_str::<Vec<serde_json::Value>>(&text).unwrap().len(), 3);
    let text = run_against(&fake, &["volume", "list", "--prefix=db/", "--label=team=a"]).succeeds();
    assert!(text.contains("db/main") && text.lines().count() == 2, "{text}");
}

#[test]
fn names_and_labels_are_escaped() {
    let fake = FakeApi::start();
    fake.add_volume("a\x1b[2J", json!({"k": "v\u{202e}\x07"}));
    let text = run_against(&fake, &["volume", "list"]).succeeds();
    assert!(text.contains(r#""a\u{1b}[2J""#) && text.contains(r"k=v\u{202e}\u{7}"), "{text}");
    assert!(!text.contains(['\x1b', '\x07', '\u{202e}']), "{text:?}");
}

#[test]
fn volumes_grow_and_shrink_on_purpose_only() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["volume", "grow", "vol1", "2GiB"]).succeeds();
    assert_eq!(text, "vol1 has 2GiB\n");
    assert_eq!(only_change(&fake).body, json!({"size": 2_u64 << 30, "force": false}));
    let text = run_against(&fake, &["volume", "grow", "vol1", "+512MiB"]).succeeds();
    assert_eq!(text, "vol1 has 2.5GiB\n");
    // A relative size never shrinks the volume, even after a concurrent resize.
    fake.seen();
    run_against(&fake, &["volume", "grow", "vol1", "+1MiB", "--shrink-and-lose-data"]).succeeds();
    assert_eq!(only_change(&fake).body["force"], json!(false));
    let refused = run_against(&fake, &["volume", "grow", "vol1", "1MiB"]);
    refused.fails(3, &["would become smaller", "hint: --shrink-and-lose-data"]);
    let words = ["volume", "grow", "vol1", "1MiB", "--shrink-and-lose-data"];
    assert_eq!(run_against(&fake, &words).succeeds(), "vol1 has 1MiB\n");
    run_against(&fake, &["volume", "grow", "vol1", "1.1GiB"]).fails(64, &["whole number of bytes"]);
    let huge = run_against(&fake, &["volume", "grow", "vol1", "+16383PiB"]);
    assert!(huge.code == 0 && huge.err.contains("space for only 40GiB more of vol1"), "{huge:?}");
    run_against(&fake, &["volume", "grow", "vol1", "+16383PiB"])
        .fails(1, &["exceeds the maximum volume size"]);
}

// Goal: a number that means MiB in rbd does not erase a volume, and real byte counts work.
#[test]
fn a_shrink_needs_a_unit_if_the_number_looks_like_mib() {
    let fake = FakeApi::start();
    let resize = |from: u64, to: &str, flag: &str| {
        fake.set_size("vol1", from);
        run_against(&fake, &["resize", "vol1", "--size", to, flag])
    };
    for (from, to) in [(10 << 30, "4096"), (1 << 30, "20480"), (1 << 40, "2097152")] {
        resize(from, to, "--allow-shrink").fails(64, &[&format!("{to}MiB"), &format!("{to}B")]);
        assert_eq!(only_request(&fake).line, "GET /volumes/vol1");
    }
    run_against(&fake, &["resize", "vol1", "20480"]).fails(3, &["means bytes: 20KiB"]);
    for (from, to, flag, size) in [
        (10 << 30, "1048576", "--allow-shrink", "1MiB"),
        (64 << 40, "1073741824", "--allow-shrink", "1GiB"),
        (10 << 30, "4096B", "--allow-shrink", "4KiB"),
        (4096, "8192", "--allow-shrink", "8KiB"),
        (10 << 30, "4096", "--shrink-and-lose-data", "4KiB"),
    ] {
        assert_eq!(resize(from, to, flag).succeeds(), format!("vol1 has {size}\n"));
    }
}

// Goal: repeating a command after a lost response applies the change only once.
#[test]
fn a_repeated_command_makes_its_change_once() {
    let fake = FakeApi::start();
    let state = tempfile::TempDir::new().unwrap();
    let grow = || {
        let mut command = nbdctl(&["volume", "grow", "vol1", "+1GiB"]);
        run(command.env("NBDCTL_SERVER", fake.url()).env("XDG_STATE_HOME", state.path()))
    };
    let lost = problem("unavailable", 503, "no answer. The change may still happen");
    fake.script("POST /volumes/vol1/resize", 503, &[], &lost);
    grow().fails(4, &["may still happen"]);
    // Test both cases: the lost request was applied, or was not.
    fake.forget("POST /volumes/vol1/resize");
    for size in [1_u64 << 30, 2 << 30] {
        fake.script("POST /volumes/vol1/resize", 503, &[], &lost);
        grow().fails(4, &["may still happen"]);
        fake.forget("POST /volumes/vol1/resize");
        fake.set_size("vol1", size);
        assert!(grow().succeeds().starts_with("vol1 has 2GiB"), "from {size}");
        fake.set_size("vol1", 1 << 30);
    }
    // After a success, the same command grows the volume again.
    grow().succeeds();
    assert_eq!(grow().succeeds(), "vol1 has 3GiB\n");

    let create = |size: &str| run_against(&fake, &["volume", "create", "new", "--size", size]);
    create("1GiB").succeeds();
    create("1GiB").fails(3, &["there is a volume new already"]);
    fake.set_unused("new");
    assert_eq!(create("1GiB").succeeds(), "new already exists: 1GiB, on shard 1\n");
    create("2GiB").fails(3, &["there is a volume new already"]);
}

// Goal: the command forms of docker, kubectl, rbd and lsblk work.
#[test]
fn words_of_other_tools_are_understood() {
    let fake = FakeApi::start();
    for (words, line) in [
        ("volume ls", "GET /volumes?sort=name&limit=1000"),
        ("volumes get", "GET /volumes?limit=1000"),
        ("ls", "GET /volumes?sort=name&limit=1000"),
        ("get volumes", "GET /volumes?limit=1000"),
        ("volume inspect vol1", "GET /volumes/vol1"),
        ("describe volume vol1", "GET /volumes/vol1"),
        ("info vol1", "GET /volumes/vol1"),
        ("volume get vol1", "GET /volumes/vol1"),
        ("get nodes --no-headers", "GET /nodes"),
        ("node describe nbd-1-1", "GET /nodes/nbd-1-1"),
        ("shards ls --format json", "GET /shards"),
        ("session ls -o wide", "GET /sessions?limit=1000"),
        ("operations ls -J", "GET /operations?backups=true"),
        ("cordon nbd-1-1", "POST /nodes/nbd-1-1/cordon"),
        ("drain nbd-1-1 --json", "POST /nodes/nbd-1-1/drain"),
        ("volume create -s 10Gi a", "POST /volumes"),
        ("resize --size 20G a", "POST /volumes/a/resize"),
        ("volume resize a 1G --allow-shrink", "POST /volumes/a/resize?partial=true"),
        ("volume delete a", "DELETE /volumes/a"),
        ("--no-headers get nodes", "GET /nodes"),
        ("create b -l team=a", "POST /volumes"),
        ("volume rm -f b", "DELETE /volumes/b?force=true"),
        ("rm vol1", "DELETE /volumes/vol1"),
    ] {
        fake.seen();
        run_against(&fake, &words.split(' ').collect::<Vec<_>>()).succeeds();
        assert_eq!(fake.seen()[0].line, line, "{words}");
    }
    let text = run_against(&fake, &["volume", "list", "--no-headers"]).succeeds();
    assert!(text.starts_with("db/main"), "{text}");
    let json = run_against(&fake, &["volume", "list", "--json"]).succeeds();
    assert!(json.starts_with('['), "{json}");
}

#[test]
fn lists_can_show_only_names() {
    let fake = FakeApi::start();
    for (words, names) in [
        ("volume ls -q", "db/main\ngröße\nvol1\n"),
        ("volume list --prefix=none --quiet", ""),
        ("get nodes -o name", "nbd-1-1\nnbd-1-2\n"),
        ("shard list --output=name", "0\n1\n"),
    ] {
        let text = run_against(&fake, &words.split(' ').collect::<Vec<_>>()).succeeds();
        assert_eq!(text, names, "{words}");
    }
}

#[test]
fn labels_are_set_and_removed() {
    let fake = FakeApi::start();
    let words = ["volume", "set", "db/main", "--label", "tier=silver", "--unlabel", "team"];
    let text = run_against(&fake, &words).succeeds();
    assert_eq!(text, "db/main changed; its labels: tier=silver\n");
    let seen = only_request(&fake);
    assert_eq!(seen.line, "PATCH /volumes/db%2Fmain");
    assert_eq!(seen.body, json!({"labels": {"tier": "silver", "team": null}}));
    run_against(&fake, &["volume", "set", "vol1", "--description="]).succeeds();
    assert_eq!(only_request(&fake).body, json!({"description": "", "labels": {}}));
    run_against(&fake, &["volume", "set", "vol1"]).fails(64, &["--description"]);
}

#[test]
fn traces_are_requested() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["volume", "trace", "db/main", "--requests", "5"]).succeeds();
    let expected = "db/main: the next 5 requests of its client will be traced\n\
                http://jaeger/search?service=nbd-replica\n";
    assert_eq!(text, expected);
    let seen = only_request(&fake);
    assert_eq!(
        (seen.line.as_str(), seen.body),
        ("POST /volumes/db%2Fmain/trace", json!({"requests": 5}))
    );
    let text = run_against(&fake, &["volume", "trace", "vol1"]).succeeds();
    assert!(text.starts_with("no client is attached to vol1"), "{text}");
    assert_eq!(only_request(&fake).body, json!({"requests": 10}));
    run_against(&fake, &["volume", "trace", "vol1", "--requests=0"]).fails(64, &["--requests"]);
    run_against(&fake, &["volume", "trace", "vol1", "--requests=1001"]).fails(64, &["--requests"]);
}

#[test]
fn volumes_are_deleted() {
    let fake = FakeApi::start();
    run_against(&fake, &["volume", "rm", "db/main"]).fails(3, &["attached to db/main", "--force"]);
    assert!(fake.has("db/main"));
    let text = run_against(&fake, &["volume", "rm", "--force", "db/main"]).succeeds();
    assert_eq!(text, "db/main deleted\n");
    // One failure does not stop the other deletions.
    let run = run_against(&fake, &["volume", "rm", "gone", "vol1"]);
    assert_eq!((run.code, run.out.as_str()), (2, "vol1 deleted\n"));
    assert_eq!(run.err, "error: gone: there is no volume gone\n");
    run_against(&fake, &["volume", "rm", "gone", "-o", "json"]).fails(2, &["no volume gone"]);
}

#[test]
fn sessions_end() {
    let fake = FakeApi::start();
    let id = "00000000000000000000000000000abc";
    let text = run_against(&fake, &["session", "end", id, "--shard=0"]).succeeds();
    assert_eq!(text, format!("{id} ended\n"));
    assert_eq!(only_request(&fake).line, format!("DELETE /sessions/{id}?shard=0"));
    run_against(&fake, &["session", "end", "abc"]).fails(2, &["no DELETE /sessions/abc"]);
    // One failure does not keep the other sessions from ending.
    let run = run_against(&fake, &["session", "end", "abc", id]);
    assert_eq!((run.code, run.out), (2, format!("{id} ended\n")));
    assert!(run.err.starts_with("error: abc: there is no"), "{}", run.err);
    fake.seen();
    run_against(&fake, &["session", "list", "--volume=a b", "--shard=1"]).succeeds();
    assert_eq!(only_request(&fake).line, "GET /sessions?volume=a%20b&shard=1&limit=1000");
}

#[test]
fn a_split_names_the_new_shard_and_is_sent_once() {
    let fake = FakeApi::start();
    run_against(&fake, &["shard", "split", "1"]).fails(4, &["`nbdctl shard list` before"]);
    assert!(only_request(&fake).line.ends_with("/shards/1/split"));
    let text = run_against(&fake, &["shard", "split", "0"]).succeeds();
    assert_eq!(text, "shard 0 split: the new shard 2 has 1 volume\n");
    let text = run_against(&fake, &["shard", "split", "0", "--output=json"]).succeeds();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap()["parent"], 0);
}

#[test]
fn shards_are_changed() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["shard", "transfer", "0", "nbd-1-2"]).succeeds();
    assert_eq!(text, "shard 0 is led by nbd-1-2\n");
    assert_eq!(only_request(&fake).body, json!({"node": "nbd-1-2"}));
    run_against(&fake, &["shard", "transfer", "0"]).succeeds();
    assert_eq!(only_request(&fake).body, json!({}));
    let text = run_against(&fake, &["shard", "add", "0", "nbd-1-4", "--grpc=h:1"]).succeeds();
    assert_eq!(
        text,
        "add-0-4 running: fetching chunks\nTo watch it: nbdctl operation watch add-0-4\n"
    );
    assert_eq!(only_request(&fake).body, json!({"node": "nbd-1-4", "grpc": "h:1"}));
    let text = run_against(&fake, &["shard", "remove", "0", "3"]).succeeds();
    assert_eq!(text, "replica 3 of shard 0 removed\n");
    run_against(&fake, &["shard", "remove", "0", "9"]).fails(2, &["/members/9"]);
}

#[test]
fn wait_shows_the_progress() {
    let fake = FakeApi::start();
    let run = run_against(&fake, &["shard", "replace", "0", "2", "nbd-1-4", "--wait"]);
    assert_eq!((run.code, run.out.as_str()), (0, "replace-0-2-4 done: all is there\n"), "{run:?}");
    assert_eq!(
        run.err,
        "replace-0-2-4: [....................]   0%  0 of 100MiB, 100s left  fetching chunks\n\
         replace-0-2-4: [#########...........]  45%  45MiB of 100MiB, 55s left  fetching chunks\n"
    );
    let run = run_against(&fake, &["node", "drain", "nbd-1-1", "--wait", "-o", "json"]);
    let end: serde_json::Value = serde_json::from_str(&run.out).unwrap();
    assert_eq!((run.code, &end["state"]), (0, &json!("done")), "{run:?}");
    // A cancelled operation exits with code 1.
    let run = run_against(&fake, &["operation", "watch", "resync-0-3"]);
    assert_eq!((run.code, run.out.as_str()), (1, "resync-0-3 ended: it was cancelled\n"));
    let run = run_against(&fake, &["operation", "watch", "add-0-4", "-o", "json"]);
    assert_eq!((run.code, run.out.lines().count(), run.err.as_str()), (0, 3, ""));
    run_against(&fake, &["operation", "watch", "add-9-9"]).fails(2, &["add-9-9"]);
}

#[test]
fn a_broken_stream_is_reopened() {
    let fake = FakeApi::start();
    // The stream breaks after the first event, until the test replaces the response.
    let line = "GET /operations/drain-x/events";
    let event = |state: &str| {
        let operation = json!({"id": "drain-x", "kind": "drain", "state": state, "message": "m",
            "cancellable": false});
        format!("data: {operation}\n\n")
    };
    let kind = [("content-type", "text/event-stream")];
    fake.script(line, 200, &kind, &format!("{}data: {{\"id", event("running")));
    let watch = ["operation", "watch", "drain-x"];
    let mut child = nbdctl(&watch)
        .env("NBDCTL_SERVER", fake.url())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    while fake.seen().is_empty() {
        assert!(child.try_wait().unwrap().is_none());
        std::thread::sleep(Duration::from_millis(5));
    }
    fake.script(line, 200, &kind, &event("done"));
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "drain-x done: m\n");
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn watch_reports_temporary_problems_and_continues() {
    let fake = FakeApi::start();
    let line = "GET /operations/drain-x/events";
    let event = |state: &str| {
        let operation = json!({"id": "drain-x", "kind": "drain", "state": state, "message": "m",
            "cancellable": false});
        format!("event: operation\ndata: {operation}\n\n")
    };
    let kind = [("content-type", "text/event-stream")];
    let trouble =
        |status, kind| format!("event: problem\ndata: {}\n\n", problem(kind, status, "so it is"));
    let unknown = "event: weather\ndata: fine\n\n";
    let silence = trouble(503, "unavailable");
    fake.script(line, 200, &kind, &[&event("running"), unknown, &silence, &event("done")].concat());
    let run = run_against(&fake, &["operation", "watch", "drain-x"]);
    assert_eq!((run.code, run.out.as_str()), (0, "drain-x done: m\n"), "{run:?}");
    assert_eq!(run.err, "drain-x: m\ndrain-x: so it is; still watching\n");
    let run = run_against(&fake, &["operation", "watch", "drain-x", "-o", "json"]);
    assert_eq!((run.code, run.out.lines().count()), (0, 2), "{run:?}");
    // A permanent problem, such as a missing operation, ends the watch.
    fake.script(line, 200, &kind, &[event("running"), trouble(404, "not-found")].concat());
    let run = run_against(&fake, &["operation", "watch", "drain-x"]);
    assert_eq!((run.code, run.out.as_str()), (2, ""), "{run:?}");
    assert_eq!(run.err, "drain-x: m\nerror: so it is\n");
}

#[test]
fn a_drain_works_with_a_control_api_that_lacks_the_stop_check() {
    let fake = FakeApi::start();
    let unknown = json!({"type": "/problems/not-found", "title": "Not found", "status": 404,
        "detail": "unknown path"});
    fake.script("GET /cluster/ok-to-stop", 404, &[], &unknown.to_string());
    let run = run_against(&fake, &["node", "drain", "nbd-1-1"]);
    assert_eq!(run.code, 0, "{run:?}");
    assert!(run.err.starts_with("warning: this control API cannot check"), "{run:?}");
}

#[test]
fn nodes_are_cordoned_and_drained() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["node", "cordon", "nbd-1-1"]).succeeds();
    assert_eq!(text, "nbd-1-1 cordoned\n");
    let text = run_against(&fake, &["node", "uncordon", "nbd-1-1"]).succeeds();
    assert_eq!(text, "nbd-1-1 uncordoned\n");
    let text = run_against(&fake, &["node", "drain", "nbd-1-1"]).succeeds();
    assert!(text.starts_with("drain-nbd-1-1 running"), "{text}");
    // A finished operation prints no hint about watching.
    let done = json!({"id": "drain-x", "kind": "drain", "state": "done", "message": "it leads none",
        "cancellable": false});
    fake.script("POST /nodes/x/drain", 202, &[], &done.to_string());
    let text = run_against(&fake, &["node", "drain", "x"]).succeeds();
    assert_eq!(text, "drain-x done: it leads none\n");
    let text = run_against(&fake, &["operation", "cancel", "drain-nbd-1-1"]).succeeds();
    assert_eq!(text, "drain-nbd-1-1 ended: it was cancelled\n");
    run_against(&fake, &["operation", "cancel", "add-0-4"]).fails(3, &["cannot be cancelled"]);
}

#[test]
fn health_is_an_exit_code() {
    let fake = FakeApi::start();
    for (status, code) in [("ok", 0), ("degraded", 1), ("down", 4)] {
        let health = json!({"status": status, "shards": []}).to_string();
        fake.script("GET /cluster/health", 200, &[], &health);
        let run = run_against(&fake, &["health", "--output=json"]);
        assert_eq!((run.code, run.out), (code, format!("{health}\n")));
        assert_eq!(run_against(&fake, &["health"]).code, code);
    }
}

#[test]
fn warnings_change_neither_the_exit_code_nor_the_output_of_a_healthy_cluster() {
    let fake = FakeApi::start();
    let health = |status: &str, warnings| {
        let health = json!({"status": status, "shards": [], "warnings": warnings});
        fake.script("GET /cluster/health", 200, &[], &health.to_string());
        run_against(&fake, &["health"])
    };
    let warnings = json!([{"kind": "of_a_later_release", "message": "slow", "advice": "act"}]);
    let (plain, warned) = (health("ok", json!([])), health("ok", warnings.clone()));
    assert_eq!((warned.code, &warned.out), (0, &plain.out));
    assert_eq!(warned.err, "warning: slow\nhint: act\n");
    assert!(health("degraded", warnings).out.ends_with(&warned.err));
}

#[test]
fn top_prints_one_table_without_a_terminal() {
    let fake = FakeApi::start();
    let text = run_against(&fake, &["top", "--interval=200ms"]).succeeds();
    let row: Vec<&str> =
        text.lines().find(|line| line.starts_with("vol1")).unwrap().split_whitespace().collect();
    // 1,000 reads and 10 writes in 200 ms or somewhat more.
    let iops: f64 = row[3].parse().unwrap();
    assert!((1000.0..=5000.0).contains(&iops), "{text}");
    assert_eq!(&row[7..], ["250us", "1.50ms", "-", "-", "-", "-", "0", "0"]);
    let volumes: Vec<&str> =
        text.lines().filter(|l| l.contains("vol1") || l.contains("quiet")).collect();
    assert!(volumes[0].starts_with("vol1"), "the busiest is first: {text}");
    assert!(text.contains("nbd-2-1"), "{text}");
}

/// The completions that bash offers for the last word of `line`. The line must have no quotes.
pub(crate) fn completed(server: &str, line: &str) -> Vec<String> {
    let script = run(&mut nbdctl(&["completions", "bash"])).succeeds();
    let mut bash = Command::new("bash")
        .args(["--norc", "-eu"])
        .env("NBDCTL_SERVER", server)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let words: Vec<&str> = line.split(' ').collect();
    let (last, count) = (words.len() - 1, line.len());
    let (quoted, word, before) = (words.join("' '"), words[last], words[last - 1]);
    let test = format!(
        "COMP_WORDS=('{quoted}') COMP_CWORD={last} COMP_LINE='{line}' COMP_POINT={count}\n\
         _nbdctl nbdctl '{word}' '{before}'\nprintf '%s\\n' \"${{COMPREPLY[@]}}\"\n"
    );
    bash.stdin.take().unwrap().write_all(format!("{script}\n{test}").as_bytes()).unwrap();
    let output = bash.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{line}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

// Goal: any volume name is completed as one literal word, and never runs a command.
#[test]
fn names_are_completed_in_bash() {
    let fake = FakeApi::start();
    fake.add_volume("x;reboot $(reboot) *", json!({}));
    for (line, names) in [
        ("nbdctl volume show v", &["vol1"][..]),
        ("nbdctl volume show ", &["db/main", "größe", "vol1", r"x\;reboot\ \$\(reboot\)\ \*"]),
        ("nbdctl rm --yes vol1 gr", &["größe"]),
        ("nbdctl session list --volume=v", &["--volume=vol1"]),
        ("nbdctl node drain nbd-1-", &["nbd-1-1", "nbd-1-2"]),
        ("nbdctl shard transfer ", &["0", "1"]),
        ("nbdctl shard transfer 1 nbd-1-2", &["nbd-1-2"]),
    ] {
        assert_eq!(completed(&fake.url(), line), names, "{line}");
    }
    let server = format!("nbdctl --server {} volume show v", fake.url());
    assert_eq!(completed("http://127.0.0.1:1", &server), ["vol1"]);
    assert!(fake.seen().iter().all(|seen| seen.line.starts_with("GET ")));
}

#[test]
fn completion_tolerates_an_unavailable_api() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("http://{}", silent.local_addr().unwrap());
    let broken = FakeApi::start();
    broken.script("GET /volumes", 500, &[], "no JSON");
    for server in [silent.as_str(), "http://127.0.0.1:1", &broken.url(), "nonsense://"] {
        let started_at = Instant::now();
        assert_eq!(completed(server, "nbdctl volume show v"), [""; 0], "{server}");
        assert!(
            started_at.elapsed() < Duration::from_secs(5),
            "{server}: {:?}",
            started_at.elapsed()
        );
    }
}

#[test]
fn completions_load_in_bash() {
    assert_eq!(completed("http://127.0.0.1:1", "nbdctl volume li"), ["list"]);
    for shell in ["zsh", "fish"] {
        assert!(run(&mut nbdctl(&["completions", shell])).succeeds().contains("nbdctl"));
    }
}

#[test]
fn a_closed_pipe_exits_quietly() {
    let fake = FakeApi::start();
    let mut shell = Command::new("bash");
    shell.args(["-c", "set -o pipefail; \"$NBDCTL\" volume list | head -c 1 > /dev/null"]);
    shell.env("NBDCTL", env!("CARGO_BIN_EXE_nbdctl")).env("NBDCTL_SERVER", fake.url());
    for number in 0..5000 {
        fake.add_volume(&format!("many-{number}"), json!({}));
    }
    let run = run(&mut shell);
    assert_eq!((run.code, run.err.as_str()), (0, ""));
}

#[test]
fn an_older_control_api_still_lists_its_operations() {
    let fake = FakeApi::start();
    let mut refusal: serde_json::Value = problem("malformed", 400, "refused").parse().unwrap();
    refusal["errors"] = json!([{"field": "backups", "detail": "unknown parameter"}]);
    fake.script("GET /operations?backups=true", 400, &[], &refusal.to_string());
    assert!(run_against(&fake, &["operation", "list"]).succeeds().contains("resync-0-3"));
    assert_eq!(fake.seen().len(), 2);
}
