//! Renders pages from values in the JSON format of the control API.

use nbd_console::access_pages::*;
use nbd_console::history_pages::*;
use nbd_console::pages::*;
use nbd_console::{Action, FormPage, FormValues, Frame, PAGE_ROWS, assets, link};
use serde_json::{Value, from_value, json};

/// Text that would end an attribute and start an element if it were not escaped.
const MARKUP: &str = "\"'><img src=x>&</textarea>";

pub(crate) fn frame(may_change: bool) -> Frame {
    let (cluster, now) = ("demo".to_owned(), "2026-01-31T12:00:00Z".parse().unwrap());
    Frame { cluster, may_read: true, may_change, now, ..Frame::default() }
}

pub(crate) fn list(items: Value) -> Value {
    json!({"items": items, "next": "abc"})
}

pub(crate) fn volume(text: &str) -> Value {
    json!({"name": text, "id": "0000000000000001", "shard": 0, "size": 10_u64 << 30,
        "description": text, "labels": {"team": text}, "created": "2026-01-30T08:15:00Z",
        "snapshots": {"count": 1, "allocated": 1 << 29}, "snapshot_schedule": text,
        "allocated": 1 << 30, "sessions": 1, "attached": 1, "leader": text, "holder": text,
        "health": "degraded", "health_reason": text, "schedule_overdue": text,
        "parent": {"id": "2", "volume": text, "snapshot": text, "flattening": true}})
}

fn snapshot(text: &str) -> nbd_api::Snapshot {
    let value = json!({"id": "0000000000000002", "name": text, "volume": text, "export": text,
        "shard": 0, "size": 1 << 30, "labels": {}, "automatic": false, "sessions": 1,
        "clone_count": 1, "clones": [text], "group": text});
    from_value(value).unwrap()
}

fn session(text: &str) -> Value {
    let counts = json!({"reads": 1, "read_bytes": 1, "writes": 1, "write_bytes": 1, "read_us": 1,
        "write_us": 1});
    let time = "2026-01-31T11:00:00Z";
    json!({"id": "abc", "volume": text, "shard": 0, "epoch": 1, "attachment": {"client": text,
        "via": text, "leader": text, "since": time, "attached": time, "counts": counts,
        "pending": 0}})
}

pub(crate) fn plan(text: &str) -> Value {
    json!({"map_version": 1, "placement": "auto", "replace_after_seconds": 600,
        "actions": [{"kind": text, "shard": 0, "from": text, "to": text, "reason": text,
            "bytes": 1, "running": true}],
        "obstacles": [{"kind": text, "message": text, "needs_operator": true}]})
}

pub(crate) fn node(text: &str) -> Value {
    json!({"node": text, "state": "up", "cordoned": false, "version": text, "disk": 1000,
        "writable": 250, "grpc": text, "shards": [], "zone": text})
}

pub(crate) fn shard(number: usize, text: &str) -> Value {
    let member = json!({"replica": 1, "node": text, "role": "leader", "alive": true, "lag": 0});
    json!({"shard": number, "health": "ok", "leader": text, "term": 1, "committed": 1,
        "volumes": 10, "provisioned": 0, "allocated": 0, "sessions": 0, "members": [member]})
}

pub(crate) fn operation(text: &str) -> Value {
    json!({"id": text, "kind": "replace", "state": "running", "message": text, "node": text,
        "progress": {"done": 1 << 30, "total": 4_u64 << 30, "unit": "bytes", "seconds_left": 200},
        "cancellable": true})
}

pub(crate) fn event(text: &str) -> nbd_api::Event {
    from_value(json!({"id": "1", "time": "2026-01-31T11:30:00Z", "kind": text, "warning": true,
        "message": text, "node": text, "shard": 0, "volume": text, "user": text}))
    .unwrap()
}

/// An hour with the same requests in each step, apart from a gap.
fn history() -> nbd_api::History {
    let requests =
        json!({"per_second": 1500.0, "bytes_per_second": 6e6, "p50_us": 90, "p99_us": 4000});
    let point = |step: i64| {
        let time = nbd_api::Timestamp::from_second(frame(true).now.as_second() + 10 * (step - 360));
        let io =
            (!(100..130).contains(&step)).then(|| json!({"reads": requests, "writes": requests}));
        json!({"time": time.unwrap(), "io": io, "used": step << 20, "resync_bytes_per_second": 0.0})
    };
    let points = Vec::from_iter((0..360).map(point));
    from_value(json!({"range": "hour", "step_seconds": 10, "points": points})).unwrap()
}

fn capacity(text: &str) -> nbd_api::Capacity {
    let node = json!({"node": text, "size": 1000, "volumes": 300, "snapshots": 100, "deleted": 50,
        "log": 50, "other": 100, "free": 400, "provisioned": 2000, "days_until_full": 3.0});
    from_value(json!({"used": 450, "usable": 850, "provisioned": 2000, "days_until_full": 3.0,
        "nodes": [node], "largest": [volume(text)], "missing_nodes": [text]}))
    .unwrap()
}

fn access(text: &str) -> AccessLists {
    let time = "2026-01-31T13:00:00Z";
    let certificates = json!([{"name": text, "role": "client", "project": text, "serial": text,
        "hosts": [], "ca": text, "issued_at": time, "expires_at": time, "superseded": false}]);
    let invitations = json!([{"id": text, "kind": "client", "name": text, "project": text,
        "expires": time, "uses_left": 1, "replace": true}]);
    let tokens = json!([{"name": text, "role": "admin", "project": text, "created_at": time}]);
    AccessLists {
        certificates: from_value(certificates).unwrap(),
        invitations: from_value(invitations).unwrap(),
        tokens: from_value(tokens).unwrap(),
    }
}

/// The start page of a cluster whose shards have this health.
pub(crate) fn start(shards: Value, warnings: Value) -> StartPage {
    let health = json!({"status": "ok", "shards": shards, "warnings": warnings});
    let mut health: nbd_api::ClusterHealth = from_value(health).unwrap();
    health.status = health.shards.iter().map(|shard| shard.status).max().unwrap();
    let cluster = json!({"name": "demo", "version": "1", "health": health.status, "shards": 1,
        "nodes": 3, "nodes_up": 1, "volumes": 10_000, "provisioned": 0, "allocated": 0,
        "sessions": 0});
    StartPage {
        frame: frame(true),
        cluster: from_value(cluster).unwrap(),
        health,
        shards: vec![from_value(shard(0, "n1")).unwrap()],
        nodes: vec![from_value(node("n1")).unwrap()],
        operations: Vec::new(),
        activity: None,
        history: Some(history()),
        plan: None,
        events: Vec::new(),
    }
}

pub(crate) fn volume_page(text: &str) -> VolumePage {
    VolumePage {
        frame: frame(true),
        details: from_value(volume(text)).unwrap(),
        shard: from_value(shard(0, text)).unwrap(),
        sessions: from_value(list(json!([session(text)]))).unwrap(),
        snapshots: vec![snapshot(text)],
        shows_all_snapshots: false,
        events: vec![event(text)],
        nbd: String::new(),
        activity: None,
        history: None,
        plan: None,
    }
}

/// Each page that shows the cluster, with `text` in all places for free text.
fn pages(frame: &Frame, text: &str) -> Vec<String> {
    let health = json!([{"shard": 0, "status": "degraded", "reason": text, "advice": text}]);
    let warnings = json!([{"kind": "disk_slow", "message": text, "advice": text}]);
    let shards: Vec<nbd_api::Shard> = vec![from_value(shard(0, text)).unwrap()];
    let sessions = || from_value(list(json!([session(text)]))).unwrap();
    let [prefix, contains, label, sort, cursor] = [text; 5].map(str::to_owned);
    let balancer = json!({"name": text, "address": text, "state": "up", "silent_seconds": 0});
    let frame = || frame.clone();
    let mut deleted = volume(text);
    for field in ["deleted", "kept_until"] {
        deleted[field] = json!("2026-01-31T13:00:00Z");
    }
    let owned = || text.to_owned();
    let pages: [&dyn ToString; 14] = [
        &AccessPage { frame: frame(), lists: Some(access(text)) },
        &HistoryPage {
            frame: frame(),
            node: owned(),
            volume: String::new(),
            history: history(),
            events: vec![event(text)],
            nodes: vec![owned()],
            busiest: vec![owned()],
        },
        &EventsPage {
            frame: frame(),
            volume: owned(),
            node: owned(),
            cursor: owned(),
            view: EventView::Summary,
            events: nbd_api::Events {
                items: vec![event(text)],
                next: Some(owned()),
                missing_nodes: vec![owned()],
            },
        },
        &CapacityPage { frame: frame(), capacity: capacity(text), keep_deleted_seconds: Some(60) },
        &DeletedPage {
            frame: frame(),
            cursor: owned(),
            volumes: from_value(list(json!([deleted]))).unwrap(),
            keep_deleted_seconds: 60,
        },
        &NodePage {
            frame: frame(),
            node: from_value(node(text)).unwrap(),
            warnings: from_value(warnings.clone()).unwrap(),
            diagnostics: None,
            tls: None,
            events: vec![event(text)],
        },
        &StartPage {
            frame: frame(),
            shards: shards.clone(),
            nodes: vec![from_value(node(text)).unwrap()],
            operations: vec![from_value(operation(text)).unwrap()],
            events: vec![nbd_api::Event { kind: "leader_missing".to_owned(), ..event(text) }; 2],
            ..start(health.clone(), warnings)
        },
        &VolumesPage {
            frame: frame(),
            query: VolumeQuery { prefix, contains, label, sort, cursor },
            volumes: Ok(from_value(list(json!([volume(text)]))).unwrap()),
        },
        &VolumePage { frame: frame(), ..volume_page(text) },
        &SnapshotGroupPage {
            frame: frame(),
            group: from_value(json!({"id": text, "name": text, "volume_count": 2,
                "complete": false, "snapshots": [snapshot(text)]}))
            .unwrap(),
        },
        &ClientsPage {
            frame: frame(),
            volume: text.to_owned(),
            cursor: text.to_owned(),
            sessions: sessions(),
        },
        &ShardsPage {
            frame: frame(),
            page: 0,
            has_more: false,
            is_compact: false,
            health: from_value(health).unwrap(),
            shards,
        },
        &NodesPage {
            frame: frame(),
            stop: from_value(json!({"ok": true, "nodes": [], "blockers": []})).unwrap(),
            balancers: vec![from_value(balancer).unwrap()],
            plan: from_value(plan(text)).unwrap(),
            nodes: from_value(list(json!([node(text)]))).unwrap(),
        },
        &OperationsPage {
            frame: frame(),
            operations: from_value(list(json!([operation(text)]))).unwrap(),
        },
    ];
    pages.map(ToString::to_string).into_iter().chain(crate::upkeep::pages(&frame(), text)).collect()
}

/// The form at `path`, with `text` for all parameters and values.
pub(crate) fn form(path: &str, text: &str) -> FormPage {
    FormPage {
        frame: frame(true),
        action: Action::parse(path, |_| vec![text]).unwrap(),
        values: FormValues::parse(|_| Some(text)),
        volume: from_value(volume(text)).unwrap(),
        snapshot: Some(snapshot(text)),
        default_size: 1 << 30,
        keep_deleted_seconds: 3600,
        nodes: vec![text.to_owned()],
        cautions: vec![text.to_owned()],
        problem: None,
    }
}

/// The text of the element with this id, which must have no children.
pub(crate) fn text_of(page: &impl ToString, id: &str) -> String {
    let html = page.to_string();
    let (_, rest) = html.split_once(&format!("id=\"{id}\">")).unwrap();
    rest.split('<').next().unwrap().replace("&#39;", "'")
}

/// Ignores the kind and the amount of white space in the page.
#[track_caller]
pub(crate) fn check(page: &impl ToString, present: &[&str], absent: &[&str]) {
    let html = Vec::from_iter(page.to_string().split_whitespace()).join(" ");
    present.iter().for_each(|text| assert!(html.contains(text), "{text} is missing: {html}"));
    absent.iter().for_each(|text| assert!(!html.contains(text), "{text} is shown: {html}"));
}

#[test]
fn text_of_users_stays_text() {
    let [user, server, grafana] = [MARKUP; 3].map(|text| Some(text.to_owned()));
    let frame = Frame { cluster: MARKUP.to_owned(), user, server, grafana, ..frame(true) };
    let problem = json!({"type": "/problems/invalid", "title": MARKUP, "status": 422,
        "detail": MARKUP, "errors": [{"field": "/size", "detail": MARKUP}]});
    let problem: nbd_api::Problem = from_value(problem).unwrap();
    let mut all = pages(&frame, MARKUP);
    for path in Action::PATHS {
        let problem = Some(problem.clone());
        all.push(FormPage { frame: frame.clone(), problem, ..form(path, MARKUP) }.to_string());
    }
    all.push(ProblemPage { frame: frame.clone(), problem, may_retry: true }.to_string());
    all.push(LoginPage { frame, next: MARKUP.to_owned(), is_refused: true }.to_string());
    for html in all {
        assert!(html.contains("&#60;img src=x&#62;"), "{html}");
        assert!(!html.contains("<img") && !html.contains("\"'"), "{html}");
        // The content security policy would block these.
        assert!(!html.contains("style=") && html.matches("<script").count() == 1, "{html}");
    }
}

#[test]
fn readers_see_no_actions() {
    let offered = |may_change| {
        let html = pages(&frame(may_change), "x").concat();
        let is_linked =
            |path: &&str| ['"', '?'].iter().any(|end| html.contains(&format!("{path}{end}")));
        Action::PATHS.into_iter().filter(is_linked).count()
    };
    // A node is either drained or uncordoned.
    assert_eq!((offered(true), offered(false)), (Action::PATHS.len() - 1, 0));
}

#[test]
fn the_first_sentence_names_the_worst_problem_and_its_cause() {
    let ok = json!({"shard": 0, "status": "ok"});
    let shard = |number: u32, status: &str, down: &[&str]| {
        let reason = "n2 lags";
        json!({"shard": number, "status": status, "reason": reason, "down_nodes": down})
    };
    for (shards, sentence) in [
        (json!([ok]), "All is well."),
        (json!([ok, shard(1, "degraded", &[])]), "Shard 1 is degraded but serves I/O: n2 lags."),
        (
            json!([shard(0, "degraded", &["n1"]), shard(1, "degraded", &["n1"])]),
            "Shards 0 and 1 are degraded but serve I/O: node n1 does not answer.",
        ),
        (
            json!([shard(0, "degraded", &["n1"]), shard(1, "down", &["n4", "n5"])]),
            "Nodes n4 and n5 do not answer. The volumes of shard 1 wait for a majority of their \
             copies. 10,000 other volumes work.",
        ),
        (json!([shard(0, "down", &[])]), "All volumes wait, because no leader answers."),
    ] {
        assert_eq!(text_of(&start(shards, json!([])), "sentence"), sentence);
    }
    let mut dark = start(json!([shard(0, "down", &["n1"])]), json!([]));
    dark.cluster.nodes_up = 0;
    assert_eq!(text_of(&dark, "sentence"), "No node answers, so all volumes may be waiting.");
    let removal = json!({"kind": "machine_removed", "message": "it was removed", "advice": "go"});
    let removed = start(json!([shard(0, "down", &[])]), json!([removal]));
    assert_eq!(text_of(&removed, "sentence"), "It was removed.");
}

#[test]
fn remedies_are_the_advice_and_the_warnings_of_the_api() {
    let shard = |number: u32| json!({"shard": number, "status": "ok", "advice": "run `a b`"});
    let warning = json!({"kind": "disk_slow", "message": "a disk is slow", "advice": "check it"});
    let page = start(json!([shard(0), shard(1)]), json!([warning]));
    assert_eq!(text_of(&page, "sentence"), "All shards are healthy, but a disk is slow.");
    let html = page.to_string();
    assert!(html.contains("<li>Shards 0, 1: run <code>a b</code>.</li>"), "{html}");
    check(&page, &["<li>A disk is slow: check it. <a", "#disk_slow\">Remedy"], &[]);
    assert!(html.contains("verdict warn"), "{html}");
}

#[test]
fn each_form_shows_its_command() {
    assert_eq!(
        Action::PATHS.map(|path| text_of(&form(path, "a b"), "command")),
        [
            "nbdctl volume create 'a b' --size 'a b' --description 'a b' --label 'a b'",
            "nbdctl volume grow 'a b' 'a b'",
            "nbdctl volume set 'a b' --iops 'a b' --bandwidth 'a b'",
            "nbdctl volume rm 'a b'",
            "nbdctl snapshot create 'a b' 'a b' --label 'a b'",
            "nbdctl snapshot rm 'a b@a b'",
            "nbdctl session end 'a b' --shard 'a b'",
            "nbdctl shard replace 'a b' 'a b' 'a b'",
            "nbdctl shard split 'a b'",
            "nbdctl node drain 'a b'",
            "nbdctl node uncordon 'a b'",
            "nbdctl node set 'a b' --zone 'a b'",
            "nbdctl node remove 'a b'",
            "nbdctl cluster set --placement 'a b' --replace-after 'a b'",
            "nbdctl operation cancel 'a b'",
            "nbdctl volume clone 'a b' 'a b'",
            "nbdctl volume rollback 'a b@a b'",
            "nbdctl volume flatten 'a b'",
            "nbdctl volume set 'a b' --description 'a b' --snapshots 'a b'",
            "nbdctl volume rename 'a b' 'a b'",
            "nbdctl volume undelete 'a b' --id 'a b'",
            "nbdctl volume purge 'a b' --id 'a b'",
            "nbdctl cluster set --keep-deleted 'a b'",
            "nbdctl snapshot create b 'a b'",
            "nbdctl volume set b",
            "nbdctl volume rm b",
            "nbdctl shard transfer 'a b' 'a b'",
            "nbdctl invite machine 'a b' --project 'a b' --for 'a b' --uses 'a b'",
            "nbdctl invite client 'a b' --project 'a b' --for 'a b' --uses 'a b'",
            "nbdctl invite admin 'a b' --project 'a b' --for 'a b' --uses 'a b'",
            "nbdctl invite rm 'a b'",
            "nbdctl token create 'a b' 'a b' --project 'a b'",
            "nbdctl token rm 'a b'",
            "nbdctl ca revoke 'a b'",
            "nbdctl volume restore 'a b' --repo 'a b' --at 'a b' --as 'a b'",
            "nbdctl volume restore 'a b' --repo 'a b' --at 'a b' --overwrite",
            "nbdctl backup 'a b' 'a b'",
            "nbdctl job add 'a b' --repo 'a b' --at 'a b' --time-zone 'a b' --every 'a b' \
             --keep 'a b' --keep-deleted 'a b' --limit-rate 'a b' --replace --label 'a b'",
            "nbdctl job add 'a b' --repo 'a b' --at 'a b' --time-zone 'a b' --every 'a b' \
             --keep 'a b' --keep-deleted 'a b' --limit-rate 'a b' --label 'a b'",
            "nbdctl job run 'a b'",
            "nbdctl job rm 'a b'",
            "nbdctl repo add 'a b' 'a b' --key-file FILE",
            "nbdctl repo remove 'a b'",
            "nbdctl notify add 'a b' URL --format 'a b' --from 'a b' --heartbeat 'a b' --to 'a b'",
            "nbdctl notify test 'a b'",
            "nbdctl notify rm 'a b'",
            "nbdctl notify pause 'a b'",
            "nbdctl project set 'a b' --quota 'a b' --max-volumes 'a b'",
        ]
    );
    let empty = FormPage { values: FormValues::default(), ..form(Action::PATHS[0], "x") };
    assert_eq!(text_of(&empty, "command"), "nbdctl volume create NAME");
}

#[test]
fn a_form_shows_each_value_that_was_entered() {
    for path in Action::PATHS {
        let page = FormPage { volume: None, snapshot: None, ..form(path, "true") };
        let html = page.to_string();
        let (_, fields) = html.split_once("id=\"action\"").unwrap();
        let (fields, _) = fields.split_once("</form>").unwrap();
        for input in fields.split("<input").skip(1).map(|it| it.split('>').next().unwrap()) {
            let is_unchecked = input.contains("checkbox") && !input.contains("checked");
            assert!(input.contains("value=\"true\"") && !is_unchecked, "{path}: {input}");
        }
    }
}

#[test]
fn an_error_in_a_field_that_the_form_lacks_is_spelled_out() {
    let problem = json!({"type": "/problems/invalid", "title": "", "status": 422,
        "detail": "the name is too long", "errors": [{"field": "/name", "detail": "too long"}]});
    let failure = |path| {
        let page = FormPage { problem: from_value(problem.clone()).unwrap(), ..form(path, "x") };
        page.to_string().contains("Correct the marked fields")
    };
    assert!(failure("/console/volumes/create") && !failure("/console/volumes/grow"));
}

#[test]
fn each_action_leads_to_a_notice() {
    for path in Action::PATHS {
        let FormPage { action, values, .. } = form(path, "x");
        assert!(link::is_within(&action.link(), path));
        let result = action.result_link(&values);
        assert!(Action::notice(result.split_once("done=").unwrap().1).is_some(), "{result}");
    }
}

#[test]
fn a_volume_shows_its_newest_snapshots_or_all() {
    let page = |shows_all_snapshots| VolumePage {
        snapshots: (0..11).map(|number| snapshot(&format!("s{number:02}"))).collect(),
        shows_all_snapshots,
        ..volume_page("v")
    };
    let (newest, all) = (page(false).to_string(), page(true).to_string());
    assert!(newest.find("s10").unwrap() < newest.find("s01").unwrap() && !newest.contains("s00"));
    assert!(newest.contains("snapshots=all") && newest.contains("GiB with snapshots"), "{newest}");
    assert!(all.contains("s00") && !all.contains("snapshots=all"), "{all}");
}

#[test]
fn charts_begin_at_the_first_sample_and_carry_their_values() {
    let mut history = history();
    for point in &mut history.points[..312] {
        *point = nbd_api::HistoryPoint { time: point.time, ..Default::default() };
    }
    let page = HistoryPage {
        frame: frame(true),
        node: "b".to_owned(),
        volume: String::new(),
        events: vec![nbd_api::Event { time: history.points[313].time, ..event("lost") }],
        history,
        nodes: vec!["a".to_owned(), "b".to_owned()],
        busiest: Vec::new(),
    };
    check(&page, &["viewBox=\"-.5 0 48 99\"", ">11:54<"], &["class=\"gap\" d=\"M"]);
    check(&page, &["labels=\"11:52:00 11:52:10 · Lost. 11:52:20", "values=\"1,500/s 1,500/s"], &[]);
    check(&page, &["current=\"true\">Node b"], &["current=\"true\">Node a"]);
}

#[test]
fn the_overview_draws_the_last_minutes_without_a_script() {
    let html = start(json!([{"shard": 0, "status": "ok"}]), json!([])).to_string();
    assert_eq!(html.matches("d=\"M0 0h0L0 0 89 0\"").count(), 6, "{html}");
}

#[test]
fn volumes_show_the_age_of_their_backup_and_not_its_label() {
    let listed = |volume: Value| VolumesPage {
        frame: frame(true),
        query: VolumeQuery::default(),
        volumes: Ok(from_value(list(json!([volume]))).unwrap()),
    };
    let mut saved = volume("db");
    saved["labels"]["cinderblock/last-backup"] = json!("2026-01-31T02:00:00Z");
    check(&listed(saved), &["10 h ago", "team=db"], &["cinderblock/", ">never<"]);
    check(&listed(volume("db")), &[">never<"], &[]);
    check(&volume_page("db"), &["Last backup", ">never<"], &[]);
}

#[test]
fn deletions_stand_out() {
    check(&volume_page("db"), &["risky\" href=\"/console/volumes/delete"], &[]);
}

#[test]
fn the_login_says_how_to_get_a_token() {
    let page = LoginPage { frame: Frame::default(), next: String::new(), is_refused: false };
    check(&page, &["nbdctl token create"], &[]);
}

#[test]
fn the_bar_of_a_disk_fills_with_used_space() {
    let html = pages(&frame(true), "x").concat();
    assert_eq!([html.matches("<meter").count(), html.matches("value=\"75\"").count()], [2, 2]);
}

#[test]
fn links_carry_any_name() {
    assert_eq!(link::volume("../a b&é#"), "/console/volumes/show?name=../a%20b%26%C3%A9%23");
    assert!(!link::is_within("/consoles", link::START));
}

#[test]
fn a_page_with_all_its_files_has_at_most_80_kb() {
    let files: usize = assets::ALL.iter().map(|asset| asset.text.len()).sum();
    let health = |number| {
        json!({"shard": number, "status": "degraded", "advice": format!("start node-{number}"),
            "down_nodes": [format!("node-{number}")]})
    };
    let crowded = StartPage {
        shards: from_value((0..1000).map(|number| shard(number, "node-1")).collect()).unwrap(),
        operations: vec![from_value(operation("replace-100-2-4")).unwrap(); 1000],
        ..start((0..1000).map(health).collect(), json!([]))
    };
    let volumes = vec![volume("k8s/pvc-0b6f2a4e-7c1d-4f0a-9a55-3d2e8c7b1f90"); PAGE_ROWS];
    let volumes = Ok(from_value(list(volumes.into())).unwrap());
    let full = VolumesPage { frame: frame(true), query: VolumeQuery::default(), volumes };
    for html in [crowded.to_string(), full.to_string()] {
        assert!(files + html.len() <= 80_000, "{files} + {} bytes", html.len());
    }
}
