//! Keeps a node's place in the group while the node exchanges its replica for a new one.
//!
//! A data directory has one id at a time, so the old replica must leave before the new one joins.
//! With automatic placement, a shard's wanted number of replicas follows its members. If the
//! node died between the two steps, nothing would replace it.
//!
//! The leader therefore first adds a placeholder: a learner on the same node that never answers.
//! It looks like the replica of an earlier disk. So a join removes it, and the planner repairs it.

use nbd_model::{MembershipChange, ReplicaId, ReplicaInfo, ReplicaRegistration};
use tonic::Status;

use super::AdminLeader;

/// The directory id of the placeholder for `directory`. Real ids are random, so none is the same.
pub(crate) const fn placeholder_of(directory: u128) -> u128 {
    directory.wrapping_add(1 << 64)
}

impl AdminLeader {
    /// The caller holds the membership lock.
    pub(super) async fn add_placeholder(&self, new: &ReplicaRegistration) -> Result<(), Status> {
        let directory = placeholder_of(new.directory);
        let info = self.register(&ReplicaRegistration { directory, ..new.clone() }).await?;
        self.add_learner(info.id).await
    }

    /// Removes the placeholder of an exchange that ended before the removal, or after the join.
    pub(crate) async fn remove_needless_placeholder(&self) -> Result<(), Status> {
        if self.needless_placeholder().is_none() {
            return Ok(());
        }
        let _lock = self.group.lock_membership().await;
        self.wait_for_proposals().await?;
        let Some(id) = self.needless_placeholder() else { return Ok(()) };
        self.change(MembershipChange::Remove(id)).await
    }

    fn needless_placeholder(&self) -> Option<ReplicaId> {
        let (members, membership) = (self.member_infos(), self.group.reader().membership());
        let is_needless = |learner: &&ReplicaInfo| {
            let mut of_node = members.iter().filter(|other| other.node == learner.node);
            of_node.any(|other| placeholder_of(other.directory) == learner.directory)
        };
        let mut learners = members.iter().filter(|it| membership.learners().contains(&it.id));
        learners.find(is_needless).map(|learner| learner.id)
    }
}
