//! Tracks the state of the services, which run as threads or processes, and stops them in order.
//!
//! ```text
//!  each service ──ServiceEvent──▶ Supervisor ──Phase──▶ each service
//!
//!  Phase   load balancer, control API  replica
//!  Run     serves                      serves
//!  Drain   finishes and exits          finishes in-flight requests
//!  Stop                                exits
//! ```
//!
//! The load balancer and the control API stop first. Then all replicas drain, and only then do they
//! stop. This keeps a majority available while any request is in flight.

use std::time::Duration;

use tokio::sync::{mpsc, watch};

/// Interval between readiness checks.
pub(super) const READY_POLL: Duration = Duration::from_millis(20);

/// The service index of the load balancer.
pub(super) const BALANCER: usize = 0;

/// The service index of the control API.
pub(super) const CONTROL: usize = 1;

/// The service index of the first node. The other nodes follow in the order of the configuration.
pub(super) const FIRST_REPLICA: usize = 2;

/// Queue capacity per service. Exceeds the number of events between a start and an exit.
const REPORTS_PER_MEMBER: usize = 8;

/// What the supervisor wants a service to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Run,
    Drain,
    Stop,
}

/// An event that a service reports to the supervisor.
#[derive(Debug)]
pub(super) enum Event {
    /// Carries the process id if the service has its own process.
    Started(Option<u32>),
    Ready,
    /// The service has no in-flight requests left.
    Drained,
    /// The service exited, cleanly or with an error. With `--restart`, it may start again.
    Ended(Result<(), String>),
}

/// The last reported state of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Starting,
    Ready,
    Drained,
    Ended,
}

/// Supervises all services of the cluster.
#[derive(Debug)]
pub(super) struct Crew {
    members: Vec<Member>,
    reports: mpsc::Receiver<(usize, Event)>,
}

#[derive(Debug)]
struct Member {
    phase: watch::Sender<Phase>,
    state: State,
    pid: Option<u32>,
}

/// A service's link to the supervisor. Clones refer to the same service.
#[derive(Debug, Clone)]
pub(super) struct Post {
    place: usize,
    phase: watch::Receiver<Phase>,
    reports: mpsc::Sender<(usize, Event)>,
}

/// Creates a supervisor for `count` services, and a handle for each service.
pub(super) fn muster(count: usize) -> (Crew, Vec<Post>) {
    let (sender, reports) = mpsc::channel(count * REPORTS_PER_MEMBER);
    let (mut members, mut posts) = (Vec::new(), Vec::new());
    for place in 0..count {
        let (phase, orders) = watch::channel(Phase::Run);
        members.push(Member { phase, state: State::Starting, pid: None });
        posts.push(Post { place, phase: orders, reports: sender.clone() });
    }
    (Crew { members, reports }, posts)
}

impl Post {
    /// Sends an event to the supervisor.
    pub(super) async fn tell(&self, event: Event) {
        // Events are irrelevant once the supervisor is dropped.
        let _ = self.reports.send((self.place, event)).await;
    }

    /// Like [`report`](Self::report), for use outside the async runtime.
    pub(super) fn tell_blocking(&self, event: Event) {
        let _ = self.reports.blocking_send((self.place, event));
    }

    /// Waits until the supervisor requests `phase` or a later phase.
    pub(super) async fn until(&mut self, phase: Phase) {
        // A dropped supervisor counts as a request to stop.
        let _ = self.phase.wait_for(|now| *now >= phase).await;
    }

    /// Whether the service should shut down.
    pub(super) fn is_over(&self) -> bool {
        *self.phase.borrow() > Phase::Run || self.phase.has_changed().is_err()
    }
}

impl Crew {
    /// Waits for the next event, and updates the state of its service.
    pub(super) async fn next(&mut self) -> (usize, Event) {
        let Some((place, event)) = self.reports.recv().await else {
            // All services have exited and reported it.
            return std::future::pending().await;
        };
        let member = &mut self.members[place];
        member.state = match &event {
            Event::Started(pid) => {
                member.pid = *pid;
                State::Starting
            }
            Event::Ready => State::Ready,
            Event::Drained => State::Drained,
            Event::Ended(_) => State::Ended,
        };
        (place, event)
    }

    pub(super) fn state(&self, place: usize) -> State {
        self.members[place].state
    }

    /// The process id, if the service is running in its own process.
    pub(super) fn pid(&self, place: usize) -> Option<u32> {
        let member = &self.members[place];
        member.pid.filter(|_| member.state != State::Ended)
    }

    /// The service indices of all replicas.
    pub(super) fn replicas(&self) -> std::ops::Range<usize> {
        FIRST_REPLICA..self.members.len()
    }

    /// Stops all services and waits for them. Returns the index and error of each one that failed.
    pub(super) async fn stop(&mut self) -> Vec<(usize, String)> {
        let mut reasons = Vec::new();
        self.order(0..FIRST_REPLICA, Phase::Stop);
        self.wait(0..FIRST_REPLICA, &[State::Ended], &mut reasons).await;
        self.order(self.replicas(), Phase::Drain);
        self.wait(self.replicas(), &[State::Drained, State::Ended], &mut reasons).await;
        self.order(self.replicas(), Phase::Stop);
        self.wait(self.replicas(), &[State::Ended], &mut reasons).await;
        reasons
    }

    fn order(&self, places: std::ops::Range<usize>, phase: Phase) {
        for member in &self.members[places] {
            member.phase.send_replace(phase);
        }
    }

    async fn wait(
        &mut self,
        places: std::ops::Range<usize>,
        states: &[State],
        reasons: &mut Vec<(usize, String)>,
    ) {
        while !places.clone().all(|place| states.contains(&self.state(place))) {
            if let (place, Event::Ended(Err(reason))) = self.next().await {
                reasons.push((place, reason));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake service that records each requested phase.
    async fn serve(mut post: Post, notes: mpsc::Sender<(usize, &'static str)>) {
        post.tell(Event::Started(None)).await;
        post.tell(Event::Ready).await;
        post.until(Phase::Drain).await;
        notes.send((post.place, "drain")).await.unwrap();
        if post.place >= FIRST_REPLICA {
            post.tell(Event::Drained).await;
            post.until(Phase::Stop).await;
            notes.send((post.place, "stop")).await.unwrap();
        }
        let ended = if post.place == 2 { Err("disk on fire".to_owned()) } else { Ok(()) };
        post.tell(Event::Ended(ended)).await;
    }

    #[tokio::test]
    async fn what_clients_use_ends_first_and_no_replica_before_all_are_drained() {
        let (mut crew, posts) = muster(5);
        let (notes, mut noted) = mpsc::channel(16);
        let gone = posts.into_iter().map(|post| tokio::spawn(serve(post, notes.clone())));
        let gone: Vec<_> = gone.collect();
        drop(notes);
        while !(0..5).all(|place| crew.state(place) == State::Ready) {
            crew.next().await;
        }
        assert_eq!(crew.stop().await, [(2, "disk on fire".to_owned())]);
        assert!((0..5).all(|place| crew.state(place) == State::Ended));
        for member in gone {
            member.await.unwrap();
        }
        let mut order = Vec::new();
        while let Some((place, what)) = noted.recv().await {
            order.push((if place < FIRST_REPLICA { "front" } else { "replica" }, what));
        }
        let expected = [
            [("front", "drain"); 2].as_slice(),
            &[("replica", "drain"); 3],
            &[("replica", "stop"); 3],
        ];
        assert_eq!(order, expected.concat());
    }

    #[tokio::test]
    async fn who_has_ended_is_not_waited_for() {
        let (mut crew, posts) = muster(3);
        for post in &posts {
            post.tell(Event::Ended(Ok(()))).await;
        }
        assert_eq!(crew.stop().await, []);
    }

    #[tokio::test]
    async fn a_member_ends_when_the_crew_is_gone() {
        let (crew, mut posts) = muster(1);
        assert!(!posts[0].is_over());
        drop(crew);
        posts[0].until(Phase::Stop).await;
        assert!(posts[0].is_over());
    }
}
