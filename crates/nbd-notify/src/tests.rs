//! Runs a tracker and a journal with a simulated clock.

use std::time::{Duration, Instant};

use nbd_api::receiver::{Delivery, ReceiverFormat};
use nbd_api::{ClusterHealth, Timestamp};
use serde_json::{Value, from_value, json};

use crate::destination::webhook::content;
use crate::message::Kind::{self, Problem, Reminder, Resolved};
use crate::{Destination, Journal, Message, Tracker};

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

struct Sender {
    tracker: Tracker,
    journal: Journal,
    now: (Instant, Timestamp),
    error: Option<String>,
    last: Message,
}

impl Sender {
    fn new() -> Self {
        let (mut journal, now) = (Journal::default(), (Instant::now(), Timestamp::now()));
        journal.add_receiver("ops");
        Self { tracker: Tracker::new(DELAY), journal, now, error: None, last: Message::test() }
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
                self.journal.note("ops", &message, &Delivery { time, error: self.error.clone() });
                if self.error.is_none() {
                    self.journal.note_arrival("ops", &message, time);
                }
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
    sender.tracker = Tracker::new(DELAY);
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
    let mut sender = Sender { error: Some("refused".to_owned()), ..Sender::new() };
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
        alone.error = (!is_sent).then(|| "refused".to_owned());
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
    for error in [None, Some("refused".to_owned()), None] {
        for (time, is_change) in [(Timestamp::UNIX_EPOCH, true), (Timestamp::MAX, false)] {
            let before = journal.clone();
            journal.note("ops", &Message::heartbeat(), &Delivery { time, error: error.clone() });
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
    }
    sender.sends(60, &health, &[Problem]);
    let body = |format| content(format, "prod", &sender.last).body;
    let slack: Value = serde_json::from_str(&body(ReceiverFormat::Slack)).unwrap();
    let slack = slack["text"].as_str().unwrap();
    assert!(slack.contains("&lt;!channel&gt; &amp; \"ü\"  Bcc") && !slack.contains('<'));
    assert!(slack.len() <= 4000 && body(ReceiverFormat::Ntfy).len() <= 4096);
    assert!(!sender.last.title("a\r\nb").contains('\n'));

    sender.sends(60, &self::health("down", &[], &[]), &[Problem]);
    let failure = Delivery { time: sender.now.1, error: Some(text) };
    for name in (1..16).map(|number| format!("{number:032}")) {
        sender.journal.add_receiver(&name);
        sender.journal.note(&name, &Message::test(), &failure);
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
        ("format", json!({"url": "smtp://a.invalid", "format": "slack"})),
        ("to", json!({"url": "smtp://a.invalid"})),
        ("to", json!({"url": "smtp://a.invalid", "to": ["a@a.invalid\r\nBcc: b@a.invalid"]})),
    ] {
        settings["name"] = json!("ops");
        let error = Destination::new(&from_value(settings).unwrap()).err().unwrap();
        assert!(error.field == field && !error.detail.contains("hidden"), "{error}");
    }
}
