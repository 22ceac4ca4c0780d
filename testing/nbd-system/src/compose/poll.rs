//! Polls a condition, with a timeout.

use std::time::Duration;

use anyhow::Context as _;
use nbd_testkit::{DEADLINE, poll};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until `check` succeeds.
///
/// # Errors
/// On timeout, returns the last error of `check`.
pub(crate) fn wait_for<T>(
    what: &str,
    check: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    poll(DEADLINE, POLL_INTERVAL, check).with_context(|| format!("waited {DEADLINE:?} for {what}"))
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn polling_stops_at_the_first_success() {
        let mut checks = 0;
        let third = wait_for("the third check", || {
            checks += 1;
            if checks < 3 { bail!("not yet") } else { Ok(checks) }
        });
        assert_eq!(third.unwrap(), 3);
    }
}
