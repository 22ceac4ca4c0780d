//! Chooses one of several servers, for devices and for copies.
//!
//! 1. The servers are asked in their order, the next one after each failure and each short silence.
//! 2. If the first answer comes from another machine, the other servers get a short time to answer.
//!    The nearest one wins.
//!
//! The question must change nothing, because several servers get it.

use std::collections::VecDeque;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use nbd_net::connect::ATTEMPT_DELAY;
use nbd_proto::{Distance, Locality};
use nbd_service::{HostPort, HumanDuration, machine};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits::{ANSWER_ROUND_TRIPS, NEAREST_WAIT, QUESTIONS_MAX, ROUND_TRIP_MAX};

/// How a client chooses among its servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preference {
    /// How long to wait for a nearer server after the first answer. With 0, that answer wins.
    pub wait: HumanDuration,
    /// The zone of the client.
    pub zone: Option<String>,
    /// For devices, an address that leads to a server on this machine, or nowhere.
    pub local_server: Option<String>,
}

/// The environment names no valid [`Preference`].
#[derive(Debug, thiserror::Error)]
#[error("{variable}: {reason}")]
pub struct InvalidPreference {
    variable: &'static str,
    reason: String,
}

/// A server that a client may use.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// `host:port`.
    pub address: String,
    pub turn: Turn,
}

/// When a server is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    /// In its order.
    Normal,
    /// Last, and only while no other server has answered.
    Fallback,
    /// Only after another server has answered. Its silence thus never delays or changes an error.
    Optional,
}

/// The answer of one server.
#[derive(Debug)]
pub struct Answer<T> {
    /// What the caller gets if this server wins.
    pub value: T,
    /// `None` from an earlier release, and for a volume that does not exist yet.
    pub locality: Option<Locality>,
    /// The time that TCP needed to connect.
    pub round_trip: Duration,
}

/// Where a server runs, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    OwnMachine,
    LeadersMachine,
    OwnZone,
    LeadersZone,
    Elsewhere,
}

impl Default for Preference {
    fn default() -> Self {
        Self { wait: NEAREST_WAIT.into(), zone: None, local_server: None }
    }
}

impl Preference {
    /// Takes the first server that answers.
    pub const IN_ORDER: Self =
        Self { wait: HumanDuration::new(Duration::ZERO), zone: None, local_server: None };

    /// Reads `NBD_NEAREST_WAIT`, `NBD_ZONE` and `NBD_LOCAL_SERVER`.
    ///
    /// # Errors
    /// A value is malformed.
    pub fn from_env() -> Result<Self, InvalidPreference> {
        let wait =
            parse::<HumanDuration>("NBD_NEAREST_WAIT")?.unwrap_or_else(|| NEAREST_WAIT.into());
        let local_server = parse::<HostPort>("NBD_LOCAL_SERVER")?.map(|it| it.to_string());
        Ok(Self { wait, zone: machine::zone(), local_server })
    }

    /// Whether the first server that answers always wins.
    pub const fn keeps_order(&self) -> bool {
        self.wait.get().is_zero()
    }

    /// Returns the value of the best answer. Each call of `ask` must have a deadline.
    ///
    /// # Errors
    /// All servers have failed, or an error that `is_final` has come before the first answer. The
    /// errors are in the order of their arrival.
    pub async fn choose<T, E, A>(
        &self,
        mut servers: Vec<Candidate>,
        ask: impl Fn(String) -> A,
        is_final: fn(&E) -> bool,
    ) -> Result<T, Vec<E>>
    where
        T: Send + 'static,
        E: Send + 'static,
        A: Future<Output = Result<Answer<T>, E>> + Send + 'static,
    {
        // The first answer decides the cluster, so not even the own server may overtake.
        servers.sort_by_key(|it| it.turn);
        let mut waiting = VecDeque::from_iter(servers.into_iter().enumerate());
        let mut optional =
            waiting.split_off(waiting.partition_point(|it| it.1.turn < Turn::Optional));
        let start = move |(position, server): (usize, Candidate)| {
            let answer = ask(server.address);
            async move { (position, answer.await) }
        };
        let (mut attempts, mut errors) = (JoinSet::new(), Vec::new());
        let (position, first) = loop {
            if let Some(server) = waiting.pop_front() {
                attempts.spawn(start(server));
            }
            let ended = tokio::select! {
                ended = attempts.join_next() => ended,
                () = sleep(ATTEMPT_DELAY), if !waiting.is_empty() => continue,
            };
            match ended.map(|ended| ended.expect("attempts do not panic")) {
                Some((position, Ok(answer))) => break (position, answer),
                Some((_, Err(error))) => errors.push(error),
                None => return Err(errors),
            }
            if errors.last().is_some_and(is_final) {
                return Err(errors);
            }
        };

        // A server without a locality may be the nearest one, so the order decides.
        let Some(locality) = first.locality.filter(|_| !self.keeps_order()) else {
            return Ok(first.value);
        };
        let network = first.round_trip.min(ROUND_TRIP_MAX) * ANSWER_ROUND_TRIPS;
        let deadline = Instant::now() + self.wait.get() + network;
        let (mut best, mut value) = ((self.rank(&locality), position), first.value);
        waiting.retain(|(_, server)| server.turn == Turn::Normal);
        waiting.append(&mut optional);
        while best.0 != Rank::OwnMachine {
            while attempts.len() < QUESTIONS_MAX
                && let Some(server) = waiting.pop_front()
            {
                attempts.spawn(start(server));
            }
            let Ok(Some(ended)) = timeout_at(deadline, attempts.join_next()).await else { break };
            // A wrong address can lead to another cluster, with a volume of the same name.
            if let Ok((position, Ok(answer))) = ended
                && let Some(other) = answer.locality.filter(|it| it.cluster == locality.cluster)
                && (self.rank(&other), position) < best
            {
                (best, value) = ((self.rank(&other), position), answer.value);
            }
        }
        Ok(value)
    }

    fn rank(&self, server: &Locality) -> Rank {
        let zone = self.zone.as_ref().map(|zone| machine::digest(zone.as_bytes()));
        match server.leader {
            _ if server.machine == machine::id() => Rank::OwnMachine,
            Distance::SameMachine => Rank::LeadersMachine,
            _ if zone == Some(server.zone) => Rank::OwnZone,
            Distance::SameZone => Rank::LeadersZone,
            Distance::Far => Rank::Elsewhere,
        }
    }
}

fn parse<T: FromStr<Err: Display>>(variable: &'static str) -> Result<Option<T>, InvalidPreference> {
    let text = std::env::var_os(variable).filter(|text| !text.is_empty());
    let value = text.map(|text| text.to_string_lossy().parse::<T>()).transpose();
    value.map_err(|error| InvalidPreference { variable, reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER_MS: u64 = 10;

    /// The words of an address say how its server behaves.
    async fn ask(address: String) -> Result<Answer<String>, String> {
        let has = |word: &str| address.split('-').any(|it| it == word);
        let delays = [("frozen", 5000), ("distant", 400), ("slow", 50)];
        let delay = delays.iter().find(|it| has(it.0)).map_or(ANSWER_MS, |it| it.1);
        sleep(Duration::from_millis(delay)).await;
        if has("frozen") || has("dead") || has("refusing") {
            return Err(address.clone());
        }
        let distances = [("leader", Distance::SameMachine), ("beside", Distance::SameZone)];
        let locality = Locality {
            cluster: u64::from(has("foreign")),
            machine: if has("own") { machine::id() } else { 0 },
            zone: if has("east") { machine::digest(b"east") } else { 0 },
            leader: distances.iter().find(|it| has(it.0)).map_or(Distance::Far, |it| it.1),
        };
        let round_trip = Duration::from_millis(if has("distant") { 50 } else { 0 });
        Ok(Answer {
            value: address.clone(),
            locality: (!has("old")).then_some(locality),
            round_trip,
        })
    }

    async fn choose(preference: &Preference, servers: &str) -> Result<String, Vec<String>> {
        let candidate = |it: &str| Candidate {
            address: it.to_owned(),
            turn: match it.rsplit('-').next() {
                Some("lost") => Turn::Fallback,
                Some("optional") => Turn::Optional,
                _ => Turn::Normal,
            },
        };
        let servers = servers.split(' ').map(candidate).collect();
        preference.choose(servers, ask, |error: &String| error == "refusing").await
    }

    #[tokio::test(start_paused = true)]
    async fn the_nearest_server_wins_within_a_short_time() {
        let preference = Preference { zone: Some("east".to_owned()), ..Preference::default() };
        let many = format!("{}leader", "far ".repeat(2 * QUESTIONS_MAX));
        for (servers, expected, ms) in [
            ("far beside east leader own-slow", "own-slow", 60),
            ("far beside east leader", "leader", 20),
            ("far beside east", "east", 20),
            ("far beside", "beside", 20),
            ("far east-slow east", "east-slow", 60),
            (many.as_str(), "leader", 30),
            ("distant leader-distant", "leader-distant", 650),
            ("own-optional far", "own-optional", 20),
            // Failures.
            ("own frozen", "own", 10),
            ("dead far dead refusing leader", "leader", 30),
            ("far frozen frozen leader", "leader", 110),
            ("frozen far leader", "leader", 360),
            ("own-frozen-lost far leader", "leader", 20),
            ("own-lost dead", "own-lost", 20),
            // Other releases and clusters.
            ("old own", "old", 10),
            ("far old leader", "leader", 20),
            ("far own-foreign", "far", 20),
        ] {
            let started_at = Instant::now();
            assert_eq!(choose(&preference, servers).await.unwrap(), expected, "{servers}");
            assert_eq!(started_at.elapsed().as_millis(), ms, "{servers}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_own_address_does_not_lead_into_another_cluster() {
        // With IPv6, this is an address of each machine that does not count as loopback.
        const OWN: &str = "[::ffff:127.0.0.1]:10809";
        let servers = ["far", OWN].map(|it| Candidate { address: it.into(), turn: Turn::Normal });
        let ask = |it: String| ask(if it == OWN { "own-foreign".to_owned() } else { it });
        let chosen = Preference::default().choose(servers.into(), ask, |_| false).await;
        assert_eq!(chosen.unwrap(), "far");
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_wait_the_order_decides() {
        assert_eq!(choose(&Preference::IN_ORDER, "dead far own").await.unwrap(), "far");
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_waits_for_no_needless_server() {
        let errors = choose(&Preference::default(), "dead refusing own").await.unwrap_err();
        assert_eq!(errors, ["dead", "refusing"]);
        let errors = choose(&Preference::default(), "frozen-optional dead").await.unwrap_err();
        assert_eq!(errors, ["dead"]);
    }
}
