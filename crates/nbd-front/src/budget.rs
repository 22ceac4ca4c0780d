//! The memory budget for requests.
//!
//! A request acquires a permit before its payload or read buffer is allocated, and releases the
//! permit with the reply. Small and large requests have separate budgets, so that slow clients with
//! large payloads cannot starve small requests.
//!
//! The shards of a process share the budget ([`ShardBudgets`]). Requests keep their permits
//! until they are answered, which may never happen in a shard without a majority. Half of the
//! budget is therefore divided into one guaranteed quota per shard. The other half is first come,
//! first served, but only for shards that have a leader:
//!
//! ```text
//! | shard 0 | shard 1 | shard 2 |  common to all of them   |
//! ```
//!
//! No request waits for the common half. If that half is exhausted, a request waits for its shard's
//! quota, where every reply frees memory. A request larger than the quota tries the common half
//! first, because it would otherwise block the other requests of its shard.
//!
//! Overwrites can wait for a full disk indefinitely, and hold all this memory meanwhile. Users must
//! still be able to copy their data away, so a front end keeps a further quota for each shard's
//! reads ([`ShardBudgets::for_clients`]).

mod shards;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, TryAcquireError};

pub use self::shards::ShardBudgets;

/// Requests up to this size use the budget for small requests.
pub(crate) const SMALL_REQUEST_BYTES_MAX: u64 = 128 << 10;

/// A share of the budget, released on drop.
#[derive(Debug)]
pub struct BytePermit {
    permit: OwnedSemaphorePermit,
    /// Number of requests that wait for this permit's quota. `None` for the common half.
    waiting: Option<Arc<AtomicUsize>>,
}

impl BytePermit {
    /// Whether other requests wait for this permit's quota. A stalled connection that holds such a
    /// permit blocks them.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| waiting.load(Ordering::Relaxed) > 0)
    }

    /// The bytes that this permit holds.
    pub(crate) fn bytes(&self) -> usize {
        self.permit.num_permits()
    }

    /// Splits off a permit for `bytes`, or for all remaining bytes if there are fewer.
    #[must_use]
    pub fn split(&mut self, bytes: u64) -> Self {
        let left = self.permit.num_permits();
        let count = usize::try_from(bytes).unwrap_or(usize::MAX).min(left);
        let permit = self.permit.split(count).expect("count is capped at the remaining permits");
        Self { permit, waiting: self.waiting.clone() }
    }
}

/// Limits the request bytes that the connections of one shard hold in this process. Clones share
/// the budget.
#[derive(Debug, Clone)]
pub struct ByteBudget {
    small: Pool,
    large: Pool,
    /// Only for reads that find no other memory.
    reads: Option<Pool>,
    /// Keeps the quotas of a shard reserved.
    _claim: Option<Arc<shards::Claim>>,
}

/// The budget for one size class of requests.
#[derive(Debug, Clone)]
struct Pool {
    /// Guaranteed to this shard.
    own: Arc<Quota>,
    /// Shared with the other shards. Empty while there are none.
    common: Option<Arc<Quota>>,
    /// Requests that wait for `own`.
    waiting: Arc<AtomicUsize>,
}

/// A number of bytes, guarded by one semaphore.
#[derive(Debug)]
struct Quota {
    semaphore: Arc<Semaphore>,
    bytes_max: AtomicU32,
    /// Permits above `bytes_max`, which were in use when the quota shrank.
    surplus: AtomicUsize,
    shrunk: Notify,
}

impl Quota {
    fn new(bytes_max: u32) -> Arc<Self> {
        Arc::new(Self {
            semaphore: Arc::new(Semaphore::new(bytes_max as usize)),
            bytes_max: bytes_max.into(),
            surplus: AtomicUsize::new(0),
            shrunk: Notify::new(),
        })
    }

    fn bytes_max(&self) -> u32 {
        self.bytes_max.load(Ordering::Acquire)
    }

    fn resize(&self, bytes_max: u32) {
        let before = self.bytes_max.swap(bytes_max, Ordering::AcqRel);
        if bytes_max < before {
            self.surplus.fetch_add((before - bytes_max) as usize, Ordering::Relaxed);
            self.shrunk.notify_waiters();
        } else {
            self.semaphore.add_permits((bytes_max - before) as usize);
        }
        self.drop_surplus();
    }

    fn drop_surplus(&self) {
        if self.surplus.load(Ordering::Relaxed) > 0 {
            let surplus = self.surplus.swap(0, Ordering::Relaxed);
            let left = surplus - self.semaphore.forget_permits(surplus);
            self.surplus.fetch_add(left, Ordering::Relaxed);
        }
    }

    /// The permits that a request of `bytes` needs. An oversized request takes the whole quota
    /// instead of waiting forever. The process can thus exceed its budget by one request per quota.
    fn permits_for(&self, bytes: u64) -> u32 {
        u32::try_from(bytes).unwrap_or(u32::MAX).min(self.bytes_max().max(1))
    }

    fn try_acquire(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.drop_surplus();
        match Arc::clone(&self.semaphore).try_acquire_many_owned(self.permits_for(bytes)) {
            Ok(permit) => Some(permit),
            Err(TryAcquireError::NoPermits) => None,
            Err(TryAcquireError::Closed) => unreachable!("the budget is never closed"),
        }
    }
}

impl Pool {
    fn new(bytes_max: u32) -> Self {
        Self { own: Quota::new(bytes_max.max(1)), common: None, waiting: Arc::default() }
    }

    fn permit(&self, permit: OwnedSemaphorePermit) -> BytePermit {
        BytePermit { permit, waiting: Some(Arc::clone(&self.waiting)) }
    }

    async fn acquire(&self, bytes: u64) -> BytePermit {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = WaiterGuard(&self.waiting);
        loop {
            // A smaller quota may never have the permits that the request has asked for.
            let shrunk = self.own.shrunk.notified();
            self.own.drop_surplus();
            let share = self.own.permits_for(bytes);
            tokio::select! {
                biased;
                permit = Arc::clone(&self.own.semaphore).acquire_many_owned(share) => {
                    return self.permit(permit.expect("the budget is never closed"));
                }
                () = shrunk => {}
            }
        }
    }
}

/// Counts a request as waiting until dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ByteBudget {
    /// A budget of `bytes_max`, a quarter of it for small requests. `bytes_max` is at least 64 MiB
    /// (checked with the configuration), so that the largest request always fits.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        let (small, large) = split(bytes_max);
        Self { small: Pool::new(small), large: Pool::new(large), reads: None, _claim: None }
    }

    const fn pool(&self, bytes: u64) -> &Pool {
        if bytes <= SMALL_REQUEST_BYTES_MAX { &self.small } else { &self.large }
    }

    /// Whether more than 3/4 of the memory for large requests is free.
    pub(crate) fn is_plentiful(&self) -> bool {
        let quotas = || std::iter::once(&self.large.own).chain(&self.large.common);
        let free: usize = quotas().map(|quota| quota.semaphore.available_permits()).sum();
        let total: usize = quotas().map(|quota| quota.bytes_max() as usize).sum();
        free > total / 4 * 3
    }

    /// Acquires `bytes` without waiting. Returns `None` if too little is free.
    #[must_use]
    pub fn try_acquire(&self, bytes: u64) -> Option<BytePermit> {
        let pool = self.pool(bytes);
        if bytes > u64::from(pool.own.bytes_max()) {
            // Prefer the common half: this request would use up the guaranteed quota and exceed it.
            self.try_acquire_common(bytes).or_else(|| self.try_acquire_own(bytes))
        } else {
            self.try_acquire_own(bytes).or_else(|| self.try_acquire_common(bytes))
        }
    }

    fn try_acquire_common(&self, bytes: u64) -> Option<BytePermit> {
        let permit = self.pool(bytes).common.as_ref()?.try_acquire(bytes)?;
        Some(BytePermit { permit, waiting: None })
    }

    /// Acquires from the guaranteed quota only, for a request whose shard has no leader.
    pub(crate) fn try_acquire_own(&self, bytes: u64) -> Option<BytePermit> {
        let pool = self.pool(bytes);
        pool.own.try_acquire(bytes).map(|permit| pool.permit(permit))
    }

    /// Acquires `bytes` from the guaranteed quota. Waiters are served in FIFO order.
    pub async fn acquire(&self, bytes: u64) -> BytePermit {
        self.pool(bytes).acquire(bytes).await
    }

    /// Like [`Self::acquire`], but takes the quota for reads if that is free first.
    pub(crate) async fn acquire_for_read(&self, bytes: u64) -> BytePermit {
        let Some(reads) = &self.reads else { return self.acquire(bytes).await };
        tokio::select! {
            biased;
            permit = self.acquire(bytes) => permit,
            permit = reads.acquire(bytes) => permit,
        }
    }
}

/// Divides `bytes_max` between small and large requests.
fn split(bytes_max: u64) -> (u32, u32) {
    let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
    let small = bytes_max / 4;
    (small, bytes_max - small)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(bytes_max: u64, count: u32) -> impl Iterator<Item = ByteBudget> {
        ShardBudgets::new(bytes_max).of_all((0..count).map(nbd_model::ShardId)).into_iter()
    }

    #[tokio::test]
    async fn large_requests_do_not_starve_small_ones() {
        let budget = ByteBudget::new(64 << 20);
        let mut large = Vec::new();
        while let Some(permit) = budget.try_acquire(16 << 20) {
            large.push(permit);
        }
        assert_eq!(large.len(), 3);
        assert!(budget.try_acquire(4096).is_some());
        drop(large.pop());
        assert!(budget.try_acquire(16 << 20).is_some());
    }

    #[tokio::test]
    async fn a_permit_is_contended_only_while_its_size_class_has_waiters() {
        let budget = ByteBudget::new(64 << 20);
        let (all, small) = (budget.acquire(48 << 20).await, budget.acquire(4096).await);
        let waiter = tokio::spawn({
            let budget = budget.clone();
            async move { drop(budget.acquire(1 << 20).await) }
        });
        while !all.is_contended() {
            tokio::task::yield_now().await;
        }
        assert!(!small.is_contended(), "small requests have a budget of their own");
        drop(all);
        waiter.await.unwrap();
        assert!(!budget.acquire(1 << 20).await.is_contended());
    }

    #[tokio::test]
    async fn split_permits_are_released_separately() {
        let budget = ByteBudget::new(64 << 20);
        let mut all = budget.acquire(48 << 20).await;
        let part = all.split(16 << 20);
        assert!(budget.try_acquire(16 << 20).is_none(), "both are held");
        drop(part);
        assert!(budget.try_acquire(17 << 20).is_none());
        assert!(budget.try_acquire(16 << 20).is_some());
        let rest = all.split(u64::MAX);
        drop(all);
        assert!(budget.try_acquire(17 << 20).is_none(), "the dropped permit was empty");
        drop(rest);
        assert!(budget.try_acquire(48 << 20).is_some());
    }

    #[tokio::test]
    async fn the_largest_request_fits_the_smallest_budget() {
        let budget = ByteBudget::new(64 << 20);
        let _permit = budget.acquire(32 << 20).await;
    }

    // Bug: requests of a shard without a majority took the memory that all others needed.
    #[tokio::test]
    async fn each_shard_has_a_part_that_no_other_can_take() {
        let mut budgets = shared(64 << 20, 3);
        let (stuck, healthy) = (budgets.next().unwrap(), budgets.next().unwrap());
        let held: Vec<_> = std::iter::from_fn(|| stuck.try_acquire(4096)).collect();
        let large: Vec<_> = std::iter::from_fn(|| stuck.try_acquire(1 << 20)).collect();
        let (small_bytes, large_bytes) = (held.len() << 12, large.len() << 20);
        assert!(small_bytes > 10 << 20 && small_bytes < 11 << 20, "{small_bytes}: 8 MiB and 8/3");
        assert_eq!(large_bytes, 32 << 20, "24 MiB and 24/3");
        for bytes in [4096, 1 << 20, 32 << 20] {
            let permit = healthy.try_acquire(bytes).expect("a guaranteed part");
            assert!(!permit.is_contended());
        }
        let waiting = tokio::spawn(async move { stuck.acquire(4096).await });
        tokio::task::yield_now().await;
        assert!(held[0].is_contended());
        assert!(!held[held.len() - 1].is_contended(), "the common part is not waited for");
        drop(held);
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn leaderless_shards_do_not_use_the_common_half() {
        let mut budgets = shared(64 << 20, 2);
        let (stuck, healthy) = (budgets.next().unwrap(), budgets.next().unwrap());
        let held: Vec<_> = std::iter::from_fn(|| stuck.try_acquire_own(4096)).collect();
        assert_eq!(held.len() << 12, 4 << 20);
        let others: Vec<_> = std::iter::from_fn(|| healthy.try_acquire(4096)).collect();
        assert_eq!(others.len() << 12, 12 << 20);
    }

    #[tokio::test]
    async fn an_oversized_request_prefers_the_common_half() {
        // For large requests: 24 MiB in common, and 12 MiB for each shard.
        let mut budgets = shared(64 << 20, 2);
        let budget = budgets.next().unwrap();
        let _common = budget.try_acquire(16 << 20).unwrap();
        let own = budget.try_acquire_own(12 << 20).expect("the guaranteed quota is unused");
        assert!(budget.try_acquire(16 << 20).is_none());
        drop(own);
        assert!(budget.try_acquire(16 << 20).is_some(), "the common half is exhausted");
    }

    #[tokio::test]
    async fn a_single_shard_gets_the_whole_budget() {
        let budget = shared(64 << 20, 1).next().unwrap();
        assert!(budget.try_acquire(48 << 20).is_some());
    }
}
