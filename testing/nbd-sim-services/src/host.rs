//! The per-machine state that services normally keep once per process, or get from the system.
//!
//! All simulated services share one process. [`install`] redirects their resolver, pause detector
//! and disk threads to the [`Host`] of the machine that is running.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nbd_net::{Connector, Pauses};
use nbd_sim_os::{SILENT, address};

use crate::network::{SHARED_HOST, disk_at};

/// How long a slow resolver needs for one name: the default timeout of glibc.
const SLOW_LOOKUP: Duration = Duration::from_secs(5);

thread_local! {
    static CURRENT: RefCell<Option<Rc<RefCell<Host>>>> = const { RefCell::new(None) };
}

/// How the resolver of a machine behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resolver {
    Healthy,
    Slow,
    Failing,
    /// Returns two addresses, and the first one drops all packets.
    DeadAddressFirst,
    /// Panics in the task that asked, as a bug in this task would.
    Panicking,
}

/// The state of one running process.
pub(crate) struct Host {
    connector: Connector,
    pub(crate) pauses: &'static Pauses,
    pub(crate) resolver: Resolver,
    is_disk_ready: bool,
    log_hangs: bool,
    /// See [`Machine::sync_time`](crate::machine::Machine::sync_time).
    pub(crate) sync_time: Option<Duration>,
    /// When the current write of the log began.
    sync_began: Option<Instant>,
    disk_waiters: Vec<Waker>,
}

impl Host {
    pub(crate) fn new(now_ms: u64) -> Self {
        Self {
            connector: Connector::new(resolve),
            // Leaks three counters per process start. A world has a few dozen starts.
            pauses: Box::leak(Box::new(Pauses::new(now_ms))),
            resolver: Resolver::Healthy,
            is_disk_ready: true,
            log_hangs: false,
            sync_time: None,
            sync_began: None,
            disk_waiters: Vec::new(),
        }
    }

    /// Blocks or resumes all work that would run on a disk thread, or only the log's writes.
    pub(crate) fn set_disk_ready(&mut self, is_ready: bool, log_hangs: bool) {
        (self.is_disk_ready, self.log_hangs) = (is_ready, log_hangs);
        if is_ready || self.sync_time.is_some() {
            self.disk_waiters.drain(..).for_each(Waker::wake);
        }
    }

    fn may_run(&mut self, thread: &str) -> bool {
        let is_log_write = thread == "log write";
        match self.sync_time {
            Some(time) if is_log_write => {
                self.sync_began.get_or_insert_with(Instant::now);
                self.sync_began.take_if(|began| began.elapsed() >= time).is_some()
            }
            Some(_) if thread.ends_with("log") => true,
            _ => self.is_disk_ready && !(self.log_hangs && is_log_write),
        }
    }
}

/// Makes all services of this process use the host that [`enter`] selects.
pub(crate) fn install() {
    Connector::simulate(|| with_current(|host| host.connector.clone()));
    Pauses::simulate(|| with_current(|host| host.pauses));
    nbd_service::workers::on_one_thread(poll_disk);
}

/// Selects the host whose code runs next.
pub(crate) fn enter(host: &Rc<RefCell<Host>>) {
    CURRENT.set(Some(Rc::clone(host)));
}

fn with_current<T>(access: impl FnOnce(&mut Host) -> T) -> T {
    CURRENT.with_borrow(|host| {
        access(&mut host.as_ref().expect("services run only on a machine").borrow_mut())
    })
}

fn poll_disk(context: &Context<'_>, thread: &str) -> Poll<()> {
    with_current(|host| {
        if host.may_run(thread) {
            return Poll::Ready(());
        }
        host.disk_waiters.push(context.waker().clone());
        Poll::Pending
    })
}

/// Resolves `nN:PORT` to the address of machine N, and [`SHARED_HOST`] to that of a disk.
async fn resolve(name: String) -> io::Result<Vec<SocketAddr>> {
    let parse = || {
        let (host, port) = name.split_once(':')?;
        let port = port.parse().ok()?;
        let machine =
            if host == SHARED_HOST { disk_at(port) } else { host.strip_prefix('n')?.parse().ok() };
        Some((machine?, port))
    };
    let (machine, port) = parse().ok_or(io::ErrorKind::NotFound)?;
    let at = |machine| SocketAddr::from((address(machine), port));
    match with_current(|host| host.resolver) {
        Resolver::Healthy => {}
        Resolver::Slow => tokio::time::sleep(SLOW_LOOKUP).await,
        Resolver::Failing => return Err(io::Error::other("temporary failure in name resolution")),
        Resolver::DeadAddressFirst => return Ok(vec![at(SILENT), at(machine)]),
        Resolver::Panicking => panic!("the simulation injects this panic"),
    }
    Ok(vec![at(machine)])
}
