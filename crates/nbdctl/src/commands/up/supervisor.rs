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
const EVENTS_PER_SERVICE: usize = 8;

/// What the supervisor wants a service to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Run,
    Drain,
    Stop,
}

/// An event that a service reports to the supervisor.
#[derive(Debug)]
pub(super) enum ServiceEvent {
    /// Carries the process id if the service has its own process.
    Started(Option<u32>),
    Ready,
    /// The service has no in-flight requests left.
    Drained,
    /// The service exited, cleanly or with an error. With `--restart`, it may start again.
    Exited(Result<(), String>),
}

/// The last reported state of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceState {
    Starting,
    Ready,
    Drained,
    Exited,
}

/// Supervises all services of the cluster.
#[derive(Debug)]
pub(super) struct Supervisor {
    services: Vec<Supervised>,
    sender: mpsc::Sender<(usize, ServiceEvent)>,
    reports: mpsc::Receiver<(usize, ServiceEvent)>,
}

#[derive(Debug)]
struct Supervised {
    phase: watch::Sender<Phase>,
    state: ServiceState,
    pid: Option<u32>,
}

/// A service's link to the supervisor. Clones refer to the same service.
#[derive(Debug, Clone)]
pub(super) struct ServiceHandle {
    index: usize,
    phase: watch::Receiver<Phase>,
    reports: mpsc::Sender<(usize, ServiceEvent)>,
}

impl ServiceHandle {
    /// Sends an event to the supervisor.
    pub(super) async fn report(&self, event: ServiceEvent) {
        // Events are irrelevant once the supervisor is dropped.
        let _ = self.reports.send((self.index, event)).await;
    }

    /// Like [`report`](Self::report), for use outside the async runtime.
    pub(super) fn report_blocking(&self, event: ServiceEvent) {
        let _ = self.reports.blocking_send((self.index, event));
    }

    /// Waits until the supervisor requests `phase` or a later phase.
    pub(super) async fn wait_for_phase(&mut self, phase: Phase) {
        // A dropped supervisor counts as a request to stop.
        let _ = self.phase.wait_for(|now| *now >= phase).await;
    }

    /// Whether the service should shut down.
    pub(super) fn is_stopping(&self) -> bool {
        *self.phase.borrow() > Phase::Run || self.phase.has_changed().is_err()
    }
}

impl Supervisor {
    /// Creates a supervisor for `count` services, and a handle for each service.
    pub(super) fn new(count: usize) -> (Self, Vec<ServiceHandle>) {
        let (sender, reports) = mpsc::channel(count * EVENTS_PER_SERVICE);
        let mut supervisor = Self { services: Vec::new(), sender, reports };
        let handles = (0..count).map(|_| supervisor.add()).collect();
        (supervisor, handles)
    }

    /// Returns the handle of one more service.
    pub(super) fn add(&mut self) -> ServiceHandle {
        let (index, (phase, receiver)) = (self.services.len(), watch::channel(Phase::Run));
        self.services.push(Supervised { phase, state: ServiceState::Starting, pid: None });
        ServiceHandle { index, phase: receiver, reports: self.sender.clone() }
    }

    /// Waits for the next event, and updates the state of its service.
    pub(super) async fn next(&mut self) -> (usize, ServiceEvent) {
        let (index, event) = self.reports.recv().await.expect("the supervisor has a sender");
        let service = &mut self.services[index];
        service.state = match &event {
            ServiceEvent::Started(pid) => {
                service.pid = *pid;
                ServiceState::Starting
            }
            ServiceEvent::Ready => ServiceState::Ready,
            ServiceEvent::Drained => ServiceState::Drained,
            ServiceEvent::Exited(_) => ServiceState::Exited,
        };
        (index, event)
    }

    pub(super) fn state(&self, index: usize) -> ServiceState {
        self.services[index].state
    }

    /// The process id, if the service is running in its own process.
    pub(super) fn pid(&self, index: usize) -> Option<u32> {
        let service = &self.services[index];
        service.pid.filter(|_| service.state != ServiceState::Exited)
    }

    /// The service indices of all replicas.
    pub(super) fn replicas(&self) -> std::ops::Range<usize> {
        FIRST_REPLICA..self.services.len()
    }

    /// Stops all services and waits for them. Returns the index and error of each one that failed.
    pub(super) async fn stop(&mut self) -> Vec<(usize, String)> {
        let mut reasons = Vec::new();
        self.set_phase(0..FIRST_REPLICA, Phase::Stop);
        self.wait(0..FIRST_REPLICA, &[ServiceState::Exited], &mut reasons).await;
        self.set_phase(self.replicas(), Phase::Drain);
        self.wait(self.replicas(), &[ServiceState::Drained, ServiceState::Exited], &mut reasons)
            .await;
        self.set_phase(self.replicas(), Phase::Stop);
        self.wait(self.replicas(), &[ServiceState::Exited], &mut reasons).await;
        reasons
    }

    fn set_phase(&self, indices: std::ops::Range<usize>, phase: Phase) {
        for service in &self.services[indices] {
            service.phase.send_replace(phase);
        }
    }

    async fn wait(
        &mut self,
        indices: std::ops::Range<usize>,
        states: &[ServiceState],
        reasons: &mut Vec<(usize, String)>,
    ) {
        while !indices.clone().all(|index| states.contains(&self.state(index))) {
            if let (index, ServiceEvent::Exited(Err(reason))) = self.next().await {
                reasons.push((index, reason));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake service that records each requested phase.
    async fn serve(mut handle: ServiceHandle, notes: mpsc::Sender<(usize, &'static str)>) {
        handle.report(ServiceEvent::Started(None)).await;
        handle.report(ServiceEvent::Ready).await;
        handle.wait_for_phase(Phase::Drain).await;
        notes.send((handle.index, "drain")).await.unwrap();
        if handle.index >= FIRST_REPLICA {
            handle.report(ServiceEvent::Drained).await;
            handle.wait_for_phase(Phase::Stop).await;
            notes.send((handle.index, "stop")).await.unwrap();
        }
        let result = if handle.index == 2 { Err("disk on fire".to_owned()) } else { Ok(()) };
        handle.report(ServiceEvent::Exited(result)).await;
    }

    #[tokio::test]
    async fn front_ends_stop_first_and_all_replicas_drain_before_any_stops() {
        let (mut supervisor, handles) = Supervisor::new(5);
        let (notes, mut noted) = mpsc::channel(16);
        let tasks = handles.into_iter().map(|handle| tokio::spawn(serve(handle, notes.clone())));
        let tasks: Vec<_> = tasks.collect();
        drop(notes);
        while !(0..5).all(|index| supervisor.state(index) == ServiceState::Ready) {
            supervisor.next().await;
        }
        assert_eq!(supervisor.stop().await, [(2, "disk on fire".to_owned())]);
        assert!((0..5).all(|index| supervisor.state(index) == ServiceState::Exited));
        for service in tasks {
            service.await.unwrap();
        }
        let mut order = Vec::new();
        while let Some((index, what)) = noted.recv().await {
            order.push((if index < FIRST_REPLICA { "front" } else { "replica" }, what));
        }
        let expected = [
            [("front", "drain"); 2].as_slice(),
            &[("replica", "drain"); 3],
            &[("replica", "stop"); 3],
        ];
        assert_eq!(order, expected.concat());
    }

    #[tokio::test]
    async fn stop_does_not_wait_for_exited_services() {
        let (mut supervisor, handles) = Supervisor::new(3);
        for handle in &handles {
            handle.report(ServiceEvent::Exited(Ok(()))).await;
        }
        assert_eq!(supervisor.stop().await, []);
    }

    #[tokio::test]
    async fn a_service_stops_when_the_supervisor_is_dropped() {
        let (supervisor, mut handles) = Supervisor::new(1);
        assert!(!handles[0].is_stopping());
        drop(supervisor);
        handles[0].wait_for_phase(Phase::Stop).await;
        assert!(handles[0].is_stopping());
    }
}
