//! The rounds that take snapshots of one instant in several shards.
//!
//! ```text
//!  1 ask      each leader checks names and limits
//!  2 take     each leader holds mutations, and commits pending snapshots
//!  3 check    each log tells whether a volume has changed since; the holds end
//!  4 confirm  the first snapshot becomes visible, and then all others
//! ```
//!
//! No check starts before all takes have succeeded. If all checks pass, every volume therefore
//! equalled its snapshot at the end of round 2. The holds only make that likely.
//!
//! Only the coordinator confirms the first snapshot, but anybody may discard it. Its log decides
//! between the two, and the other snapshots follow. So each message may arrive late or twice.
//!
//! A split can move a volume between any two messages. The old shard then names the new one.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_planted::{Fault, is_planted};
use xxhash_rust::xxh3::xxh3_64;

use super::join::join_all;
use super::{Call, Cut, CutId, CutOrder, CutSnapshot, CutState, CutStep, HOLDS, Reply, TakeCut};
use crate::command::{CommandError, NewSnapshot, encode_create_snapshot};
use crate::ids::{ShardId, VolumeId};
use crate::outcome::{Labels, Rejection};

/// Calls to the leaders of all shards.
pub trait Shards {
    /// Why a call failed.
    type Error;

    /// A new random ID.
    fn new_cut(&self) -> CutId;

    /// Sends `call` to the leader of `shard`, within a time limit. It may be sent several times. A
    /// call that fails may still take effect later.
    fn call(&self, shard: ShardId, call: Call) -> impl Future<Output = Result<Reply, Self::Error>>;
}

/// A request for a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewGroup {
    /// 1 to 64 different volumes in any order, each with its last known shard.
    pub volumes: Vec<(VolumeId, ShardId)>,
    /// The name of each snapshot.
    pub name: String,
    /// The labels of each snapshot.
    pub labels: Labels,
    /// XXH3-128 of the request's idempotency key, if it has one. Must not be 0.
    pub key: Option<u128>,
    /// The creation time, in milliseconds since the Unix epoch; 0 if unknown.
    pub now_ms: u64,
}

/// A group whose snapshots are all visible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// The ID of the cut that succeeded.
    pub id: CutId,
    /// The snapshots with their shards, ordered by volume.
    pub snapshots: Vec<(CutSnapshot, ShardId)>,
    /// The number of cuts that this request has begun.
    pub attempts: u32,
    /// Whether another request with the same key took the group.
    pub is_repeated: bool,
}

/// Why [`take_group`] or [`settle`] failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure<E> {
    /// The request is invalid. No shard was called.
    Invalid(CommandError),
    /// A call to this shard failed. The group may still appear; a retry with its key finds out.
    Call(ShardId, E),
    /// This volume has a snapshot of that name.
    NameTaken(VolumeId),
    /// A pending snapshot of this volume reserves the name for another request.
    NameReserved(VolumeId),
    /// See [`Reply::Refused`].
    Refused(VolumeId, Rejection),
    /// No attempt found all volumes unchanged, usually because a hold ended before its check.
    Changed,
    /// The group is visible, but one of its volumes or snapshots was deleted meanwhile.
    Incomplete(CutId),
}

/// What became of a pending snapshot in [`settle`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// The snapshot is still pending. Try again later.
    Undecided,
    /// The snapshot is visible.
    Confirmed,
    /// The snapshot is gone.
    Discarded,
}

/// Takes a group, in up to three attempts. A retry with the same key returns the same group.
///
/// # Errors
/// See [`Failure`]. The leaders settle any pending snapshots that stay behind.
pub async fn take_group<S: Shards>(shards: &S, new: &NewGroup) -> Result<Group, Failure<S::Error>> {
    let mut caller = Caller { shards, places: new.volumes.iter().copied().collect() };
    let (mut failed, mut failure) = (Vec::new(), Failure::Changed);
    for (attempts, hold) in (0..).zip(HOLDS) {
        let take = new.take(shards.new_cut()).map_err(Failure::Invalid)?;
        if let Some(earlier) = caller.ask(&take, &failed).await? {
            let found = caller.round(&Call::LookUp(earlier.id, take.volumes)).await.all()?;
            let snapshots = caller.complete(earlier, found).await?;
            return Ok(Group { id: earlier.id, snapshots, attempts, is_repeated: true });
        }
        let (cut, attempts) = (take.cut, attempts + 1);
        failure = match caller.take_and_check(take, hold).await {
            Ok(mut checked) => {
                if caller.decide(&mut checked).await? {
                    let snapshots = caller.complete(cut, checked).await?;
                    return Ok(Group { id: cut.id, snapshots, attempts, is_repeated: false });
                }
                Failure::Changed
            }
            Err(failure) => failure,
        };
        failed.push(cut.id);
    }
    Err(failure)
}

/// Finishes what a coordinator has left undone. `snapshot` is in `shard`, and has been pending for
/// [`super::PENDING_MAX`]. Its state may be stale. Settle a first snapshot before the others.
///
/// # Errors
/// [`Failure::Call`] or [`Failure::Refused`].
pub async fn settle<S: Shards>(
    shards: &S,
    shard: ShardId,
    snapshot: CutSnapshot,
) -> Result<Settlement, Failure<S::Error>> {
    Caller { shards, places: BTreeMap::from([(snapshot.volume, shard)]) }.settle(snapshot).await
}

impl NewGroup {
    /// Checks the request, and returns the take for the volumes of all shards.
    fn take(&self, id: CutId) -> Result<TakeCut, CommandError> {
        let mut volumes: Vec<_> = self.volumes.iter().map(|(volume, _)| *volume).collect();
        volumes.sort_unstable();
        let (name, labels, key) = (self.name.as_str(), &self.labels, self.key);
        let request = NewSnapshot { volumes: &volumes, name, labels, key, now_ms: 0 };
        let request = encode_create_snapshot(&request)?;
        let &(first, first_shard) = self.volumes.iter().min().ok_or(CommandError::BadVolumeList)?;
        let size = u8::try_from(volumes.len()).ok().ok_or(CommandError::BadVolumeList)?;
        Ok(TakeCut {
            cut: Cut { id, size, first, first_shard },
            volumes,
            name: name.to_owned(),
            labels: labels.clone(),
            key: key.unwrap_or(0),
            fingerprint: key.map_or(0, |_| xxh3_64(&request).max(1)),
            now_ms: self.now_ms,
        })
    }
}

/// Sends calls to the shards that have their volumes.
struct Caller<'a, S> {
    shards: &'a S,
    /// The last known shard of each volume.
    places: BTreeMap<VolumeId, ShardId>,
}

/// The replies of all shards to one call.
struct Round<E> {
    /// Ordered by volume, so the first snapshot of a cut precedes the others.
    snapshots: Vec<CutSnapshot>,
    failure: Option<Failure<E>>,
}

impl<E> Round<E> {
    fn all(self) -> Result<Vec<CutSnapshot>, Failure<E>> {
        self.failure.map_or(Ok(self.snapshots), Err)
    }
}

impl<S: Shards> Caller<'_, S> {
    /// Round 1. Frees the name from the pending snapshots of earlier cuts. Returns the cut that has
    /// already fulfilled the request, if there is one. `failed` are this coordinator's own cuts.
    async fn ask(
        &mut self,
        take: &TakeCut,
        failed: &[CutId],
    ) -> Result<Option<Cut>, Failure<S::Error>> {
        let earlier = self.round(&Call::Ask(take.clone())).await.all()?;
        for &snapshot in &earlier {
            let is_own = failed.contains(&snapshot.cut.id)
                || take.fingerprint != 0 && snapshot.fingerprint == take.fingerprint;
            let settlement = match snapshot.state {
                CutState::Confirmed => Settlement::Confirmed,
                // The coordinator of another request may still be at work.
                CutState::Taken | CutState::Checked
                    if !is_own && snapshot.volume == snapshot.cut.first =>
                {
                    Settlement::Undecided
                }
                _ => self.settle(snapshot).await?,
            };
            match settlement {
                Settlement::Confirmed if is_own => return Ok(Some(snapshot.cut)),
                Settlement::Confirmed => return Err(Failure::NameTaken(snapshot.volume)),
                Settlement::Undecided if !is_own => {
                    return Err(Failure::NameReserved(snapshot.volume));
                }
                // A snapshot that stays makes the take fail, and the next attempt asks again.
                Settlement::Undecided | Settlement::Discarded => {}
            }
        }
        if !earlier.is_empty() {
            // Those shards have not checked their limits yet, or waited for checkpoints.
            self.round(&Call::Ask(take.clone())).await.all()?;
        }
        Ok(None)
    }

    /// Rounds 2 and 3. Returns one checked snapshot for each volume.
    async fn take_and_check(
        &mut self,
        take: TakeCut,
        hold: Duration,
    ) -> Result<Vec<CutSnapshot>, Failure<S::Error>> {
        let (cut, call) = (take.cut, Call::Take(take, hold));
        if is_planted(Fault::EarlyCheck) {
            let early = self.round(&call.only(&[cut.first])).await.snapshots;
            self.step(CutStep::Check, &early).await;
        }
        let Round { snapshots: taken, mut failure } = self.round(&call).await;
        if failure.is_none() && taken.len() == usize::from(cut.size) {
            let checks = self.step(CutStep::Check, &taken).await;
            if count(&checks.snapshots, CutState::Checked) == taken.len() {
                return Ok(checks.snapshots);
            }
            failure = checks.failure;
        }
        // Nobody else confirms the first snapshot, so the cut has failed. This ends the holds too.
        self.step(CutStep::Discard, &taken).await;
        // The name may only be reserved, even by this request. Round 1 tells these cases apart.
        Err(failure.filter(|it| !matches!(it, Failure::NameTaken(_))).unwrap_or(Failure::Changed))
    }

    /// Confirms the first snapshot. If that is gone, discards the others and returns `false`.
    async fn decide(&mut self, checked: &mut [CutSnapshot]) -> Result<bool, Failure<S::Error>> {
        let Some((first, others)) = checked.split_first_mut() else { return Ok(false) };
        let after = self.step(CutStep::Confirm, &[*first]).await.all()?;
        if count(&after, CutState::Confirmed) == 0 {
            self.step(CutStep::Discard, others).await;
            return Ok(false);
        }
        first.state = CutState::Confirmed;
        Ok(true)
    }

    /// Confirms the remaining snapshots of a cut whose first snapshot was confirmed.
    async fn complete(
        &mut self,
        cut: Cut,
        snapshots: Vec<CutSnapshot>,
    ) -> Result<Vec<(CutSnapshot, ShardId)>, Failure<S::Error>> {
        let (mut all, pending): (Vec<_>, Vec<_>) =
            snapshots.into_iter().partition(|it| it.state == CutState::Confirmed);
        all.extend(self.step(CutStep::Confirm, &pending).await.all()?);
        if count(&all, CutState::Confirmed) != usize::from(cut.size) {
            return Err(Failure::Incomplete(cut.id));
        }
        all.sort_unstable_by_key(|it| it.volume);
        Ok(all.into_iter().map(|it| (it, self.place(it.volume))).collect())
    }

    async fn settle(&mut self, snapshot: CutSnapshot) -> Result<Settlement, Failure<S::Error>> {
        let Cut { id, first, first_shard, .. } = snapshot.cut;
        let step = if snapshot.volume == first || is_planted(Fault::TimeoutDiscards) {
            CutStep::Discard
        } else {
            self.places.entry(first).or_insert(first_shard);
            let found = self.round(&Call::LookUp(id, vec![first])).await.all()?;
            match (found.first().map(|first| first.state), snapshot.state) {
                (Some(CutState::Confirmed), CutState::Checked) => CutStep::Confirm,
                // The check proves that the first snapshot was taken before the look-up.
                (None, CutState::Checked) => CutStep::Discard,
                // The first take may still be on its way, and the cut may succeed before this step.
                (None | Some(CutState::Confirmed), _) => CutStep::DiscardUnchecked,
                (Some(_), _) => return Ok(Settlement::Undecided),
            }
        };
        let after = self.step(step, &[snapshot]).await.all()?;
        Ok(match after.first().map(|it| it.state) {
            None => Settlement::Discarded,
            Some(CutState::Confirmed) => Settlement::Confirmed,
            Some(_) => Settlement::Undecided,
        })
    }

    /// Takes a step with snapshots of one cut, which are ordered by volume.
    async fn step(&mut self, step: CutStep, snapshots: &[CutSnapshot]) -> Round<S::Error> {
        let Some(any) = snapshots.first() else {
            return Round { snapshots: Vec::new(), failure: None };
        };
        let snapshots = snapshots.iter().map(|it| (it.volume, it.id)).collect();
        self.round(&Call::Step(CutOrder { step, cut: any.cut.id, snapshots })).await
    }

    /// Sends each shard its part of `call`, all at once, and follows splits.
    async fn round(&mut self, call: &Call) -> Round<S::Error> {
        let (shards, mut open) = (self.shards, call.volumes());
        let mut round = Round { snapshots: Vec::new(), failure: None };
        while !open.is_empty() {
            let mut parts = BTreeMap::<_, Vec<_>>::new();
            open.sort_unstable();
            for volume in std::mem::take(&mut open) {
                parts.entry(self.place(volume)).or_default().push(volume);
            }
            let calls: Vec<_> =
                parts.iter().map(|(shard, part)| shards.call(*shard, call.only(part))).collect();
            let replies = join_all(calls).await;
            for ((shard, part), reply) in parts.into_iter().zip(replies) {
                match self.receive(shard, &part, reply) {
                    Ok(Some(snapshots)) => round.snapshots.extend(snapshots),
                    Ok(None) => open.extend(part),
                    Err(failure) => _ = round.failure.get_or_insert(failure),
                }
            }
        }
        round.snapshots.sort_unstable_by_key(|it| it.volume);
        round
    }

    /// Returns `None` if some of `volumes` have moved, so that the call must be repeated.
    fn receive(
        &mut self,
        shard: ShardId,
        volumes: &[VolumeId],
        reply: Result<Reply, S::Error>,
    ) -> Result<Option<Vec<CutSnapshot>>, Failure<S::Error>> {
        match reply.map_err(|error| Failure::Call(shard, error))? {
            Reply::Snapshots(snapshots) => Ok(Some(snapshots)),
            Reply::NameTaken(volume) => Err(Failure::NameTaken(volume)),
            Reply::Refused(volume, rejection) => Err(Failure::Refused(volume, rejection)),
            Reply::Moved(mut moved) => {
                // A new shard has a higher number than its parent, so the search ends.
                moved.retain(|(volume, to)| volumes.contains(volume) && to.shard > shard);
                if moved.is_empty() {
                    return Err(Failure::Refused(volumes[0], Rejection::Moved));
                }
                self.places.extend(moved.into_iter().map(|(volume, to)| (volume, to.shard)));
                Ok(None)
            }
        }
    }

    fn place(&self, volume: VolumeId) -> ShardId {
        self.places.get(&volume).copied().unwrap_or_else(|| volume.creator())
    }
}

fn count(snapshots: &[CutSnapshot], state: CutState) -> usize {
    snapshots.iter().filter(|it| it.state == state).count()
}

#[cfg(test)]
mod tests;
