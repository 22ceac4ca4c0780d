//! Checks that the shards of this node can do without it.
//!
//! `nbdctl node ok-to-stop` asks for a healthy majority. A restart can wait, so it asks that all
//! other voters are healthy.

use std::collections::BTreeSet;
use std::time::Duration;

use nbd_model::{NodeName, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::{v1, with_timeout};
use tokio::time::timeout;

use crate::map::MapEditor;
use crate::members::formation::AdminPeers;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A voter that lacks more entries would delay the next commits. As in `ok-to-stop`.
const LAG_MAX: u64 = 1000;

/// The smallest shard that keeps its majority without one voter.
const VOTERS_MIN: usize = 3;

/// The error says why the node must keep running. With `force`, small shards may pause.
pub(super) async fn own_shards(editor: &MapEditor, force: bool) -> Result<(), String> {
    let peers = AdminPeers::new(editor.identity.cluster.security());
    let mut needed = BTreeSet::new();
    for group in editor.replicas.groups() {
        let shard = group.shard();
        let members = members_of(editor, &peers, shard).await?;
        let others = remaining_voters(&members, editor.identity.node.as_str(), force);
        needed.extend(others.map_err(|why| format!("in shard {shard}, {why}"))?);
    }
    // A leader takes some time to notice that a node has stopped.
    for node in needed {
        if running_instance(editor, &node).await.is_none() {
            return Err(format!("{node} does not answer"));
        }
    }
    Ok(())
}

/// The instance of the process that answers as `node` now.
pub(super) async fn running_instance(editor: &MapEditor, node: &NodeName) -> Option<u64> {
    let grpc = editor.live.current().node(node)?.addresses.grpc.to_string();
    let reply = editor.identity.probe(&grpc, CALL_TIMEOUT).await.ok()?;
    (reply.node == node.as_str()).then_some(reply.instance)
}

/// The members as their leader sees them. Each node of the shard forwards the call.
async fn members_of(
    editor: &MapEditor,
    peers: &AdminPeers,
    shard: ShardId,
) -> Result<Vec<v1::Member>, String> {
    for grpc in editor.live.current().grpc_addresses_of(shard) {
        let Ok(mut client) = peers.client(None, &grpc) else { continue };
        let request = v1::MembersRequest { to: editor.identity.address(shard) };
        let call = client.members(with_timeout(CALL_TIMEOUT, request));
        if let Ok(Ok(reply)) = timeout(CALL_TIMEOUT, call).await {
            return Ok(reply.into_inner().members);
        }
    }
    Err(format!("shard {shard} has no leader"))
}

/// The nodes on which a shard relies without `me`, or why it cannot rely on them.
fn remaining_voters(
    members: &[v1::Member],
    me: &str,
    force: bool,
) -> Result<Vec<NodeName>, String> {
    if is_planted(Fault::RestartUnchecked) {
        return Ok(Vec::new());
    }
    let mut others = Vec::new();
    for voter in members.iter().filter(|member| member.voter) {
        let Some(node) = voter.replica.as_ref().map(|it| it.node.as_str()).filter(|it| *it != me)
        else {
            continue;
        };
        if !voter.active {
            return Err(format!("{node} does not answer the leader"));
        }
        if voter.resyncing || voter.stalled || voter.lag > LAG_MAX {
            return Err(format!("{node} has not caught up"));
        }
        others.extend(node.parse::<NodeName>().ok());
    }
    // This node counts as a voter, because a learner can become one at any time.
    if others.len() + 1 < VOTERS_MIN && !force {
        return Err("no majority of the voters would remain".to_owned());
    }
    Ok(others)
}

#[cfg(test)]
mod tests {
    use nbd_planted::plant;

    use super::*;

    fn voter(node: &str) -> v1::Member {
        let replica = Some(v1::ReplicaInfo { node: node.to_owned(), ..Default::default() });
        v1::Member { replica, voter: true, active: true, ..Default::default() }
    }

    fn may_stop_beside(third: v1::Member, force: bool) -> bool {
        remaining_voters(&[voter("a"), voter("b"), third], "a", force).is_ok()
    }

    fn keeps_each_majority() -> bool {
        let unhealthy = [
            v1::Member { active: false, ..voter("c") },
            v1::Member { resyncing: true, ..voter("c") },
            v1::Member { stalled: true, ..voter("c") },
            v1::Member { lag: LAG_MAX + 1, ..voter("c") },
        ];
        !unhealthy.into_iter().any(|third| may_stop_beside(third, true))
    }

    #[test]
    fn a_node_stops_only_beside_healthy_voters() {
        assert!(may_stop_beside(voter("c"), false));
        assert!(keeps_each_majority());
    }

    #[test]
    fn two_voters_need_force() {
        for force in [false, true] {
            assert_eq!(may_stop_beside(v1::Member { voter: false, ..voter("c") }, force), force);
        }
    }

    #[test]
    fn an_unchecked_restart_is_found() {
        plant(Some(Fault::RestartUnchecked));
        let is_found = !keeps_each_majority();
        plant(None);
        assert!(is_found);
    }
}
