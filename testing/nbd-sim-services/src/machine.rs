//! A simulated machine: a clock, and the runtime of its process.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use nbd_sim::time::{MILLISECOND, NodeClock, SimTime};
use tokio::runtime::{Builder, Runtime};

use crate::host::{self, Host, Resolver};

/// Polls of sockets and timers in one step. With two, a reply leaves in the step of its request.
const POLLS_PER_STEP: usize = 2;

pub(crate) struct Machine {
    number: usize,
    clock: NodeClock,
    process: Option<Process>,
    /// Nothing runs before this time, but the clock advances.
    pub(crate) paused_until: SimTime,
    /// Disk threads run only when the time is a multiple of this period, in nanoseconds.
    pub(crate) disk_period: u64,
    pub(crate) resolver: Resolver,
}

struct Process {
    runtime: Runtime,
    host: Rc<RefCell<Host>>,
}

impl Machine {
    pub(crate) const fn new(number: usize, clock: NodeClock, resolver: Resolver) -> Self {
        Self { number, clock, process: None, paused_until: SimTime(0), disk_period: 1, resolver }
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Starts a program, beside the programs that already run on the machine.
    pub(crate) fn spawn(
        &mut self,
        now: SimTime,
        program: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        // A new runtime reads the clock.
        let local_time = self.clock.read(now);
        nbd_sim_os::enter(self.number, local_time);
        let process = match self.process.take() {
            Some(process) => process,
            None => Process {
                runtime: Builder::new_current_thread().enable_all().build()?,
                host: Rc::new(RefCell::new(Host::new(local_time / MILLISECOND))),
            },
        };
        self.process.insert(process).runtime.spawn(program);
        Ok(())
    }

    /// Ends all programs of the machine at once.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Runs the programs for one step.
    pub(crate) fn step(&self, now: SimTime) {
        let Some(process) = self.process.as_ref().filter(|_| now >= self.paused_until) else {
            return;
        };
        let local_time = self.clock.read(now);
        nbd_sim_os::enter(self.number, local_time);
        host::enter(&process.host);
        {
            let mut host = process.host.borrow_mut();
            host.pauses.tick(local_time / MILLISECOND);
            host.resolver = self.resolver;
            host.set_disk_ready(now.0.is_multiple_of(self.disk_period));
        }
        let _span = tracing::info_span!("machine", number = self.number, %now).entered();
        process.runtime.block_on(run_ready_tasks());
    }
}

/// Yields to the other tasks of the current runtime.
pub(crate) async fn run_ready_tasks() {
    for _ in 0..POLLS_PER_STEP {
        tokio::task::yield_now().await;
    }
}
