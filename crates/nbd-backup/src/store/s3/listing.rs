//! Bounds the listings of a store. `object_store` collects as many pages as a server sends.

use std::cell::RefCell;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::store::limits::LISTING_BYTES_MAX;
use crate::store::{StoreError, StoreErrorKind};

tokio::task_local! {
    /// The library passes nothing from a listing to its requests, but polls them within it.
    static PAGES: RefCell<Vec<OwnedSemaphorePermit>>;
}

/// The bytes that the running listings may still receive.
pub(super) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(LISTING_BYTES_MAX)))
    }

    /// Counts a page until the end of the listing that [`counted`] runs.
    pub(super) fn take(&self, bytes: usize) -> Result<(), StoreError> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let page = Arc::clone(&self.0).try_acquire_many_owned(bytes).map_err(|_| {
            let limit = LISTING_BYTES_MAX >> 20;
            let message = format!(
                "the listings exceed the {limit} MiB that a control API allows; if old backups \
                 have piled up, delete some with `nbdctl repo prune`, which has no such limit, \
                 and give the job a --keep; otherwise check the server"
            );
            StoreError::new(StoreErrorKind::Other, message)
        })?;
        let _ = PAGES.try_with(|pages| pages.borrow_mut().push(page));
        Ok(())
    }
}

pub(super) fn counted<F: Future>(listing: F) -> impl Future<Output = F::Output> {
    PAGES.scope(RefCell::default(), listing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pages_count_until_their_listing_ends() {
        let budget = Budget::new();
        for _ in 0..2 {
            let pages = async { [LISTING_BYTES_MAX, 1].map(|bytes| budget.take(bytes).is_ok()) };
            assert_eq!(counted(pages).await, [true, false]);
        }
        let refusal = budget.take(LISTING_BYTES_MAX + 1).unwrap_err().to_string();
        assert!(refusal.contains("old backups") && refusal.contains("repo prune"), "{refusal}");
    }
}
