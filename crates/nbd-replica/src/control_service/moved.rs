//! Sends a caller on, if a split has given the subject of its call to another shard.
//!
//! The leader executes a call first, and looks at its lineage afterwards. Nothing returns to a
//! shard, so a subject that is still here then was here during the whole call.

use nbd_model::{Lineage, ShardId, ShardOrigin, VolumeId};
use nbd_rpc::v1::NotBegun;
use nbd_rpc::{is_refusal, moved, not_begun, v1};
use tonic::{Code, Status};

use super::leader::refused;

/// What a call is about. Its target can add to this.
#[derive(Debug, Default)]
pub(super) struct Subject {
    name: Option<String>,
    id: Option<VolumeId>,
    splits_known: Option<u32>,
    /// Whether a reply counts for nothing once the subject has moved.
    is_read: bool,
    /// Whether the call is a list. An earlier release would miss the new shards.
    is_list: bool,
}

impl Subject {
    /// A call that may change the shard. Only its refusals are converted.
    pub(super) fn change() -> Self {
        Self::default()
    }

    pub(super) fn read() -> Self {
        Self { is_read: true, ..Self::default() }
    }

    /// Lists the whole shard, unless `id` is set.
    pub(super) fn list(id: u64) -> Self {
        Self { is_list: true, ..Self::read().id(id) }
    }

    /// An empty name is none.
    pub(super) fn name(self, name: &str) -> Self {
        Self { name: (!name.is_empty()).then(|| name.to_owned()), ..self }
    }

    /// The id 0 is none.
    pub(super) fn id(self, id: u64) -> Self {
        Self { id: (id != 0).then_some(VolumeId(id)), ..self }
    }

    /// After a redirect, the id counts instead of the name.
    pub(super) fn within(self, target: Option<&v1::ShardTarget>) -> Self {
        let subject = Self { splits_known: target.and_then(|it| it.splits_known), ..self };
        match target.filter(|target| target.volume != 0) {
            Some(target) => subject.name("").id(target.volume),
            None => subject,
        }
    }

    fn moved_to(&self, lineage: &Lineage) -> Option<ShardOrigin> {
        let unknown = self.splits_known.and_then(|known| lineage.splits().get(known as usize));
        let by_id = || lineage.moved_id(self.id?);
        let by_name = || lineage.moved_name(self.name.as_deref()?);
        unknown.map(|split| split.origin).or_else(by_id).or_else(by_name)
    }

    /// Converts the `result` of a call, with the `lineage` that `shard` had afterwards.
    pub(super) fn check<T>(
        &self,
        shard: ShardId,
        lineage: &Lineage,
        result: Result<T, Status>,
    ) -> Result<T, Status> {
        let is_refused = |status| is_refusal(status) || nbd_rpc::why_not_begun(status).is_some();
        let had_no_effect = self.is_read || result.as_ref().is_err_and(is_refused);
        if let Some(origin) = self.moved_to(lineage).filter(|_| had_no_effect) {
            return Err(moved(origin));
        }
        let is_old_list = self.is_list && self.id.is_none() && self.splits_known.is_none();
        if is_old_list && !lineage.splits().is_empty() {
            let text = format!("shard {shard} was split: upgrade the control API");
            return Err(refused(v1::Conflict::UpgradeRequired, None, 0, &text));
        }
        // No caller with the original list of shards asks for such a name.
        let is_foreign = |(name, roots)| !lineage.hashes(shard).contains(name, roots);
        let is_foreign = self.name.as_deref().zip(lineage.roots()).is_some_and(is_foreign);
        result.map_err(|it| if is_foreign && it.code() == Code::NotFound { not_mine() } else { it })
    }
}

/// Refuses a call about a name or id of another shard. [`Subject::check`] names that shard, if a
/// split of this one has created it.
pub(super) fn not_mine() -> Status {
    let text = "the volume or its name belongs to another shard, and the caller's map of the \
                cluster is stale: ask again";
    not_begun(NotBegun::NotLeader, text)
}

/// The error of a change whose subject has moved before the leader could read the result.
pub(super) fn split_meanwhile() -> Status {
    Status::unavailable("the shard was split during the call: ask again")
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use nbd_model::{LogIndex, Split, name_hash};
    use nbd_rpc::moved_to;

    use super::*;

    const OLD: ShardId = ShardId(0);
    const NEW: ShardOrigin = ShardOrigin {
        shard: ShardId(4),
        parent: OLD,
        root: OLD,
        first_hash: 1 << 63,
        last_hash: u64::MAX,
    };

    /// The lineages of both shards, after the id 7 has moved.
    fn lineages() -> (Lineage, Lineage) {
        let ids = [VolumeId(7)].into_iter().collect();
        let mut old = Lineage::default();
        let new = old.split(Split { origin: NEW, index: LogIndex(9), ids }, NonZeroU32::MIN);
        (old, new)
    }

    fn name(has_moved: bool) -> String {
        let fits = |name: &String| (name_hash(name.as_bytes()) >= NEW.first_hash) == has_moved;
        (0..99).map(|number| format!("v{number}")).find(fits).unwrap()
    }

    fn is_sent_on(subject: &Subject, result: Result<(), Status>) -> bool {
        subject.check(OLD, &lineages().0, result).is_err_and(|it| moved_to(&it) == Some(NEW))
    }

    #[test]
    fn only_a_call_without_effect_is_sent_on() {
        let (read, change) = (Subject::read().id(7), Subject::change().id(7));
        assert!(is_sent_on(&read, Ok(())) && is_sent_on(&read, Err(Status::internal(""))));
        assert!(is_sent_on(&change, Err(Status::not_found(""))));
        assert!(is_sent_on(&change, Err(not_mine())));
        for result in [Ok(()), Err(split_meanwhile()), Err(Status::internal(""))] {
            assert!(!is_sent_on(&change, result));
        }
    }

    #[test]
    fn the_target_decides_what_must_have_stayed() {
        for (has_moved, volume, splits_known, expected) in [
            (false, 0, None, false),
            (true, 0, None, true),
            (true, 8, None, false),
            (false, 7, None, true),
            (false, 0, Some(0), true),
            (false, 0, Some(1), false),
        ] {
            let target = v1::ShardTarget { volume, splits_known, ..Default::default() };
            let subject = Subject::read().name(&name(has_moved)).within(Some(&target));
            assert_eq!(is_sent_on(&subject, Ok(())), expected, "{subject:?}");
        }
    }

    #[test]
    fn an_earlier_release_gets_no_partial_list() {
        let is_listed = |subject: Subject| subject.check(OLD, &lineages().0, Ok(())).is_ok();
        let current = v1::ShardTarget { splits_known: Some(1), ..Default::default() };
        assert!(!is_listed(Subject::list(0)));
        assert!(is_listed(Subject::list(8)) && is_listed(Subject::list(0).within(Some(&current))));
    }

    #[test]
    fn a_shard_denies_only_its_own_names() {
        for (is_own, code) in [(true, Code::NotFound), (false, Code::Unavailable)] {
            let (subject, missing) = (Subject::read().name(&name(is_own)), Status::not_found(""));
            let result = subject.check::<()>(NEW.shard, &lineages().1, Err(missing));
            assert_eq!(result.unwrap_err().code(), code);
        }
    }
}
