//! A panic in any thread or task ends the whole service.
//!
//! By default, a panic ends only its task or thread. A replica could then keep running without its
//! transport, for example. No supervisor would restart it, because the process is still alive.
//!
//! ```text
//!  panic ─▶ hook ─┬─ thread of a service with a PanicWatch ─▶ that service ends
//!                 ├─ inside contained()                     ─▶ nothing: the caller handles it
//!                 └─ any other                              ─▶ the process exits with code 1
//! ```

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::panic::{self, PanicHookInfo};
use std::pin::pin;
use std::process;
use std::sync::{Arc, Once};
use std::thread;

use nbd_planted::{Fault, is_planted};
use tokio::sync::watch;

thread_local! {
    /// The service that the thread belongs to, if several share the process.
    static WATCH: RefCell<Option<PanicWatch>> = const { RefCell::new(None) };
    /// Whether the thread is currently inside [`contained`].
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Installs a hook that prints each panic and then ends the affected service. Idempotent.
pub fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            print(info);
            end_service(info);
        }));
    });
}

fn end_service(info: &PanicHookInfo<'_>) {
    if CONTAINED.get() || is_planted(Fault::PanicIgnored) {
        return;
    }
    let thread = thread::current();
    let (thread, location) = (thread.name().unwrap_or("unnamed"), info.location());
    let location = location.map(|location| format!(" at {location}")).unwrap_or_default();
    let reason = format!("thread {thread} panicked{location}");
    match PanicWatch::current() {
        Some(watch) => watch.report(reason),
        None => {
            crate::stderr::print_line(&format!("error: {reason}: ending the process"));
            process::exit(1);
        }
    }
}

/// Receives the panics of one service when several services share a process. Clones share their
/// state.
#[derive(Debug, Clone)]
pub struct PanicWatch {
    reason: Arc<watch::Sender<Option<String>>>,
}

impl Default for PanicWatch {
    fn default() -> Self {
        Self { reason: Arc::new(watch::Sender::new(None)) }
    }
}

impl PanicWatch {
    /// The watch that the calling thread has [entered](Self::enter).
    #[must_use]
    pub fn current() -> Option<Self> {
        // The thread-local is unavailable while the thread exits.
        WATCH.try_with(|watch| watch.borrow().clone()).ok().flatten()
    }

    /// Routes the calling thread's panics to this watch.
    pub fn enter(&self) {
        WATCH.set(Some(self.clone()));
    }

    /// Waits until a thread or task of the service panics. Returns a message with the location.
    pub async fn wait(&self) -> String {
        let mut reason = self.reason.subscribe();
        match reason.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => unreachable!("the sender is held by self"),
        }
    }

    /// Records a panic. Only the first reason is kept.
    fn report(&self, reason: String) {
        self.reason.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert(reason);
            is_first
        });
    }
}

/// Wraps `work` so that the thread that runs it inherits the caller's [`PanicWatch`].
pub fn inherited<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let watch = PanicWatch::current();
    move || {
        WATCH.set(watch);
        work()
    }
}

/// Runs `work` without letting its panics end the service. The caller must handle them, for example
/// by failing one request. Tasks that `work` spawns are not covered.
pub async fn contained<F: Future>(work: F) -> F::Output {
    let mut work = pin!(work);
    poll_fn(|context| {
        let _contained = Contained { before: CONTAINED.replace(true) };
        work.as_mut().poll(context)
    })
    .await
}

struct Contained {
    before: bool,
}

impl Drop for Contained {
    fn drop(&mut self) {
        CONTAINED.set(self.before);
    }
}

#[cfg(test)]
mod tests;
