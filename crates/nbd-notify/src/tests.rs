//! Runs a tracker and a journal with a simulated clock.

use std::time::{Duration, Instant};

use nbd_api::receiver::ReceiverFormat;
use nbd_api::{ClusterHealth, Timestamp};
use serde_json::{Value, from_value, json};

use crate::destination::webhook::{content, retry_time};
use crate::message::Kind::{self, Problem, Reminder, Resolved};
use crate::send_error::{Reach, Recipients};
use crate::{Destination, Journal, Message, SendError, Tracker};

const DELAY: Duration = Duration::from_secs(30);

fn health(status: &str, down: &[&str], kinds: &[&str]) -> ClusterHealth {
    let shards = [0, 1].map(|it| json!({"shard": it, "status": status, "down_nodes": down}));
    let warnings = kinds.iter().map(|it| json!({"kind": it, "message": it, "advice": "act"}));
    let warnings = Vec::from_iter(warnings);
    from_value(json!({"status": status, "shards": shards, "warnings": warnings})).unwrap()
}

fn warns(kinds: &[&str]) -> ClusterHealth {
    health("ok", &[], kinds)
}

fn overdue(volumes: &[&str]) -> ClusterHealth {
    let mut health = warns(&["mirror_overdue"]);
    health.warnings[0].volumes = volumes.iter().map(ToString::to_string).collect();
    health.warnings[0].volume_count = Some(volumes.len() as u64);
    health
}

fn tracker() -> Tracker {
    Tracker::new(DELAY, "m3".to_owned())
}

fn refusal() -> SendError {
    "refused".to_owned().into()
}

struct Sender {
    tracker: Tracker,
    journal: Journal,
    now: (Instant, Timestamp),
    error: Option<SendError>,
    last: Message,
}

impl Sender {
    fn new() -> Self {
        let (mut journal, now) = (Journal::default(), (Instant::now(), Timestamp::now()));
        journal.add_receiver("ops");
        Self { tracker: tracker(), journal, now, error: None, last: Message::test() }
    }

    fn run(&mut self, seconds: u32, health: &ClusterHealth) -> Vec<Kind> {
        let (mut sent, step) = (Vec::new(), Duration::from_secs(1));
        for _ in 0..seconds {
            let (now, time) = self.now;
            self.now = (now + step, time + step);
            if let Some(changes) = self.tracker.observe(health, &self.journal, now) {
                self.journal.apply(&changes, time);
            }
            if let Some(message) = self.journal.message("ops", &[], time) {
                self.journal.note("ops", &message, self.error.as_ref(), time);
                sent.push(message.kind);
                self.last = message;
            }
        }
        sent
    }

    #[track_caller]
    fn sends(&mut self, seconds: u32, health: &ClusterHealth, expected: &[Kind]) {
        assert_eq!(self.run(seconds, health), expected, "{:?}", self.last);
    }
}

#[test]
fn a_problem_is_sent_after_the_delay_each_day_and_at_its_end() {
    let mut sender = Sender::new();
    sender.sends(29, &warns(&["slow"]), &[]);
    sender.sends(5, &warns(&[]), &[]);
    sender.sends(30, &warns(&["slow"]), &[]);
    sender.sends(1, &warns(&["slow"]), &[Problem]);
    sender.now.1 += Duration::from_secs(86_300);
    sender.sends(90, &warns(&["slow"]), &[]);
    sender.sends(90, &warns(&["slow"]), &[Reminder]);
    sender.sends(90, &warns(&[]), &[Resolved]);
}

#[test]
fn a_lost_machine_and_its_return_make_one_message_each_also_with_a_new_sender() {
    let (mut sender, lost) = (Sender::new(), health("degraded", &["b"], &["balancer"]));
    sender.sends(3, &health("down", &["b"], &[]), &[]);
    sender.sends(17, &health("degraded", &["b"], &[]), &[]);
    sender.sends(21, &lost, &[Problem]);
    sender.tracker = tracker();
    sender.sends(100, &lost, &[]);
    sender.sends(12, &health("degraded", &[], &["control"]), &[]);
    sender.sends(100, &warns(&[]), &[Resolved]);
    assert_eq!(sender.last.title("prod"), "Cinderblock cluster prod: ok again");
}

#[test]
fn worse_is_news_and_an_outage_ends_nothing() {
    let mut sender = Sender::new();
    sender.sends(60, &health("degraded", &["a"], &["job"]), &[Problem]);
    sender.sends(60, &health("degraded", &["a"], &["job", "job"]), &[Problem]);
    sender.sends(60, &health("degraded", &["a", "b"], &["job", "job"]), &[Problem]);
    sender.sends(900, &health("down", &["a", "b"], &[]), &[Problem]);
    assert!(!sender.last.text("prod").contains("Ended"));
}

#[test]
fn a_further_or_another_volume_is_news_and_one_less_is_not() {
    let mut sender = Sender::new();
    sender.sends(60, &overdue(&["a"]), &[Problem]);
    sender.sends(60, &overdue(&["b", "a"]), &[Problem]);
    sender.sends(60, &overdue(&["a", "b"]), &[]);
    sender.sends(60, &overdue(&["a"]), &[]);
    sender.sends(60, &overdue(&["b", "a"]), &[Problem]);
    sender.sends(60, &overdue(&["c", "a"]), &[Problem]);
    sender.sends(60, &overdue(&["d"]), &[Problem]);
}

#[test]
fn a_machine_whose_own_node_is_the_cluster_reports_it_as_down() {
    let mut sender = Sender::new();
    sender.sends(60, &health("down", &["m3"], &[]), &[Problem]);
    assert_eq!(sender.last.title("prod"), "Cinderblock cluster prod: down");
}

#[test]
fn an_unconfirmed_message_is_repeated_soon_and_then_each_hour() {
    let mut sender = Sender { error: Some(refusal().reaching(Reach::Unknown)), ..Sender::new() };
    sender.sends(60, &warns(&["slow"]), &[Problem]);
    assert!(sender.journal.is_failing("ops"));
    let mut health = warns(&["slow", "receiver_failing"]);
    health.warnings[1].peer = Some("ops".to_owned());
    sender.sends(120, &health, &[Reminder]);
    sender.sends(3500, &health, &[]);
    sender.sends(3600, &health, &[Reminder]);
    sender.error = None;
    sender.sends(7200, &health, &[Reminder]);
}

#[test]
fn a_deferred_recipient_is_retried_alone_and_is_an_error_after_half_an_hour() {
    let reach = Reach::Part { deferred: Recipients(2), is_final: false };
    let mut sender = Sender { error: Some(refusal().reaching(reach)), ..Sender::new() };
    let has_error = |sender: &Sender| sender.journal.delivery("ops").unwrap().error.is_some();
    sender.run(1800, &warns(&["slow"]));
    assert!(sender.last.only_to == Some(Recipients(2)) && !has_error(&sender));
    sender.run(60, &warns(&["slow"]));
    assert!(has_error(&sender) && !sender.journal.is_failing("ops"));
    sender.sends(60, &warns(&["slow"]), &[]);
}

#[test]
fn a_mail_that_is_deferred_for_all_is_a_failure_only_after_half_an_hour() {
    let mut sender = Sender { error: Some(refusal().reaching(Reach::NobodyYet)), ..Sender::new() };
    sender.run(1800, &warns(&["slow"]));
    assert!(!sender.journal.is_failing("ops"));
    sender.run(60, &warns(&["slow"]));
    assert!(sender.journal.is_failing("ops"));
    sender.error = None;
    sender.sends(60, &warns(&["slow"]), &[Problem]);
}

#[test]
fn a_pause_from_a_clock_that_was_ahead_does_not_count() {
    let mut sender = Sender::new();
    let retry_after = Some(sender.now.1 + Duration::from_hours(48));
    let error = refusal().reaching(Reach::Nobody { retry_after });
    sender.journal.note("ops", &Message::test(), Some(&error), sender.now.1);
    sender.sends(60, &warns(&["slow"]), &[Problem]);
}

#[test]
fn a_server_can_ask_for_a_pause_of_up_to_an_hour() {
    let now: Timestamp = "1994-11-06T08:49:00Z".parse().unwrap();
    let wait = |wish| retry_time(wish, now).map(|time| time.duration_since(now).as_secs());
    let wishes = ["300", "Sun, 06 Nov 1994 08:49:37 GMT", "18446744073709551615", "soon"];
    assert_eq!(wishes.map(wait), [Some(300), Some(37), Some(3600), None]);
}

#[test]
fn flapping_neither_floods_nor_stays_silent() {
    for (seconds, messages) in [(10, 1), (40, 9)] {
        let mut sender = Sender::new();
        let phases = [warns(&["slow"]), warns(&[])];
        let sent = phases.iter().cycle().take(100).flat_map(|it| sender.run(seconds, it));
        assert_eq!(sent.count(), messages);
        sender.sends(330, &warns(&[]), &[Resolved]);
    }
}

#[test]
fn a_receiver_hears_of_what_came_and_went_while_it_failed() {
    let mut sender = Sender { error: Some(refusal()), ..Sender::new() };
    sender.run(60, &warns(&["slow"]));
    sender.run(60, &warns(&[]));
    sender.error = None;
    sender.sends(60, &warns(&[]), &[Resolved]);
    assert!(sender.last.text("prod").contains("Ended: slow"));
}

#[test]
fn another_sender_reports_the_end_of_an_outage() {
    let (mut alone, mut other) = (Sender::new(), Sender::new());
    let base = alone.journal.clone();
    alone.sends(60, &health("down", &["a", "b"], &[]), &[Problem]);
    other.journal.merge(&base, &alone.journal);
    other.sends(60, &warns(&[]), &[Resolved]);
}

// Bug: an end was never sent if the leader returned between its record and its message.
#[test]
fn an_end_that_was_not_sent_outlasts_the_merge() {
    for is_sent in [false, true] {
        let (mut alone, mut other) = (Sender::new(), Sender::new());
        let base = alone.journal.clone();
        alone.sends(60, &health("down", &["a", "b"], &[]), &[Problem]);
        alone.error = (!is_sent).then(refusal);
        alone.run(60, &warns(&[]));
        for expected in [if is_sent { &[][..] } else { &[Resolved] }, &[]] {
            other.journal.merge(&base, &alone.journal);
            other.sends(60, &warns(&[]), expected);
        }
    }
}

#[test]
fn repeated_heartbeats_and_failures_change_nothing() {
    let mut journal = Sender::new().journal;
    for error in [None, Some(refusal()), None] {
        for (time, is_change) in [(Timestamp::UNIX_EPOCH, true), (Timestamp::MAX, false)] {
            let before = journal.clone();
            journal.note("ops", &Message::heartbeat(), error.as_ref(), time);
            assert_eq!(journal != before, is_change);
        }
    }
}

#[test]
fn any_text_stays_text_and_fits() {
    let text = "<!channel> & \"ü\"\r\nBcc: x".repeat(100);
    let (mut sender, mut health) = (Sender::new(), warns(&["certificate_lacks_address"; 50]));
    for (number, warning) in health.warnings.iter_mut().enumerate() {
        let name = Some(format!("{number:063}"));
        (warning.node, warning.peer) = (name.clone(), name);
        (warning.message, warning.advice) = (text.clone(), text.clone());
        warning.volumes = (0..10).map(|it| format!("db{it}")).collect();
        warning.volume_count = Some(10);
    }
    sender.sends(60, &health, &[Problem]);
    let body = |format| content(format, "prod", "m3", &sender.last).body;
    let slack: Value = serde_json::from_str(&body(ReceiverFormat::Slack)).unwrap();
    let slack = slack["text"].as_str().unwrap();
    assert!(slack.contains("&lt;!channel&gt; &amp; \"ü\"  Bcc") && !slack.contains('<'));
    assert!(slack.len() <= 4000 && body(ReceiverFormat::Ntfy).len() <= 4096);
    assert!(!sender.last.title("a\r\nb").contains('\n'));

    sender.sends(60, &self::health("down", &[], &[]), &[Problem]);
    let reach = Reach::Part { deferred: Recipients(u64::MAX), is_final: true };
    let failure = SendError::from(text).reaching(reach);
    sender.journal.remove_receiver("ops");
    for name in (0..16).map(|number| format!("{number:032}")) {
        sender.journal.add_receiver(&name);
        sender.journal.note(&name, &sender.last, Some(&failure), sender.now.1);
    }
    let stored = serde_json::to_string(&sender.journal).unwrap();
    assert!(stored.len() <= Journal::BYTES_MAX, "{}", stored.len());
    assert_eq!(serde_json::from_str::<Journal>(&stored).unwrap(), sender.journal);
}

#[test]
fn a_mistake_is_named_without_the_url() {
    for (field, mut settings) in [
        ("url", json!({"url": "file:///hidden"})),
        ("url", json!({"url": "https://a.invalid/\nhidden"})),
        ("url", json!({"url": "https://a.invalid:hidden"})),
        ("url", json!({"url": "http://me:hidden@a.invalid"})),
        ("url", json!({"url": "smtp://me:1/hidden@a.invalid"})),
        ("ca_certificates", json!({"url": "https://a.invalid", "ca_certificates": "hidden"})),
        ("format", json!({"url": "smtp://a.invalid", "format": "slack"})),
        ("to", json!({"url": "smtp://a.invalid"})),
        ("to", json!({"url": "smtp://a.invalid", "to": ["a@a.invalid\r\nBcc: b@a.invalid"]})),
    ] {
        settings["name"] = json!("ops");
        let error = Destination::new(&from_value(settings).unwrap()).err().unwrap();
        assert!(error.field == field && !error.detail.contains("hidden"), "{error}");
    }
}
