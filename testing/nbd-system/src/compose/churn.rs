//! Short-lived clients that attach, read and disconnect while load balancers fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use nbd_testkit::{ClientError, ConnectOptions, NbdClient, Target};

use crate::compose::poll::wait_for;

/// Number of concurrent clients.
const CLIENTS: usize = 2;

/// Minimum number of connections that must complete during a fault.
const ATTEMPTS_MIN: usize = 2 * CLIENTS;

/// Client timeout. Generous even when a load balancer is frozen.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);

/// One connection, from attach to disconnect.
#[derive(Debug)]
struct Attempt {
    begin: Instant,
    end: Instant,
    error: Option<String>,
}

/// Threads that connect repeatedly until they are stopped.
#[derive(Debug)]
pub(crate) struct Churn {
    stop: Arc<AtomicBool>,
    /// Number of completed attempts.
    attempts: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<Vec<Attempt>>>,
}

impl Churn {
    /// Starts clients that attach to an existing volume at `target`.
    pub(crate) fn start(target: &Target, volume: &str) -> Self {
        let (stop, ended) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let thread = || {
            let (target, stop, ended) = (target.clone(), Arc::clone(&stop), Arc::clone(&ended));
            let options = ConnectOptions {
                export: volume.to_owned(),
                timeout: CLIENT_TIMEOUT,
                ..ConnectOptions::default()
            };
            thread::spawn(move || {
                let mut attempts = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let begin = Instant::now();
                    let error = attempt(&target, &options).err().map(|error| error.to_string());
                    attempts.push(Attempt { begin, end: Instant::now(), error });
                    ended.fetch_add(1, Ordering::Relaxed);
                }
                attempts
            })
        };
        let threads = (0..CLIENTS).map(|_| thread()).collect();
        Self { stop, attempts: ended, threads }
    }

    /// Waits until enough new attempts have completed.
    ///
    /// # Errors
    /// On timeout.
    pub(crate) fn wait_for_attempts(&self) -> anyhow::Result<()> {
        // Attempts that are already in progress do not count.
        let enough = self.attempts.load(Ordering::Relaxed) + CLIENTS + ATTEMPTS_MIN;
        wait_for("short-lived clients to complete", || {
            let attempts = self.attempts.load(Ordering::Relaxed);
            if attempts < enough {
                bail!("{attempts} of {enough} have completed");
            }
            Ok(())
        })
    }

    /// Stops the clients, checks their results, and returns a summary.
    ///
    /// `began` holds the start and end time of the command that injected the fault, and `until` is
    /// the end of the fault. Only attempts that overlap with the command may fail, at most as many
    /// as there are clients. Some attempts must have completed during the fault.
    ///
    /// # Errors
    /// If one of these conditions does not hold.
    pub(crate) fn finish(
        self,
        began: (Instant, Instant),
        until: Instant,
    ) -> anyhow::Result<String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut attempts = Vec::new();
        for thread in self.threads {
            attempts.extend(thread.join().map_err(|_| anyhow!("a client panicked"))?);
        }
        check_attempts(&attempts, began, until)
    }
}

fn check_attempts(
    attempts: &[Attempt],
    began: (Instant, Instant),
    until: Instant,
) -> anyhow::Result<String> {
    let hit = |attempt: &&Attempt| attempt.begin < began.1 && attempt.end > began.0;
    let failed = || attempts.iter().filter(|attempt| attempt.error.is_some());
    if let Some(Attempt { error, .. }) = failed().find(|attempt| !hit(attempt)) {
        bail!("a client was not served: {}", error.as_deref().unwrap_or_default());
    }
    let broken = failed().count();
    if broken > CLIENTS {
        bail!("{broken} clients lost their connection, but at most {CLIENTS} were attaching");
    }
    let within = |attempt: &&Attempt| attempt.begin >= began.1 && attempt.end <= until;
    let during_fault = attempts.iter().filter(within).count();
    if during_fault < ATTEMPTS_MIN {
        bail!("only {during_fault} clients completed during the fault");
    }
    let longest =
        attempts.iter().map(|attempt| attempt.end - attempt.begin).max().unwrap_or_default();
    Ok(format!(
        "{} clients attached, {during_fault} during the fault, {broken} disconnected by it; \
         longest {:.2} s",
        attempts.len(),
        longest.as_secs_f64()
    ))
}

fn attempt(target: &Target, options: &ConnectOptions) -> Result<(), ClientError> {
    let mut client = NbdClient::connect_with(target.address(), options)?;
    client.read(0, 4096)?;
    client.disconnect().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks attempts given as (start, end, failed), in milliseconds. The fault is injected
    /// between 100 and 110, and ends at 1000.
    fn check(attempts: &[(u64, u64, bool)]) -> anyhow::Result<String> {
        let zero = Instant::now();
        let at = |ms: u64| zero + Duration::from_millis(ms);
        let attempt = |&(begin, end, failed): &(u64, u64, bool)| Attempt {
            begin: at(begin),
            end: at(end),
            error: failed.then(|| "closed".to_owned()),
        };
        let attempts: Vec<_> = attempts.iter().map(attempt).collect();
        check_attempts(&attempts, (at(100), at(110)), at(1000))
    }

    #[test]
    fn only_attempts_during_the_injection_may_fail() {
        let fine = [(200, 210, false), (210, 220, false), (300, 310, false), (400, 500, false)];
        assert!(check(&fine).is_ok());
        assert!(check(&[&fine[..], &[(95, 105, true), (109, 130, true)]].concat()).is_ok());
        assert!(check(&[&fine[..], &[(111, 120, true)]].concat()).is_err(), "started later");
        assert!(check(&[&fine[..], &[(50, 99, true)]].concat()).is_err(), "ended earlier");
        let thrice = [(95, 105, true), (95, 104, true), (104, 120, true)];
        assert!(check(&[&fine[..], &thrice].concat()).is_err());
        assert!(check(&fine[..3]).is_err(), "too few");
    }
}
