//! What each request sends, and which ones are repeated.

use std::time::Duration;

use nbd_api::{
    AddMember, CreateSnapshot, CreateVolume, GiveUpShard, RenameVolume, ReplaceMember,
    ResizeVolume, RollbackVolume, Snapshot, TraceVolume, TransferLeadership, UndeleteVolume,
    UpdateCluster, UpdateNode, UpdateSnapshot, UpdateVolume,
};
use nbd_testkit::{ScriptedReply as Reply, ScriptedServer};
use serde_json::{Value, json};

use super::*;
use crate::{Client, Error, ListScope, RETRY_DELAY, wait_out};

/// A name that needs escaping in a path and in a query.
const NAME: &str = "a/b &c";

const PATIENCE: Duration = Duration::from_secs(600);

fn client(server: &ScriptedServer) -> Client {
    Client::new(server.url.parse().unwrap(), None, None).unwrap()
}

/// What a server receives, as `METHOD PATH [key=KEY] [BODY]`.
fn received<T>(request: &Request<T>) -> String {
    let server = ScriptedServer::start([Reply::new(200, "")]);
    client(&server).send(request).map(drop).unwrap();
    let text = server.requests().remove(0);
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let line = head.split_once(" HTTP/1.1").unwrap().0.replacen(" /api/v1/", " /", 1);
    let head = head.to_lowercase();
    assert_eq!(head.contains("content-type: application/json"), !body.is_empty(), "{text}");
    let key = head.lines().find_map(|line| line.strip_prefix("idempotency-key: "));
    let key = key.map(|key| format!(" key={key}")).unwrap_or_default();
    format!("{line}{key} {body}").trim_end().to_owned()
}

#[track_caller]
fn repeated<T>(request: Request<T>, expected: &str) {
    assert_eq!((received(&request).as_str(), request.is_repeatable()), (expected, true));
}

#[track_caller]
fn sent_once<T>(request: Request<T>, expected: &str) {
    assert_eq!((received(&request).as_str(), request.is_repeatable()), (expected, false));
}

fn with_body(line: &str, body: &impl serde::Serialize) -> String {
    format!("{line} {}", serde_json::to_string(body).unwrap())
}

fn monday(id: &str) -> Snapshot {
    let snapshot = json!({
        "id": id, "name": "monday", "volume": "db", "export": "db@monday", "shard": 0, "size": 4096,
        "labels": {}, "automatic": false, "sessions": 0, "clone_count": 0, "clones": [],
    });
    serde_json::from_value(snapshot).unwrap()
}

#[test]
fn requests_for_volumes() {
    repeated(volumes(), "GET /volumes");
    repeated(
        volumes().with_prefix(Some(NAME)).labelled("k", "v").page(Some(5), Some("c")),
        "GET /volumes?prefix=a%2Fb%20%26c&label=k%3Dv&limit=5&cursor=c",
    );
    repeated(volume(NAME), "GET /volumes/a%2Fb%20%26c");
    repeated(volume_details(".."), "GET /volumes/%2E%2E");
    sent_once(volume("db").once(), "GET /volumes/db");
    repeated(update_volume("db", &UpdateVolume::default()), r#"PATCH /volumes/db {"labels":{}}"#);
    let size = ResizeVolume { size: 1, force: false };
    sent_once(
        resize_volume("db", &size, None),
        r#"POST /volumes/db/resize {"size":1,"force":false}"#,
    );
    sent_once(
        resize_volume("db", &size, Some("writer 1")),
        r#"POST /volumes/db/resize?holder=writer%201 {"size":1,"force":false}"#,
    );
    sent_once(flatten_volume("db"), "POST /volumes/db/flatten");
    sent_once(delete_volume("db").force(false).when_unused(false), "DELETE /volumes/db");
    sent_once(
        delete_volume("db").force(true).with_snapshots(true).when_unused(true),
        "DELETE /volumes/db?force=true&with_snapshots=true&when_unused=true",
    );
    repeated(
        volumes().sorted_by(Some("-size")).containing(Some("d")),
        "GET /volumes?sort=-size&contains=d",
    );
    let name = RenameVolume { name: "new".into() };
    sent_once(rename_volume("db", &name), r#"POST /volumes/db/rename {"name":"new"}"#);
    sent_once(fence_volume("db"), "POST /volumes/db/fence");
    sent_once(fence_writer("db", "a/b"), "POST /volumes/db/writers/a%2Fb/fence");
    let count = TraceVolume { requests: 3 };
    sent_once(trace_volume("db", &count), r#"POST /volumes/db/trace {"requests":3}"#);
    repeated(deleted_volumes().with_prefix(Some("d")), "GET /deleted-volumes?prefix=d");
    sent_once(
        undelete_volume("01", &UndeleteVolume::default()),
        "POST /deleted-volumes/01/undelete {}",
    );
    sent_once(purge_volume("01"), "DELETE /deleted-volumes/01");
    sent_once(end_session("ab", Some(2)), "DELETE /sessions/ab?shard=2");
    repeated(sessions(None, None), "GET /sessions");
    repeated(sessions(Some(NAME), Some(2)), "GET /sessions?volume=a%2Fb%20%26c&shard=2");
}

#[test]
fn requests_for_snapshots() {
    let (old, new) = (monday("01"), monday("02"));
    repeated(snapshots(None), "GET /snapshots");
    repeated(snapshots(Some(NAME)).named("x"), "GET /volumes/a%2Fb%20%26c/snapshots?snapshot=x");
    repeated(snapshot(&new), "GET /snapshots/02");
    let update = UpdateSnapshot { labels: [("k".into(), None)].into() };
    repeated(update_snapshot(&new, &update), r#"PATCH /snapshots/02 {"labels":{"k":null}}"#);
    repeated(delete_snapshot(&new).when_unused(true), "DELETE /snapshots/02?when_unused=true");
    repeated(changes(&new, None, 0), "GET /snapshots/02/changes?from=0");
    repeated(changes(&new, Some(&old), 7), "GET /snapshots/02/changes?since=01&from=7");
    assert_eq!(snapshot(&new).url().subject(), Some("db@monday"));
}

#[test]
fn requests_for_snapshot_groups() {
    repeated(snapshots(None).of_group(Some("0a")), "GET /snapshots?group=0a");
    repeated(snapshot_groups().named("x"), "GET /snapshot-groups?snapshot=x");
    repeated(snapshot_group("0a"), "GET /snapshot-groups/0a");
    repeated(delete_snapshot_group("0a").force(true), "DELETE /snapshot-groups/0a?force=true");
    let new = nbd_api::CreateSnapshotGroup {
        name: "x".into(),
        volumes: vec!["db".into()],
        ..Default::default()
    };
    let (line, body) = ("POST /snapshot-groups", r#"{"name":"x","volumes":["db"],"labels":{}}"#);
    sent_once(take_snapshot_group(&new, None), &format!("{line} {body}"));
    repeated(take_snapshot_group(&new, Some("k")), &format!("{line} key=k {body}"));
}

#[test]
fn requests_for_the_cluster() {
    repeated(cluster(), "GET /cluster");
    let update = UpdateCluster { replicas: Some(5), ..UpdateCluster::default() };
    repeated(update_cluster(&update), &with_body("PATCH /cluster", &update));
    repeated(health(), "GET /cluster/health");
    repeated(capacity(), "GET /cluster/capacity");
    repeated(plan(), "GET /cluster/plan");
    repeated(tls_status(), "GET /cluster/tls");
    repeated(format_levels(), "GET /cluster/upgrade");
    sent_once(raise_format_level(), "POST /cluster/upgrade");
    repeated(cluster_activity(), "GET /cluster/activity");
    repeated(shard_activity(), "GET /activity");
    repeated(balancers(), "GET /balancers");
    repeated(events(EventFilter::default(), 9, None), "GET /events?limit=9");
    let (kinds, since) = (&["a".to_owned(), "b".to_owned()], Some(nbd_api::Timestamp::UNIX_EPOCH));
    repeated(
        events(EventFilter { kinds, volume: Some("v"), node: Some("n"), since }, 9, Some("c")),
        "GET /events?kind=a&kind=b&volume=v&node=n&since=1970-01-01T00%3A00%3A00Z&limit=9&cursor=c",
    );
    repeated(operations(), "GET /operations");
    repeated(operation("a/b"), "GET /operations/a%2Fb");
    sent_once(cancel_operation("a/b"), "DELETE /operations/a%2Fb");
    assert_eq!(operation_events("a/b").text(), "/api/v1/operations/a%2Fb/events");
}

#[test]
fn requests_for_nodes() {
    repeated(nodes(), "GET /nodes");
    repeated(node(NAME), "GET /nodes/a%2Fb%20%26c");
    repeated(node_diagnostics("n"), "GET /nodes/n/diagnostics");
    let update: UpdateNode = serde_json::from_value(json!({"zone": "z"})).unwrap();
    repeated(update_node("n", &update), r#"PATCH /nodes/n {"zone":"z"}"#);
    sent_once(set_cordon("n", true), "POST /nodes/n/cordon");
    sent_once(set_cordon("n", false), "POST /nodes/n/uncordon");
    sent_once(drain_node("n"), "POST /nodes/n/drain");
    sent_once(remove_node("n"), "DELETE /nodes/n");
    repeated(ok_to_stop(&["m".into(), "n".into()]), "GET /cluster/ok-to-stop?node=m&node=n");
}

#[test]
fn requests_for_shards() {
    repeated(shards(), "GET /shards");
    repeated(shard(2), "GET /shards/2");
    let body: TransferLeadership = serde_json::from_value(json!({"node": "n"})).unwrap();
    sent_once(transfer_leadership(2, &body), &with_body("POST /shards/2/transfer", &body));
    let body: AddMember = serde_json::from_value(json!({"node": "n"})).unwrap();
    sent_once(add_member(2, &body), &with_body("POST /shards/2/members", &body));
    sent_once(remove_member(2, 7), "DELETE /shards/2/members/7");
    let body: ReplaceMember = serde_json::from_value(json!({"node": "n"})).unwrap();
    sent_once(replace_member(2, 7, &body), &with_body("POST /shards/2/members/7/replace", &body));
    sent_once(split_shard(2), "POST /shards/2/split");
    let body = GiveUpShard { lose_volumes: true, also_lost: vec![3] };
    sent_once(give_up_shard(2, &body), &with_body("POST /shards/2/give-up", &body));
}

#[test]
fn only_a_key_allows_a_second_creation_or_rollback() {
    let (new, body) = (CreateVolume::named("db"), r#"{"name":"db","description":"","labels":{}}"#);
    sent_once(create_volume(&new, None), &format!("POST /volumes {body}"));
    repeated(create_volume(&new, Some("k")), &format!("POST /volumes key=k {body}"));

    let (new, line) = (CreateSnapshot::default(), "POST /volumes/db/snapshots");
    sent_once(take_snapshot("db", &new, None), &format!(r#"{line} {{"labels":{{}}}}"#));
    repeated(take_snapshot("db", &new, Some("k")), &format!(r#"{line} key=k {{"labels":{{}}}}"#));

    let back = RollbackVolume { snapshot: "s".into(), force: true, discard_current: false };
    let (line, body) = ("POST /volumes/db/rollback", serde_json::to_string(&back).unwrap());
    sent_once(roll_back("db", &back, None), &format!("{line} {body}"));
    repeated(roll_back("db", &back, Some("k")), &format!("{line} key=k {body}"));
}

#[test]
fn a_reply_keeps_the_text_of_the_server() {
    let text = "{ \"ranges\": [],\n  \"of_a_later_release\": 1 }\n";
    let server = ScriptedServer::start([Reply::new(201, text)]);
    let reply = client(&server).send(&changes(&monday("01"), None, 0)).unwrap();
    assert_eq!((reply.status, reply.text.as_str()), (201, text));
    assert_eq!(reply.value().unwrap(), nbd_api::Changes::default());
}

#[test]
fn a_lookup_tells_a_missing_volume_from_an_outage() {
    let server = ScriptedServer::start([Reply::problem(404, "not-found"), Reply::new(404, "")]);
    assert_eq!(client(&server).look_up(&volume("db")).unwrap(), None);
    client(&server).look_up(&volume("db")).unwrap_err();
}

#[test]
fn a_collected_list_names_each_missing_shard_once() {
    let server = ScriptedServer::start([
        Reply::ok(&json!({"items": [1], "next": "a", "missing_shards": [7]})),
        Reply::ok(&json!({"items": [2], "missing_shards": [3, 7]})),
    ]);
    let all: Page<u32> = client(&server).collect(&volumes().read_as(), ListScope::All).unwrap();
    assert_eq!(all, Page { items: vec![1, 2], next: None, missing_shards: vec![3, 7] });
}

/// Whether the request succeeds, and the number of reported waits.
async fn outcome(request: Request<Value>, wanted: Duration, first: Reply) -> (bool, usize) {
    let server = ScriptedServer::start([first, Reply::ok(&json!({}))]);
    let (client, patience, mut waits) = (client(&server), request.patience(wanted), 0);
    let is_outage = |error: &Error| {
        waits += usize::from(error.is_unavailable());
        error.is_unavailable()
    };
    let result = wait_out(patience, move || client.ask(&request), is_outage).await;
    assert_eq!(server.requests().len(), waits + 1);
    (result.is_ok(), waits)
}

#[tokio::test]
async fn only_a_repeatable_request_waits_out_an_outage() {
    let create = |key| create_volume(&CreateVolume::named("db"), key).read_as();
    let outage = || Reply::problem(503, "unavailable");
    assert_eq!(outcome(create(Some("k")), PATIENCE, outage()).await, (true, 1));
    assert_eq!(outcome(create(Some("k")), PATIENCE, Reply::default()).await, (true, 1));
    assert_eq!(outcome(create(None), PATIENCE, outage()).await, (false, 0));
    assert_eq!(outcome(create(Some("k")), Duration::ZERO, outage()).await, (false, 0));
    let refusal = Reply::problem(409, "volume-exists");
    assert_eq!(outcome(create(Some("k")), PATIENCE, refusal).await, (false, 0));
}

#[tokio::test]
async fn a_dropped_wait_sends_nothing_more() {
    let server = ScriptedServer::start(vec![Reply::problem(503, "unavailable"); 2]);
    let (client, is_waiting) = (client(&server), tokio::sync::Notify::new());
    let report = |_: &Error| {
        is_waiting.notify_one();
        true
    };
    tokio::select! {
        biased;
        () = is_waiting.notified() => {}
        result = wait_out(PATIENCE, move || client.ask(&cluster()), report) => panic!("{result:?}"),
    }
    tokio::time::sleep(2 * RETRY_DELAY).await;
    assert_eq!(server.requests().len(), 1);
}
