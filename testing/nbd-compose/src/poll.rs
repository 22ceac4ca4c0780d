//! Polls a condition, with a timeout.

use std::thread;
use std::time::{Duration, Instant};

/// A generous timeout for recovery from any fault.
const DEADLINE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until `check` succeeds.
///
/// # Errors
/// On timeout, returns the last error of `check`.
pub(crate) fn wait_for<T>(
    what: &str,
    mut check: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match check() {
            Err(error) if started.elapsed() > DEADLINE => {
                return Err(error.context(format!("waited {DEADLINE:?} for {what}")));
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
            found => return found,
        }
    }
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
