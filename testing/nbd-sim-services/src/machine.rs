//! A simulated machine: a clock, and the runtime of its process.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use nbd_service::panics::{self, PanicWatch};
use nbd_service::tasks::BoxFuture;
use nbd_sim::time::{MILLISECOND, NodeClock, SimTime};
use tokio::runtime::{Builder, Runtime};

use crate::host::{self, Host, Resolver};

/// Polls of sockets and timers in one step. With two, a reply leaves in the step of its request.
const POLLS_PER_STEP: usize = 2;

pub(crate) struct Machine {
    number: usize,
    clock: NodeClock,
    process: Option<Process>,
    /// A process that ends with its main future, while the first process continues.
    second: Option<(Process, BoxFuture<'static, ()>)>,
    /// Nothing runs before this time, but the clock advances.
    pub(crate) paused_until: SimTime,
    /// Disk threads run only when the time is a multiple of this period, in nanoseconds.
    pub(crate) disk_period: u64,
    /// No write of the log ends, while all other disk threads run.
    pub(crate) log_hangs: bool,
    /// Each write of the log takes this long, in place of the wait for the disk's period.
    pub(crate) sync_time: Option<Duration>,
    pub(crate) resolver: Resolver,
    /// Receives the panics of this machine. Without a watch, a panic ends the whole simulation.
    pub(crate) panics: Option<PanicWatch>,
}

struct Process {
    runtime: Runtime,
    host: Rc<RefCell<Host>>,
}

impl Machine {
    pub(crate) const fn new(number: usize, clock: NodeClock, resolver: Resolver) -> Self {
        Self {
            number,
            clock,
            process: None,
            second: None,
            paused_until: SimTime(0),
            disk_period: 1,
            log_hangs: false,
            sync_time: None,
            resolver,
            panics: None,
        }
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) const fn has_second_process(&self) -> bool {
        self.second.is_some()
    }

    /// Starts a program, beside the programs that already run on the machine.
    pub(crate) fn spawn(
        &mut self,
        now: SimTime,
        program: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let process = match self.process.take() {
            Some(process) => process,
            None => self.new_process(now)?,
        };
        self.process.insert(process).runtime.spawn(program);
        Ok(())
    }

    /// Starts a process of its own for `main`. When `main` returns, no other task of that process
    /// runs again, as after a crash.
    pub(crate) fn start_second_process(
        &mut self,
        now: SimTime,
        main: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        self.second = Some((self.new_process(now)?, Box::pin(main)));
        Ok(())
    }

    fn new_process(&self, now: SimTime) -> io::Result<Process> {
        // A new runtime reads the clock.
        let local_time = self.clock.read(now);
        nbd_sim_os::enter(self.number, local_time);
        Ok(Process {
            runtime: Builder::new_current_thread().enable_all().build()?,
            host: Rc::new(RefCell::new(Host::new(local_time / MILLISECOND))),
        })
    }

    /// Ends all programs of the machine at once.
    pub(crate) fn kill(&mut self) {
        (self.process, self.second) = (None, None);
    }

    /// Runs the programs for one step.
    pub(crate) fn step(&mut self, now: SimTime) {
        let Some(process) = self.process.as_ref().filter(|_| now >= self.paused_until) else {
            return;
        };
        let _span = tracing::info_span!("machine", number = self.number, %now).entered();
        // All machines share the thread. This closure gives the thread its present watch back.
        let restore_watch = panics::inherited(|| ());
        if let Some(watch) = &self.panics {
            watch.enter();
        }
        self.enter(process, now).block_on(run_ready_tasks());
        if let Some((process, mut main)) = self.second.take() {
            let has_ended = self.enter(&process, now).block_on(async {
                tokio::select! {
                    biased;
                    () = &mut main => true,
                    () = run_ready_tasks() => false,
                }
            });
            self.second = (!has_ended).then_some((process, main));
        }
        restore_watch();
    }

    /// Selects the clock and the host of a process, and returns its runtime.
    fn enter<'a>(&self, process: &'a Process, now: SimTime) -> &'a Runtime {
        let local_time = self.clock.read(now);
        nbd_sim_os::enter(self.number, local_time);
        host::enter(&process.host);
        let mut host = process.host.borrow_mut();
        host.pauses.tick(local_time / MILLISECOND);
        (host.resolver, host.sync_time) = (self.resolver, self.sync_time);
        host.set_disk_ready(now.0.is_multiple_of(self.disk_period), self.log_hangs);
        &process.runtime
    }
}

/// Yields to the other tasks of the current runtime.
pub(crate) async fn run_ready_tasks() {
    for _ in 0..POLLS_PER_STEP {
        tokio::task::yield_now().await;
    }
}
