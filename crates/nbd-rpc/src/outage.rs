//! Decides which failed attempts to reach a node are worth a log line.

/// The failures since the last success.
///
/// The errors of a dead machine alternate, for example between a timeout and a missing route. So
/// only the first of them is news. A refusal is news if its reason differs from the previous one.
#[derive(Debug, Default)]
pub struct Outage {
    has_begun: bool,
    refusal: Option<String>,
}

impl Outage {
    /// Records a failed attempt, and returns whether to log it.
    pub fn is_news(&mut self, why: &str, is_refusal: bool) -> bool {
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        let is_new_refusal = is_refusal && self.refusal.as_deref() != Some(why);
        if is_new_refusal {
            self.refusal = Some(why.to_owned());
        }
        is_first || is_new_refusal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_machine_is_logged_once_and_so_is_each_refusal() {
        let mut outage = Outage::default();
        assert!(outage.is_news("timed out", false));
        assert!(!outage.is_news("No route to host", false));
        assert!(outage.is_news("another cluster", true));
        assert!(!outage.is_news("timed out", false));
        assert!(!outage.is_news("another cluster", true));
        assert!(outage.is_news("another node", true));
    }
}
