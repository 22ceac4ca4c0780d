//! The steps that create and delete a clone whose name belongs to another shard.
//!
//! ```text
//!             the clone's shard                     the home shard
//!  create  1  CloneVolume: the clone is pending
//!          2                                        SetRedirect, unless the name is taken
//!          3  ConfirmClone, or else DiscardClone
//!  delete  1  DeleteVolume
//!          2                                        RemoveRedirect
//! ```
//!
//! A name has one volume, and an acknowledged volume has its name. Three facts ensure it:
//!
//! 1. The log of the home shard gives a name to one volume or one redirect.
//! 2. A clone becomes visible only after its redirect is stored.
//! 3. A redirect is removed only after its clone is gone. Ids are never reused, so it stays gone.
//!
//! So any process may take any of these steps at any time, and a step may arrive late or twice.
//! The log of the clone's shard decides between a confirmation and a discard. A clock only decides
//! when a leader stops waiting for a creator.
//!
//! A rename or an undelete takes the steps of a creation, with `NameVolume` first. Its confirmation
//! exchanges the names in one entry. Each name gets an id of its own, so the third fact holds.
//!
//! A split can move the name or the clone between any two steps. The old shard then knows nothing
//! about them, which must not count as "gone". It names the new shard, and the call goes there.
//!
//! The control API and the leaders run this code, and reach the shards through [`Shards`].

use std::collections::BTreeMap;
use std::slice;

use nbd_planted::{Fault, is_planted};

use super::{Answer, NameHolder, Redirect, RedirectStep, Side};
use crate::ids::ShardId;

/// Calls to the leaders of all shards. A call that fails may still take effect later.
pub trait Shards {
    /// Why a call failed.
    type Error;

    /// The shard to which the name hashes, or one that had the name before a split.
    fn home_of(&self, name: &str) -> ShardId;

    /// Asks `shard` about each redirect's name, as by [`Side::answer`]. The result must not be
    /// stale.
    fn look_up(
        &self,
        shard: ShardId,
        side: Side,
        redirects: &[Redirect],
    ) -> impl Future<Output = Result<Vec<Answer>, Self::Error>>;

    /// Commits a step in `shard`, and returns its outcome.
    fn commit(
        &self,
        shard: ShardId,
        step: RedirectStep,
        redirect: &Redirect,
    ) -> impl Future<Output = Result<Answer, Self::Error>>;
}

/// The result of [`publish`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publication {
    /// The clone has its name, and is visible.
    Done,
    /// Another volume has the name. A pending clone was discarded.
    NameTaken,
    /// The clone was discarded or deleted meanwhile.
    CloneGone,
}

/// What the leader of a clone's shard knows about the clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloneState {
    /// The clone is pending, and its creator may still be at work.
    Pending,
    /// The clone has been pending for so long that its creator has probably stopped.
    Overdue,
    /// The clone is visible.
    Confirmed,
}

/// What [`settle`] has done about a clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// Nothing was due.
    Unchanged,
    /// The clone has its name now.
    Completed,
    /// The pending clone is gone.
    Discarded,
    /// A forced recovery has lost the redirect, and another volume has taken the name since.
    NameLost,
}

async fn take<S: Shards>(
    shards: &S,
    step: RedirectStep,
    clone: &Redirect,
) -> Result<NameHolder, S::Error> {
    let is_for_home = step.is_for_home_shard();
    let mut shard = if is_for_home { shards.home_of(&clone.name) } else { clone.shard };
    loop {
        match shards.commit(shard, step, clone).await? {
            Answer::Holder(holder) => return Ok(holder),
            Answer::Moved(to) => shard = to.shard,
        }
    }
}

/// Returns the holder of each redirect's name at one `side`. The search starts at `shard`, and
/// follows its splits.
///
/// # Errors
/// A call failed.
pub async fn holders<S: Shards>(
    shards: &S,
    shard: ShardId,
    side: Side,
    redirects: &[Redirect],
) -> Result<Vec<NameHolder>, S::Error> {
    let mut found = BTreeMap::new();
    let mut open = BTreeMap::from([(shard, Vec::from_iter(0..redirects.len()))]);
    while let Some((shard, indices)) = open.pop_first() {
        let asked: Vec<_> = indices.iter().map(|index| redirects[*index].clone()).collect();
        for (index, answer) in indices.into_iter().zip(shards.look_up(shard, side, &asked).await?) {
            match answer {
                Answer::Holder(holder) => _ = found.insert(index, holder),
                Answer::Moved(to) => open.entry(to.shard).or_default().push(index),
            }
        }
    }
    assert_eq!(found.len(), redirects.len(), "a look-up has one answer for each name");
    Ok(found.into_values().collect())
}

/// Gives a pending clone its name. A creator may report success only after [`Publication::Done`].
///
/// # Errors
/// A call failed. The leaders then complete the clone or discard it.
pub async fn publish<S: Shards>(shards: &S, clone: &Redirect) -> Result<Publication, S::Error> {
    match claim_name(shards, clone).await {
        Ok(true) => {}
        refused => {
            // If this fails too, the leader discards the clone later.
            let _ = take(shards, RedirectStep::Discard, clone).await;
            return refused.map(|_| Publication::NameTaken);
        }
    }
    if take(shards, RedirectStep::Confirm, clone).await? == NameHolder::Volume(clone.volume) {
        return Ok(Publication::Done);
    }
    take(shards, RedirectStep::Remove, clone).await?;
    Ok(Publication::CloneGone)
}

/// Stores the redirect, in place of one whose clone is gone. Returns `false` if the name is taken.
async fn claim_name<S: Shards>(shards: &S, clone: &Redirect) -> Result<bool, S::Error> {
    let mut holder = take(shards, RedirectStep::Set, clone).await?;
    if let NameHolder::Redirect(volume) = holder
        && volume != clone.volume
        && release(shards, &Redirect::new(clone.name.clone(), volume)).await?
    {
        holder = take(shards, RedirectStep::Set, clone).await?;
    }
    Ok(holder == NameHolder::Redirect(clone.volume))
}

/// Runs `deletion`, which deletes `volume`. Then removes its redirect, if it has one.
/// `volume.shard` is where the volume was found.
///
/// # Errors
/// The error of `deletion`. A redirect that stays behind is no error, because the leader of the
/// home shard removes it.
pub async fn delete<S: Shards>(
    shards: &S,
    volume: &Redirect,
    deletion: impl Future<Output = Result<(), S::Error>>,
) -> Result<(), S::Error> {
    if shards.home_of(&volume.name) == volume.shard {
        return deletion.await;
    }
    if is_planted(Fault::RedirectFirst) {
        take(shards, RedirectStep::Remove, volume).await?;
    }
    deletion.await?;
    let _ = release(shards, volume).await;
    Ok(())
}

/// Removes a redirect if its clone is gone. Returns whether the clone is gone.
///
/// # Errors
/// A call failed.
pub async fn release<S: Shards>(shards: &S, redirect: &Redirect) -> Result<bool, S::Error> {
    let released = release_all(shards, redirect.shard, slice::from_ref(redirect)).await?;
    Ok(released > 0)
}

/// Removes the redirects whose clones are gone, and counts them. All of them must lead to `shard`.
///
/// # Errors
/// A call failed.
pub async fn release_all<S: Shards>(
    shards: &S,
    shard: ShardId,
    redirects: &[Redirect],
) -> Result<usize, S::Error> {
    let holders = holders(shards, shard, Side::Volume, redirects).await?;
    let mut released = 0;
    for (redirect, holder) in redirects.iter().zip(holders) {
        let id = redirect.volume;
        if holder != NameHolder::Volume(id) && holder != NameHolder::Pending(id) {
            take(shards, RedirectStep::Remove, redirect).await?;
            released += 1;
        }
    }
    Ok(released)
}

/// Finishes what the creator of a clone has left undone. `at_home` is the holder of the name in
/// the home shard, looked up after `state` was read.
///
/// # Errors
/// A call failed.
pub async fn settle<S: Shards>(
    shards: &S,
    clone: &Redirect,
    state: CloneState,
    at_home: NameHolder,
) -> Result<Settlement, S::Error> {
    // A split may have moved a volume together with its name.
    let has_name =
        matches!(at_home, NameHolder::Redirect(id) | NameHolder::Volume(id) if id == clone.volume);
    let step = match (state, has_name) {
        (CloneState::Pending | CloneState::Overdue, true) => RedirectStep::Confirm,
        (CloneState::Overdue, false) => RedirectStep::Discard,
        (CloneState::Confirmed, false) => return restore(shards, clone).await,
        (CloneState::Pending, false) | (CloneState::Confirmed, true) => {
            return Ok(Settlement::Unchanged);
        }
    };
    let is_visible = take(shards, step, clone).await? == NameHolder::Volume(clone.volume);
    Ok(if is_visible { Settlement::Completed } else { Settlement::Discarded })
}

/// Stores the redirect of a visible clone again. Only a forced recovery of a shard can lose it.
async fn restore<S: Shards>(shards: &S, clone: &Redirect) -> Result<Settlement, S::Error> {
    // Usually the redirect is missing only because the clone was deleted a moment ago.
    let holders = holders(shards, clone.shard, Side::Volume, slice::from_ref(clone)).await?;
    if holders != [NameHolder::Volume(clone.volume)] {
        return Ok(Settlement::Unchanged);
    }
    Ok(if claim_name(shards, clone).await? { Settlement::Completed } else { Settlement::NameLost })
}
