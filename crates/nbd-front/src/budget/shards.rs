//! Divides a memory budget among a changing set of shards.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use nbd_model::ShardId;
use nbd_planted::{Fault, is_planted};
use parking_lot::Mutex;

use super::{ByteBudget, Pool, Quota, split};

/// One part in this many of a front end's memory is kept for reads.
const READS_DIVISOR: u64 = 16;

/// The budgets of a process's shards. A shard has quotas while any clone of its [`ByteBudget`]
/// exists. Clones share state.
#[derive(Debug, Clone)]
pub struct ShardBudgets(Arc<Mutex<Division>>);

#[derive(Debug)]
struct Division {
    /// The total and the common half, for small and for large requests.
    classes: [(u32, Arc<Quota>); 2],
    read_bytes: u32,
    shards: BTreeMap<ShardId, (Weak<Claim>, ByteBudget)>,
    /// Only with a planted fault.
    undivided: Option<ByteBudget>,
}

/// Gives the quotas of a shard to the others when it is dropped.
#[derive(Debug)]
pub(super) struct Claim(Weak<Mutex<Division>>);

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(division) = self.0.upgrade() {
            division.lock().divide();
        }
    }
}

impl ShardBudgets {
    /// All shards together get `bytes_max`.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        Self::with_reads(bytes_max, 0)
    }

    /// Like [`Self::new`], but keeps a part of `bytes_max` for the reads of each shard.
    pub(crate) fn for_clients(bytes_max: u64) -> Self {
        let kept = bytes_max / READS_DIVISOR;
        Self::with_reads(bytes_max - kept, u32::try_from(kept).unwrap_or(u32::MAX))
    }

    fn with_reads(bytes_max: u64, read_bytes: u32) -> Self {
        let classes = <[u32; 2]>::from(split(bytes_max)).map(|total| (total, Quota::new(0)));
        let undivided = is_planted(Fault::ShardsShareMemory).then(|| ByteBudget::new(bytes_max));
        let shards = BTreeMap::new();
        Self(Arc::new(Mutex::new(Division { classes, read_bytes, shards, undivided })))
    }

    /// The budget of `shard`. If the shard is new, the quotas of the others shrink as their
    /// requests end.
    #[must_use]
    pub fn of(&self, shard: ShardId) -> ByteBudget {
        self.of_all([shard].into_iter()).remove(0)
    }

    /// Like [`Self::of`], but divides the memory only once.
    pub(crate) fn of_all(&self, shards: impl Iterator<Item = ShardId>) -> Vec<ByteBudget> {
        let (mut division, mut budgets) = (self.0.lock(), Vec::new());
        let before = division.shards.len();
        for shard in shards {
            let Division { classes, read_bytes, shards, undivided } = &mut *division;
            let (known, budget) = shards.entry(shard).or_insert_with(|| {
                let pool = |(_, common)| Pool { common: Some(common), ..Pool::new(0) };
                let [small, large] = classes.clone().map(pool);
                let reads = (*read_bytes > 0).then(|| Pool::new(0));
                (Weak::new(), ByteBudget { small, large, reads, _claim: None })
            });
            let claim = known.upgrade().unwrap_or_else(|| Arc::new(Claim(Arc::downgrade(&self.0))));
            *known = Arc::downgrade(&claim);
            let pools = undivided.as_ref().unwrap_or(budget).clone();
            budgets.push(ByteBudget { _claim: Some(claim), reads: budget.reads.clone(), ..pools });
        }
        if division.shards.len() != before {
            division.divide();
        }
        budgets
    }
}

impl Division {
    fn divide(&mut self) {
        self.shards.retain(|_, (claim, _)| claim.strong_count() > 0);
        let count = u32::try_from(self.shards.len()).unwrap_or(u32::MAX).max(1);
        let [small, large] = self.classes.each_ref().map(|(total, common)| {
            common.resize(if count > 1 { total / 2 } else { 0 });
            ((total - common.bytes_max()) / count).max(1)
        });
        for (_, budget) in self.shards.values() {
            budget.small.own.resize(small);
            budget.large.own.resize(large);
            if let Some(reads) = &budget.reads {
                reads.own.resize((self.read_bytes / count).max(1));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_mebibytes(budget: &ByteBudget) -> usize {
        let held: Vec<_> = std::iter::from_fn(|| budget.try_acquire_own(1 << 20)).collect();
        held.iter().map(|permit| permit.bytes() >> 20).sum()
    }

    #[tokio::test]
    async fn quotas_follow_the_shards_and_strand_no_waiter() {
        let budgets = ShardBudgets::new(64 << 20);
        let first = budgets.of(ShardId(0));
        let held = first.acquire(40 << 20).await;
        let same = budgets.of(ShardId(0));
        let waiter = tokio::spawn(async move { same.acquire(32 << 20).await.bytes() });
        tokio::task::yield_now().await;

        let second = budgets.of(ShardId(7));
        tokio::task::yield_now().await;
        assert_eq!((own_mebibytes(&first), own_mebibytes(&second)), (0, 12));
        drop(held);
        assert_eq!(waiter.await.unwrap(), 12 << 20);
        assert_eq!(own_mebibytes(&first), 12);

        drop(second);
        assert_eq!(own_mebibytes(&first), 48);
        assert!(first.try_acquire_common(1 << 20).is_none());
    }
}
