//! Formats values for templates. The traits let a template write `volume.size.bytes()`.

use nbd_api::job::{JobRun, JobSettings};
use nbd_api::operation::ProgressUnit;
use nbd_api::receiver::Delivery;
use nbd_api::text::visible;
use nbd_api::{
    BalancerState, HealthStatus, Member, MemberRole, Node, NodeState, OperationKind,
    OperationState, Progress, RecentIo, Session, Timestamp, WriteStage, human,
};

use crate::figures::frequency;

/// Stands for a value that is unknown.
pub(crate) const UNKNOWN: &str = "–";

/// A name in a table is cut to this many characters. Names can have 4096.
const SHORT_CHARS_MAX: usize = 64;

/// A list in a sentence names at most this many items.
const LISTED_MAX: usize = 4;

/// A state in words. The class only adds a colour and a shape.
pub(crate) struct Status {
    pub(crate) class: &'static str,
    pub(crate) word: &'static str,
}

pub(crate) trait HasStatus {
    fn status(&self) -> Status;
}

impl HasStatus for HealthStatus {
    fn status(&self) -> Status {
        match self {
            Self::Ok => Status { class: "good", word: "Healthy" },
            Self::Degraded => Status { class: "warn", word: "Degraded" },
            Self::Down => Status { class: "bad", word: "Down" },
        }
    }
}

impl HasStatus for Node {
    fn status(&self) -> Status {
        match (self.state, self.cordoned) {
            (NodeState::Up, false) => Status { class: "good", word: "Up" },
            (NodeState::Up, true) => Status { class: "warn", word: "Cordoned" },
            (NodeState::Down, false) => Status { class: "bad", word: "Down" },
            (NodeState::Down, true) => Status { class: "bad", word: "Down, cordoned" },
        }
    }
}

impl HasStatus for BalancerState {
    fn status(&self) -> Status {
        match self {
            Self::Up => Status { class: "good", word: "Up" },
            Self::Silent => Status { class: "bad", word: "Silent" },
            Self::Stopped => Status { class: "warn", word: "Stopped" },
        }
    }
}

impl HasStatus for Member {
    fn status(&self) -> Status {
        match (self.alive, self.resync) {
            _ if self.diverged => Status { class: "bad", word: "Other history" },
            (false, _) => Status { class: "bad", word: "No answer" },
            _ if self.stalled => Status { class: "bad", word: "Stalled" },
            (true, Some(_)) => Status { class: "warn", word: "Resyncing" },
            (true, None) => Status { class: "good", word: "Alive" },
        }
    }
}

impl HasStatus for Session {
    fn status(&self) -> Status {
        match (&self.attachment, self.lost) {
            (Some(_), _) => Status { class: "good", word: "Attached" },
            (None, None) => Status { class: "warn", word: "Detached" },
            (None, Some(_)) => Status { class: "bad", word: "Lost" },
        }
    }
}

impl HasStatus for OperationState {
    fn status(&self) -> Status {
        match self {
            Self::Running => Status { class: "warn", word: "Running" },
            Self::Done => Status { class: "good", word: "Done" },
            Self::Ended => Status { class: "bad", word: "Not completed" },
        }
    }
}

impl HasStatus for JobRun {
    fn status(&self) -> Status {
        match self.error {
            None => Status { class: "good", word: "Succeeded" },
            Some(_) => Status { class: "bad", word: "Failed" },
        }
    }
}

impl HasStatus for Delivery {
    fn status(&self) -> Status {
        match self.error {
            None => Status { class: "good", word: "Delivered" },
            Some(_) => Status { class: "bad", word: "Failed" },
        }
    }
}

/// A value that one word or phrase describes.
pub(crate) trait Words {
    fn words(&self) -> String;
}

impl Words for MemberRole {
    fn words(&self) -> String {
        let word = match self {
            Self::Leader => "Leader",
            Self::Voter => "Voter",
            Self::Learner => "Learner",
        };
        word.to_owned()
    }
}

impl Words for OperationKind {
    fn words(&self) -> String {
        let words = match self {
            Self::Add => "Add a replica",
            Self::Replace => "Replace a replica",
            Self::Resync => "Resync a replica",
            Self::Drain => "Drain a node",
            Self::Flatten => "Flatten a volume",
            Self::Remove => "Remove a node",
            Self::Backup => "Run a backup job",
            Self::Restore => "Restore a volume",
        };
        words.to_owned()
    }
}

impl Words for Progress {
    fn words(&self) -> String {
        let amounts = match self.unit {
            ProgressUnit::Bytes => format!("{} of {}", self.done.bytes(), self.total.bytes()),
            ProgressUnit::Shards => format!("{} of {}", self.done, self.total.counted("shard")),
            ProgressUnit::Volumes => {
                format!("{} of {}", self.done.grouped(), self.total.counted("volume"))
            }
        };
        match self.seconds_left {
            Some(seconds) => format!("{amounts}, {} left", seconds.seconds()),
            None => amounts,
        }
    }
}

/// `To offsite at 02:00 UTC, keeps daily:14, only tier=gold`
impl Words for JobSettings {
    fn words(&self) -> String {
        let when = match &self.at {
            Some(at) => format!("at {at} {}", self.time_zone.as_deref().unwrap_or("UTC")),
            None => format!("every {}", self.every_seconds.seconds()),
        };
        let keep = self.keep.as_deref().unwrap_or("all");
        let mut parts = vec![format!("To {} {when}, keeps {keep}", self.repository)];
        parts
            .extend(self.labels.iter().map(|(key, value)| format!("only {key}={}", value.short())));
        parts.extend(self.together.then(|| "all volumes at one instant".to_owned()));
        parts.join(", ")
    }
}

/// The replicas of a node: `2, leads 1`.
impl Words for Node {
    fn words(&self) -> String {
        match self.shards.iter().filter(|shard| shard.role == MemberRole::Leader).count() {
            0 => self.shards.len().to_string(),
            led => format!("{}, leads {led}", self.shards.len()),
        }
    }
}

/// The rate of all requests: `1,200`.
impl Words for Option<RecentIo> {
    fn words(&self) -> String {
        frequency(self.map_or(0.0, |io| io.reads.per_second + io.writes.per_second))
    }
}

impl Words for WriteStage {
    fn words(&self) -> String {
        let words = match self.stage.as_str() {
            "queue" => "Wait for an entry of the log",
            "append" => "Wait for the log's next write",
            "fsync" => "Write the log",
            "replicate" => "Replicate to a follower",
            "commit" => "Commit: all up to the majority",
            "apply" => "Apply",
            "reply" => "Reply",
            other => other,
        };
        words.to_owned()
    }
}

/// Says which shards are missing from a list.
impl Words for [u32] {
    fn words(&self) -> String {
        let verb = if self.len() == 1 { "does" } else { "do" };
        format!("{} {verb} not answer", shards(self)).sentence()
    }
}

pub(crate) trait Number {
    /// `None` if the number is unknown.
    fn value(&self) -> Option<u64>;

    fn shown(&self, format: impl Fn(u64) -> String) -> String {
        self.value().map_or_else(|| UNKNOWN.to_owned(), format)
    }

    /// `10,000`
    fn grouped(&self) -> String {
        self.shown(|number| {
            let mut digits = number.to_string();
            for at in (1..digits.len()).rev().skip(2).step_by(3) {
                digits.insert(at, ',');
            }
            digits
        })
    }

    /// `1 shard`, `2 shards`
    fn counted(&self, noun: &str) -> String {
        format!("{} {noun}{}", self.grouped(), if self.value() == Some(1) { "" } else { "s" })
    }

    /// `1.5 GiB`
    fn bytes(&self) -> String {
        self.shown(|bytes| {
            let mut unit = 1_u128;
            for name in ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"] {
                let tenths = (u128::from(bytes) * 10 + unit / 2) / unit;
                match (tenths / 10, tenths % 10) {
                    (1024.., _) => unit *= 1024,
                    (whole, 0) => return format!("{whole}\u{a0}{name}"),
                    (whole, tenth) => return format!("{whole}.{tenth}\u{a0}{name}"),
                }
            }
            unreachable!("64 bits hold at most 16 EiB")
        })
    }

    /// A latency in microseconds. It is an estimate, so it gets few digits.
    fn microseconds(&self) -> String {
        self.shown(|us| match us {
            0..1000 => format!("{us}\u{a0}µs"),
            1000..10_000 => format!("{}.{}\u{a0}ms", us / 1000, us / 100 % 10),
            10_000..1_000_000 => format!("{}\u{a0}ms", us / 1000),
            _ => format!("{}.{}\u{a0}s", us / 1_000_000, us / 100_000 % 10),
        })
    }

    /// A duration in seconds, with one unit.
    fn seconds(&self) -> String {
        self.shown(|seconds| human::age(seconds, human::Style::Spaced))
    }
}

impl Number for u64 {
    fn value(&self) -> Option<u64> {
        Some(*self)
    }
}

impl Number for u32 {
    fn value(&self) -> Option<u64> {
        Some((*self).into())
    }
}

impl Number for usize {
    fn value(&self) -> Option<u64> {
        u64::try_from(*self).ok()
    }
}

impl<T: Number> Number for Option<T> {
    fn value(&self) -> Option<u64> {
        self.as_ref()?.value()
    }
}

pub(crate) trait Time {
    fn time(&self) -> Option<Timestamp>;

    /// `2026-01-31 12:00`, in UTC.
    fn minute(&self) -> String {
        let format = |time: Timestamp| time.strftime("%Y-%m-%d\u{a0}%H:%M").to_string();
        self.time().map_or_else(|| UNKNOWN.to_owned(), format)
    }

    /// `2026-01-31 12:00:59`, in UTC.
    fn second(&self) -> String {
        let format = |time: Timestamp| time.strftime("%Y-%m-%d\u{a0}%H:%M:%S").to_string();
        self.time().map_or_else(|| UNKNOWN.to_owned(), format)
    }

    /// The time that has passed until `now`. A future time, caused by clock skew, counts as zero.
    fn age(&self, now: &Timestamp) -> String {
        let age = |time| u64::try_from(now.duration_since(time).as_secs()).unwrap_or(0);
        self.time().map(age).seconds()
    }
}

impl Time for Timestamp {
    fn time(&self) -> Option<Timestamp> {
        Some(*self)
    }
}

impl Time for Option<Timestamp> {
    fn time(&self) -> Option<Timestamp> {
        *self
    }
}

pub(crate) trait Text {
    /// Escapes invisible characters, which could make one name look like another.
    fn visible(&self) -> String;
    /// Like [`visible`](Self::visible), but cuts out the middle of a long text. Names often differ
    /// only at their end.
    fn short(&self) -> String;
    /// Turns a message of the API into a sentence. A first word with a digit or a hyphen may be a
    /// name, and keeps its case.
    fn sentence(&self) -> String;
    /// Splits a message at its backticks. `true` marks the parts that are commands.
    fn parts(&self) -> Vec<(bool, String)>;
}

impl Text for str {
    fn visible(&self) -> String {
        // A link that consists of spaces could not be seen or clicked.
        if self.trim() == self { visible(self) } else { format!("\"{}\"", visible(self)) }
    }

    fn short(&self) -> String {
        let shown = self.visible();
        let count = shown.chars().count();
        if count <= SHORT_CHARS_MAX {
            return shown;
        }
        let tail = SHORT_CHARS_MAX / 4;
        let head = shown.chars().take(SHORT_CHARS_MAX - tail - 1);
        head.chain(['…']).chain(shown.chars().skip(count - tail)).collect()
    }

    fn sentence(&self) -> String {
        let mut text = visible(self);
        let first = text.split([' ', ':']).next().unwrap_or_default();
        if !first.is_empty() && first.bytes().all(|byte| byte.is_ascii_lowercase()) {
            text[..1].make_ascii_uppercase();
        }
        if !text.ends_with('.') {
            text.push('.');
        }
        text
    }

    fn parts(&self) -> Vec<(bool, String)> {
        let sentence = self.sentence();
        let parts = sentence.split('`').map(Self::to_owned);
        [false, true].into_iter().cycle().zip(parts).collect()
    }
}

/// `a`, `a and b`, `a, b and c`, or `a, b, c and 7 more`.
pub(crate) fn listed<T: ToString>(items: &[T]) -> String {
    let mut names: Vec<String> = items.iter().take(LISTED_MAX).map(T::to_string).collect();
    if items.len() > LISTED_MAX {
        names[LISTED_MAX - 1] = format!("{} more", items.len() - (LISTED_MAX - 1));
    }
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

/// `shard 1`, or `shards 1 and 2`.
pub(crate) fn shards(numbers: &[u32]) -> String {
    format!("shard{} {}", if numbers.len() == 1 { "" } else { "s" }, listed(numbers))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain<const N: usize>(texts: [String; N]) -> [String; N] {
        texts.map(|text| text.replace('\u{a0}', " "))
    }

    #[test]
    fn numbers_are_easy_to_read() {
        let grouped = [0_u64, 999, 1000, 100_000, 1_234_567].map(|number| number.grouped());
        assert_eq!(grouped, ["0", "999", "1,000", "100,000", "1,234,567"]);
        let sizes = [0, 1023, 1536, (1 << 30) - 1, u64::MAX].map(|size| size.bytes());
        assert_eq!(plain(sizes), ["0 B", "1023 B", "1.5 KiB", "1 GiB", "16 EiB"]);
        let times = [999_u64, 1250, 45_600, 8_388_608].map(|us| us.microseconds());
        assert_eq!(plain(times), ["999 µs", "1.2 ms", "45 ms", "8.3 s"]);
        assert_eq!(None::<u64>.bytes(), UNKNOWN);
    }

    #[test]
    fn long_names_keep_both_ends() {
        let short = format!("start{}end", "é".repeat(4000)).short();
        assert!(short.starts_with("start") && short.ends_with("end"), "{short}");
        assert_eq!(short.chars().count(), SHORT_CHARS_MAX);
        assert_eq!([" ", "a\u{202e}b"].map(Text::short), ["\" \"", r"a\u{202e}b"]);
    }

    #[test]
    fn messages_become_sentences_but_names_keep_their_case() {
        let sentences = ["the disk is full", "nbd-1 is down", "é", ""].map(Text::sentence);
        assert_eq!(sentences, ["The disk is full.", "nbd-1 is down.", "é.", "."]);
    }

    #[test]
    fn long_lists_are_cut() {
        let lists = [1, 2, 4, 9].map(|count| listed(&(0..count).collect::<Vec<u32>>()));
        assert_eq!(lists, ["0", "0 and 1", "0, 1, 2 and 3", "0, 1, 2 and 6 more"]);
    }
}
