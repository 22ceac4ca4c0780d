//! One load for each shard, so that one shard can stall while the others must make progress.

use std::num::NonZeroU32;

use nbd_model::{ShardId, shard_of};
use nbd_testkit::Target;
use nbd_testkit::load::{FinishedLoad, Load, LoadOptions};

use super::SHARDS;

/// Indexed by shard number.
#[derive(Debug)]
pub(super) struct Loads(Vec<Load>);

impl Loads {
    /// Starts a load on one volume of each shard. `targets` returns the servers for a shard.
    ///
    /// # Panics
    /// As [`Load::start`].
    pub(super) fn start(targets: impl Fn(usize) -> Vec<Target>, options: &LoadOptions) -> Self {
        let load = |shard: usize| {
            let volume = volume_of(shard, &options.volume);
            let seed = options.seed.wrapping_add(shard as u64);
            Load::start(&targets(shard), LoadOptions { volume, seed, ..options.clone() })
        };
        Self((0..SHARDS.len()).map(load).collect())
    }

    /// Why a load has failed, if one has.
    pub(super) fn failure(&self) -> Option<String> {
        self.0.iter().find_map(Load::failure)
    }

    /// Waits until every client has received `count` more replies.
    ///
    /// # Errors
    /// As [`Load::wait_for_answers`].
    pub(super) fn wait_for_answers(&self, count: u64) -> Result<(), String> {
        self.0.iter().try_for_each(|load| load.wait_for_answers(count))
    }

    /// Waits until the clients of all shards except `shard` have received `count` more replies.
    ///
    /// # Errors
    /// As [`Load::wait_for_answers`].
    pub(super) fn wait_for_others(&self, shard: usize, count: u64) -> Result<(), String> {
        let others = self.0.iter().enumerate().filter(|(other, _)| *other != shard);
        others.map(|(_, load)| load).try_for_each(|load| load.wait_for_answers(count))
    }

    /// Makes half of the clients disconnect and reconnect elsewhere.
    pub(super) fn leave(&self) {
        for load in &self.0 {
            (0..load.answers().len()).step_by(2).for_each(|thread| load.leave(thread));
        }
    }

    /// Stops all loads.
    ///
    /// # Errors
    /// As [`Load::stop`].
    pub(super) fn stop(self) -> Result<Vec<FinishedLoad>, String> {
        self.0.into_iter().map(Load::stop).collect()
    }
}

/// The first of `name`, `name-1`, `name-2`, ... that belongs to a shard.
fn volume_of(shard: usize, name: &str) -> String {
    let count = u32::try_from(SHARDS.len()).ok().and_then(NonZeroU32::new);
    let count = count.unwrap_or(NonZeroU32::MIN);
    let mut names = std::iter::once(name.to_owned()).chain((1..).map(|n| format!("{name}-{n}")));
    let belongs = |name: &String| {
        let ShardId(found) = shard_of(name.as_bytes(), count);
        usize::try_from(found) == Ok(shard)
    };
    names.find(belongs).unwrap_or_default()
}
