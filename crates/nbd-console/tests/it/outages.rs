//! What the pages say about an outage: its effect, its repair, its events and its remedies.

use nbd_api::{Event, Events, Placement, RepairState, ShardCopies, Timestamp};
use nbd_console::ManualPage;
use nbd_console::history_pages::{EventView, EventsPage};
use nbd_console::pages::{NodesPage, StartPage, VolumePage};
use serde_json::{from_value, json};

use crate::pages::{check, event, frame, list, node, plan, shard, start, text_of, volume_page};

/// Two shards with 10 volumes each are on `a`, `b` and `c`. Node `a` is down, and `d` is spare.
fn outage() -> StartPage {
    let health = |number: u32| {
        json!({
            "shard": number, "status": "degraded", "down_nodes": ["a"], "repair": "waiting",
            "repair_in_seconds": 480 + number,
        })
    };
    let mut page = start(json!([health(0), health(1)]), json!([]));
    let members = ["a", "b", "c"].map(
        |name| json!({"replica": 1, "node": name, "role": "voter", "alive": name != "a", "lag": 0}),
    );
    page.shards = from_value(json!([shard(0, "b"), shard(1, "b")])).unwrap();
    for shard in &mut page.shards {
        shard.members = from_value(json!(members)).unwrap();
        shard.copies = Some(ShardCopies { working: 2, wanted: 3 });
    }
    page.cluster.volumes = 20;
    page.nodes = from_value(["a", "b", "c", "d"].into_iter().map(node).collect()).unwrap();
    page.nodes[0].state = nbd_api::NodeState::Down;
    page.nodes[0].down_since = "2026-01-31T11:58:00Z".parse().ok();
    let waiting = |number: u32| {
        json!({
            "kind": "may_return", "shard": number, "message": "any words", "needs_operator": false,
            "node": "a", "reason": "repair", "cause": number.to_string(),
            "seconds_left": 480 + number,
        })
    };
    let mut plan = plan("x");
    plan["obstacles"] = json!([waiting(0), waiting(1)]);
    page.plan = from_value(plan).unwrap();
    page
}

#[test]
fn the_banner_says_what_an_outage_means_for_the_volumes() {
    let mut page = outage();
    let sentence = "Node a has been down for 2 min. All 20 volumes work, with 2 of 3 copies.";
    check(&page, &[sentence, "#shard_degraded"], &[]);
    page.shards[1].copies = Some(ShardCopies { working: 3, wanted: 3 });
    check(&page, &["All 20 volumes work, 10 of them with 2 of 3 copies."], &[]);
    page.shards[1].writable = Some(0);
    assert!(!text_of(&page, "sentence").contains("work"), "a full disk refuses writes");
}

#[test]
fn the_banner_promises_only_a_repair_that_can_start() {
    let mut page = outage();
    check(&page, &["Repair starts in 8 min."], &[]);
    page.health.shards[1].repair = Some(RepairState::NeedsMachine);
    check(&page, &["A repair needs one more machine."], &[]);
    page.plan.as_mut().unwrap().settings.placement = Placement::Paused;
    page.health.shards[1].repair = Some(RepairState::NotAutomatic);
    check(&page, &["because placement is paused."], &[]);
    page.health.shards[0].repair = Some(RepairState::Running);
    check(&page, &["A repair is running."], &[]);
}

#[test]
fn the_plan_names_an_obstacle_once_for_all_shards() {
    let page = NodesPage {
        frame: frame(true),
        nodes: from_value(list(json!([]))).unwrap(),
        stop: from_value(json!({"ok": true, "nodes": [], "blockers": []})).unwrap(),
        balancers: Vec::new(),
        plan: outage().plan,
    };
    check(&page, &["The repair of shards 0 and 1 waits 8 min for a to return."], &["any words"]);
}

#[test]
fn a_volume_names_the_nodes_of_its_copies_but_not_to_a_project() {
    let mut page = VolumePage { shard: outage().shards.pop(), ..volume_page("db") };
    check(&page, &["2 of 3", "node=a\">a<", "node=c\">c<", "No answer"], &[]);
    page.frame.has_project = true;
    check(&page, &["2 of 3"], &["/console/nodes", "/console/manual", ">c<"]);
}

#[test]
fn an_incident_takes_one_row_and_hides_no_other_warning() {
    let story = [
        (0, "node_down", "a"),
        (1, "warning_began", "a"),
        (2, "warning_began", "b"),
        (10, "planner_acted", "c"),
        (20, "replica_added", "c"),
        (21, "node_down", "b"),
        (22, "leader_missing", "c"),
        (23, "node_up", "a"),
        (50, "node_up", "b"),
    ];
    let happen = |(minute, kind, name): (i64, &str, &str)| Event {
        node: Some(name.to_owned()),
        time: Timestamp::from_second(minute * 60).unwrap(),
        warning: ["node_down", "leader_missing", "warning_began"].contains(&kind),
        ..event(kind)
    };
    let items = Vec::from_iter(story.into_iter().rev().map(happen));
    check(&StartPage { events: items.clone(), ..outage() }, &["4 later events"], &[]);
    let [volume, node, cursor] = [""; 3].map(str::to_owned);
    let (view, events) =
        (EventView::Summary, Events { items, next: Some("n".to_owned()), ..Events::default() });
    let mut page = EventsPage { frame: frame(true), volume, node, cursor, view, events };
    let html = page.to_string();
    let rows = html.split("data-kind=\"").skip(1).map(|rest| rest.split('"').next().unwrap());
    let expected = ["node_up", "leader_missing", "node_down", "warning_began", "node_down"];
    assert_eq!(Vec::from_iter(rows), expected);
    page.view = EventView::All;
    check(&page, &["data-kind=\"planner_acted\"", "show=all&#38;cursor=n"], &["<details"]);
}

#[test]
fn the_manual_has_anchors_and_links_only_to_pages_that_are_served() {
    let markdown = "# Help\n## Slow I/O\n## Slow I/O\n\n| kind | remedy |\n|-|-|\n\
        | `disk_slow` | [Drain](GROWTH.md#zones) `a_b` <img> [more](images/volume.png) |\n";
    let expected = [
        "<h2 id=\"slow-io\">Slow I/O</h2><h2 id=\"slow-io-1\">",
        "<td data-label=\"kind\"><code id=\"disk_slow\">",
        "<a href=\"GROWTH.md#zones\">Drain</a> <code>a_b</code>",
        "&#60;img&#62; more (docs/images/volume.png)</td>",
    ];
    check(&ManualPage::new(frame(false), markdown, &["GROWTH.md"]), &expected, &["|", "<img"]);
}
