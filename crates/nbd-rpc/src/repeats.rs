//! Keeps a warning about another node from filling the log.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

/// How long a logged warning is not repeated.
const QUIET_TIME: Duration = Duration::from_secs(600);

/// Maximum number of subjects within `QUIET_TIME`. Warnings about further ones are dropped.
const SUBJECTS_MAX: usize = 64;

/// The subjects of recent warnings.
#[derive(Debug, Default)]
pub struct RecentWarnings(HashMap<u64, Instant>);

impl RecentWarnings {
    /// Returns whether to log a warning about `subject`, and records it if so.
    pub fn is_due(&mut self, subject: &str, now: Instant) -> bool {
        self.0.retain(|_, at| now.saturating_duration_since(*at) < QUIET_TIME);
        // A hash bounds the memory, because the subject may come from a peer.
        let subject = BuildHasherDefault::<DefaultHasher>::default().hash_one(subject);
        let is_due = self.0.len() < SUBJECTS_MAX && !self.0.contains_key(&subject);
        if is_due {
            self.0.insert(subject, now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_subject_is_due_once_in_a_while_and_their_number_is_bounded() {
        let (mut warnings, now) = (RecentWarnings::default(), Instant::now());
        assert!(warnings.is_due("a", now) && warnings.is_due("b", now));
        assert!(!warnings.is_due("a", now + QUIET_TIME / 2));
        let later = now + QUIET_TIME;
        assert!(warnings.is_due("a", later));
        let due = (0..1000).filter(|number| warnings.is_due(&number.to_string(), later));
        assert_eq!(due.count(), SUBJECTS_MAX - 1);
    }
}
