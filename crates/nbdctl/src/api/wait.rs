//! The flag `--wait` of the commands that check the cluster.

use std::thread;
use std::time::Instant;

use nbd_api_client::RETRY_DELAY;
use nbd_service::{HumanDuration, stderr};
use serde::de::DeserializeOwned;

use super::{Client, Reply, Request};
use crate::failure::{Failure, UNAVAILABLE};
use crate::human;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WaitFlags {
    /// Repeat the check until it passes, also through outages. A refusal, such as of a wrong token,
    /// ends the wait.
    #[arg(long)]
    wait: bool,

    /// With --wait: give up after this time, with the exit code of the last check.
    #[arg(long, requires = "wait", value_name = "TIME")]
    timeout: Option<HumanDuration>,
}

impl WaitFlags {
    /// Returns the first reply without an `obstacle`, or the last one when the wait ends.
    pub(crate) fn send<T: DeserializeOwned>(
        self,
        client: &Client,
        request: &Request<T>,
        obstacle: impl Fn(T) -> Option<String>,
    ) -> Result<Reply<T>, Failure> {
        let (started_at, mut shown) = (Instant::now(), String::new());
        loop {
            let result = client.send(request);
            let reason = match &result {
                Ok(reply) => obstacle(reply.value()?),
                Err(failure) if failure.code() == UNAVAILABLE => {
                    Some(failure.clone().without_notes().to_string())
                }
                Err(_) => None,
            };
            let has_time = self.timeout.is_none_or(|limit| started_at.elapsed() < limit.get());
            let Some(reason) = reason.filter(|_| self.wait && has_time) else { return result };
            // A lag or an age changes with each check, and deserves no new line.
            let words = reason.replace(char::is_numeric, "");
            if words != shown {
                stderr::print_line(&format!("waiting: {}", human::visible(&reason)));
                shown = words;
            }
            thread::sleep(RETRY_DELAY);
        }
    }
}
