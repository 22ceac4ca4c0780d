//! Control APIs that report to webhooks and mail servers on loopback.

mod long;

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use nbd_system::receivers::{ANSWER_BODY, Answer, Webhook};
use nbd_testkit::{Cluster, ClusterBuilder, wait_until};

use crate::control::api::wait_for;
use crate::tls::https::flag;
use crate::views::{Operator, assert_shows};

/// One node, whose problems are reported after 2 s.
fn builder() -> ClusterBuilder {
    let builder = Cluster::builder().replicas(1).name("prod");
    builder.environment("NBD_TRIAL_NOTIFY_SECONDS", "2").environment("no_proxy", "127.0.0.1")
}

fn start(builder: ClusterBuilder) -> (Cluster, Operator) {
    let mut cluster = builder.start();
    let operator = Operator::of(&cluster);
    cluster.wait_for_map();
    (cluster, operator)
}

/// `name` may be followed by flags.
fn add(operator: &Operator, name: &str) -> Webhook {
    let webhook = Webhook::start().unwrap();
    operator.run(&format!("notify add {name} {}", webhook.url("/hush-path")), 0);
    webhook
}

/// The warning that [`set_warning`] causes.
const WARNING: &str = "placement is paused";

fn set_warning(operator: &Operator, is_on: bool) {
    operator.run(&format!("cluster set --placement {}", if is_on { "paused" } else { "auto" }), 0);
}

fn wait_for_event(operator: &Operator, kind: &str) -> String {
    let has_it = |page: &serde_json::Value| page.to_string().contains(WARNING);
    wait_for(&operator.0, &format!("events?kind={kind}"), has_it).to_string()
}

#[test]
fn each_format_gets_a_problem_and_its_end_beside_receivers_that_hang() {
    let (_cluster, operator) = start(builder());
    let [silent, endless, json, slack, ntfy] =
        ["a", "b", "json", "slack --format slack", "ntfy --format ntfy"]
            .map(|it| add(&operator, it));
    silent.answer(Answer::Never);
    endless.answer(Answer::Endless);
    operator.run("notify test b", 0);

    set_warning(&operator, true);
    let message = json.inbox.wait_for(WARNING).json();
    assert!(message["cluster"] == "prod" && message["kind"] == "problem", "{message}");
    assert_shows(message["text"].as_str().unwrap(), &["volumes", "--placement auto"]);
    assert!(!operator.run("notify list", 0).contains("failed"), "it has waited for the timeout");
    assert_eq!(slack.inbox.wait_for(WARNING).json()["mrkdwn"], false);
    let push = ntfy.inbox.wait_for(WARNING);
    assert_eq!((push.target.as_str(), push.header("priority")), ("POST /hush-path", Some("4")));
    assert_eq!(push.header("title"), push.body.lines().next());

    operator.run("health", 0);
    assert_shows(&operator.run("health --strict --wait --timeout 1s", 1), &[WARNING]);
    set_warning(&operator, false);
    json.inbox.wait_for(&format!("Ended: {WARNING}"));
}

#[test]
fn a_failing_receiver_is_a_warning_that_shows_no_secret() {
    let (cluster, operator) = start(builder());
    let (webhook, file) = (Webhook::start().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let url = format!("http://me:hush-word@{}/hush-path", webhook.address);
    fs::write(&file, format!("\u{feff}{url}\r\n")).unwrap();
    let mut shown = operator.run(&format!("notify add ops {}", flag("url-file", file.path())), 0);
    shown += &operator.run(&format!("notify add ops {url}"), 0);
    shown += &operator.run(&format!("notify add ops {url}2"), 3);

    for status in [307, 500] {
        webhook.answer(Answer::Status(status));
        let test = operator.run("notify test ops", 1);
        let reason = format!("it says: {ANSWER_BODY} to POST /***");
        assert_shows(&test, &[&format!("the server answers {status}"), &reason]);
        assert!(!test.contains("hush-") && !test.contains("second line"), "{test}");
    }
    operator.wait_for_warnings("receiver", &["receiver_failing"]);
    for words in ["notify list", "notify list --output json", "health", "events"] {
        shown += &operator.run(words, 0);
    }
    webhook.answer(Answer::Status(200));
    operator.wait_for_warnings("receiver", &[]);

    for request in webhook.inbox.all() {
        assert_eq!(request.target, "POST /hush-path");
        assert_eq!(request.header("authorization"), Some("Basic bWU6aHVzaC13b3Jk"));
        shown += &request.body;
    }
    shown += &operator.0.stderr();
    assert!(!shown.contains("hush-") && !shown.contains(ANSWER_BODY), "{shown}");
    let mut grep = Command::new("grep");
    grep.args(["-rlE", "hush-(word|path)"]).arg(cluster.directory());
    assert_eq!(String::from_utf8_lossy(&grep.output().unwrap().stdout), "");
    operator.run("notify rm ops", 0);
    operator.run("notify test ops", 2);
}

#[test]
fn an_overdue_mirror_hides_no_later_one() {
    let (_cluster, operator) = start(builder());
    let ops = add(&operator, "ops");
    for (count, (volume, year)) in (1..).zip([("retired", 2020), ("orders", 2021)]) {
        let labels = format!("-l cinderblock/last-mirror={year}-01-01T00:00:00Z");
        operator.run(&format!("volume create {volume} --size 1MiB {labels}"), 0);
        let problem = &ops.inbox.wait_for(volume).json()["problems"][0];
        assert!(problem["state"] == "new" && problem["count"] == count, "{problem}");
    }
}

#[test]
fn heartbeats_stop_while_no_problem_reaches_anybody() {
    let (_cluster, operator) = start(builder());
    let [ops, chat, alive] = ["ops", "chat", "alive --heartbeat 1s"].map(|it| add(&operator, it));
    let beats = || {
        alive.inbox.take();
        wait_until("heartbeats", || alive.inbox.all().len() >= 2);
    };
    ops.answer(Answer::Status(404));
    set_warning(&operator, true);
    chat.inbox.wait_for("receiver ops fail");
    beats();

    chat.answer(Answer::Status(404));
    operator.run("notify test chat", 1);
    alive.inbox.take();
    // The next attempt comes at least 5 s after the last. One heartbeat may have been under way.
    ops.inbox.take();
    wait_until("two retries", || ops.inbox.all().len() >= 2);
    assert!(alive.inbox.all().len() <= 1, "{:?}", alive.inbox.all());
    chat.answer(Answer::Status(200));
    operator.run("notify test chat", 0);
    beats();
}

#[test]
fn a_heartbeat_falls_back_to_get_and_a_problem_does_not() {
    let (_cluster, operator) = start(builder());
    for (name, flags, code) in [("alive", "--heartbeat 1h", 0), ("ops", "--format json", 1)] {
        add(&operator, &format!("{name} {flags}")).answer(Answer::OnlyToGet);
        operator.run(&format!("notify test {name}"), code);
    }
}

#[test]
fn all_control_apis_wait_as_long_as_the_server_asks() {
    let (cluster, operator) = start(builder());
    let (_second, ops) = (cluster.control(), add(&operator, "ops"));
    ops.answer(Answer::Later(12));
    set_warning(&operator, true);
    ops.inbox.wait_for(WARNING);
    let refused_at = Instant::now();
    ops.inbox.take();
    ops.inbox.wait_for(WARNING);
    assert!(refused_at.elapsed() > Duration::from_secs(10), "{:?}", refused_at.elapsed());
}

#[test]
fn only_an_admin_of_the_cluster_changes_receivers() {
    let cluster = builder().start();
    let file = cluster.directory().join("tokens");
    let tokens = [&["reader", "eye"][..], &["admin", "team", "--project=shop"]].map(|words| {
        let mut create = nbd_testkit::nbdctl();
        create.args(["token", "create"]).args(words).arg(flag("file", &file));
        format!("Bearer {}", String::from_utf8_lossy(&create.output().unwrap().stdout).trim())
    });
    let control = cluster.control_with(&[&flag("token-file", &file)]);
    for token in &tokens {
        for path in ["receivers", "receivers/ops/test", "notifications/pause"] {
            let headers = [("Authorization", token.as_str())];
            assert_eq!(
                control.send("POST", &format!("/api/v1/{path}"), &headers, "{}").status,
                403
            );
        }
    }
}

#[test]
fn a_pause_holds_back_problems_but_no_heartbeat_or_event() {
    let (cluster, operator) = start(builder());
    let _second = cluster.control();
    set_warning(&operator, true);
    wait_for_event(&operator, "warning_began");

    assert_shows(&operator.try_run("notify pause 8d").1, &["at most 7 days"]);
    operator.run("notify pause 2h", 0);
    let (ops, alive) = (add(&operator, "ops"), add(&operator, "alive --heartbeat 1s"));
    set_warning(&operator, false);
    wait_for_event(&operator, "warning_ended");
    wait_until("heartbeats", || alive.inbox.all().len() >= 3);
    assert!(ops.inbox.all().is_empty());
    assert_shows(&operator.run("notify list", 0), &["paused until", "never", "1s ok"]);

    operator.run("notify pause 0", 0);
    ops.inbox.wait_for(&format!("Ended: {WARNING}"));
    assert!(alive.inbox.all().iter().all(|it| it.json()["kind"] == "heartbeat"));
    assert_eq!(wait_for_event(&operator, "warning_began").matches(WARNING).count(), 1);
}

#[test]
fn requests_obey_the_proxy_variables() {
    let (proxy, far) = (Webhook::start().unwrap(), Webhook::start().unwrap());
    let (_cluster, operator) = start(builder().environment("http_proxy", &proxy.url("")));
    let url = format!("http://localhost:{}/x", far.address.port());
    operator.run(&format!("notify add far {url}"), 0);
    operator.run("notify test far", 0);
    assert_eq!(proxy.inbox.wait_for("test").target, format!("POST {url}"));
    let near = add(&operator, "near");
    operator.run("notify test near", 0);
    near.inbox.wait_for("test");
}

#[test]
fn adding_a_receiver_again_repairs_it_after_the_loss_of_the_sealing_key() {
    let (cluster, mut operator) = start(builder());
    let ops = add(&operator, "ops");
    operator.0.kill_9();
    fs::remove_file(cluster.directory().join("sealing.key")).unwrap();
    operator.0.spawn();
    wait_until("a failure", || operator.try_run("notify test ops").1.contains("sealing key"));
    operator.run(&format!("notify add ops {}", ops.url("/hush-path")), 0);
    operator.run("notify test ops", 0);
}

#[test]
fn a_warning_that_only_another_control_api_sees_is_sent() {
    let (cluster, operator) = start(builder());
    let ops = add(&operator, "ops");
    let file = cluster.directory().join("tokens");
    fs::write(&file, "admin:a:kept\n").unwrap();
    let _second = cluster.control_with(&[&flag("token-file", &file)]);
    fs::write(&file, "admn:b:wrong\nadmin:a:kept\n").unwrap();
    ops.inbox.wait_for("token_file_invalid");
}
