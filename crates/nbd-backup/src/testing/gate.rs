//! Counts the requests of one process to the store and the cluster, and disturbs one of them.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::SetOnce;

use crate::store::{StoreError, StoreErrorKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The request fails without effect.
    Fail,
    /// The request takes effect, and then fails.
    LoseAnswer,
    /// This request and all later ones fail without effect, as if the process were dead.
    Kill,
    /// This request and all later ones wait for [`Gate::resume`].
    Pause,
    /// Only this request waits.
    Delay,
}

#[derive(Debug, Default)]
pub(crate) struct Gate {
    fault: Option<(Fault, usize)>,
    count: AtomicUsize,
    reached: SetOnce<()>,
    /// The number of the last request that succeeds after the pause.
    resumed: SetOnce<usize>,
}

impl Gate {
    pub(super) fn new(fault: Fault, at: usize) -> Self {
        Self { fault: Some((fault, at)), ..Self::default() }
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.reached.initialized()
    }

    /// Runs `work` until it meets the fault. Returns false if it ends before.
    pub(crate) async fn run_to_fault(&self, work: impl Future) -> bool {
        tokio::select! {
            _ = self.reached.wait() => true,
            _ = work => false,
        }
    }

    pub(crate) fn resume(&self) {
        self.resumed.set(usize::MAX).unwrap();
    }

    /// Only the first waiting request arrives, as if its process had died meanwhile.
    pub(crate) fn resume_and_kill(&self) {
        self.resumed.set(self.fault.unwrap().1).unwrap();
    }

    pub(super) async fn pass<T>(&self, request: impl FnOnce() -> T) -> Result<T, StoreError> {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        let applies = |(fault, at): &(Fault, usize)| {
            number == *at || (number > *at && matches!(fault, Fault::Kill | Fault::Pause))
        };
        let Some((fault, _)) = self.fault.filter(applies) else { return Ok(request()) };
        let _ = self.reached.set(());
        match fault {
            Fault::Fail | Fault::Kill => {}
            Fault::LoseAnswer => drop(request()),
            Fault::Pause | Fault::Delay => {
                let last = *self.resumed.wait().await;
                if number <= last {
                    return Ok(request());
                }
            }
        }
        Err(StoreError::new(StoreErrorKind::Unavailable, "planned failure"))
    }
}
