//! A simulated machine: a clock, and the runtime of the programs on it.

use std::io;

use nbd_sim::time::{NodeClock, SimTime};
use tokio::runtime::{Builder, Runtime};

/// Looks at sockets and timers within one step. Two let an answer leave in the step in which its
/// question came.
const TURNS: usize = 2;

/// A machine, on which a service may run.
pub(crate) struct Machine {
    number: usize,
    clock: NodeClock,
    runtime: Option<Runtime>,
    /// The machine stands still until then.
    paused_until: SimTime,
}

impl Machine {
    /// A machine on which nothing runs.
    pub(crate) const fn new(number: usize, clock: NodeClock) -> Self {
        Self { number, clock, runtime: None, paused_until: SimTime(0) }
    }

    /// Starts a program.
    pub(crate) fn start(
        &mut self,
        now: SimTime,
        program: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        // The runtime counts time from here.
        nbd_sim_os::enter(self.number, self.clock.read(now));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.spawn(program);
        self.runtime = Some(runtime);
        Ok(())
    }

    /// Ends its programs at once.
    pub(crate) fn kill(&mut self) {
        self.runtime = None;
    }

    /// The machine stands still until then, as a paused virtual machine does.
    pub(crate) const fn pause(&mut self, until: SimTime) {
        self.paused_until = until;
    }

    /// Lets the machine's programs run for a moment.
    pub(crate) fn turn(&self, now: SimTime) {
        if let Some(runtime) = &self.runtime
            && now >= self.paused_until
        {
            nbd_sim_os::enter(self.number, self.clock.read(now));
            runtime.block_on(turns());
        }
    }
}

/// Ends once all tasks that can run have run.
pub(crate) async fn turns() {
    for _ in 0..TURNS {
        tokio::task::yield_now().await;
    }
}
