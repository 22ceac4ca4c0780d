//! What automatic placement cannot mend without an operator.

use nbd_api::{HealthWarning, PlanObstacle, WarningKind};
use nbd_model::{ClusterMap, Placement, ShardId};
use nbd_rpc::v1;

use super::{Overview, warning};
use crate::limits::FAMILY_PERCENT_MAX;
use crate::overview::{members, node_of};
use nbd_model::limits::SAFE_VOTERS_MIN;

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let Some(map) = overview.followed_map() else { return Vec::new() };
    let mut warnings = blocked(overview);
    if map.placement == Placement::Paused {
        let message = "placement is paused, so no dead node is replaced".to_owned();
        let advice = "resume it with `nbdctl cluster set --placement auto`".to_owned();
        warnings.push(warning(WarningKind::PlacementPaused, None, message, advice));
    }
    for (shard, reply) in overview.answering() {
        warnings.extend(few_voters(overview, map, shard, reply));
        warnings.extend(large_family(overview, reply));
    }
    let silent = overview.nodes_by_machine().into_iter();
    let silent = silent.filter(|name| overview.nodes[*name].answer.is_err());
    let mut idle = Vec::from_iter(silent.filter_map(|name| idle_and_down(overview, name)));
    idle.dedup();
    [warnings, idle].concat()
}

/// No shard is degraded by a node without replicas, so nothing else would name it.
fn idle_and_down(overview: &Overview, node: &str) -> Option<HealthWarning> {
    let outage = overview.disk_outage(node);
    let (name, what, command) = match &outage {
        Some(it) if it.is_machine_down => (it.machine.as_str(), it.subject(), "node remove"),
        Some(it) => (node, it.subject(), "disk rm"),
        None => (node, node.to_owned(), "node remove"),
    };
    let is_whole = outage.as_ref().is_some_and(|it| it.is_machine_down);
    let nodes = if is_whole { overview.nodes_named(name) } else { vec![node] };
    nodes.iter().all(|node| overview.shards_of(node).is_empty()).then(|| {
        let message = format!("{what} is down, and has no replicas");
        let advice = format!("start it, or forget it with `nbdctl {command} {name}`");
        warning(WarningKind::NodeDown, Some(name), message, advice)
    })
}

/// A split ends once the new shard has committed an entry, and the map lists it.
pub(super) fn stuck_splits(overview: &Overview) -> impl Iterator<Item = HealthWarning> {
    overview.overdue_splits().map(|(shard, new)| {
        let message = format!(
            "the split of shard {shard} into shard {new} does not end, so no replica of shard \
             {shard} can move"
        );
        let advice = match overview.shards.get(&new) {
            Some(Ok(_)) => "the map must list the new shard: give shard 0 a majority".to_owned(),
            _ => format!(
                "shard {new} needs a majority: start the nodes of shard {shard}, and free space on \
                 their disks"
            ),
        };
        warning(WarningKind::SplitStuck, None, message, advice)
    })
}

/// One warning for each kind of obstacle, because one dead node can block many shards alike.
fn blocked(overview: &Overview) -> Vec<HealthWarning> {
    let mut blockers: Vec<&PlanObstacle> = overview.blockers().collect();
    blockers.sort_by_key(|it| &it.kind);
    let describe = |alike: &[&PlanObstacle]| {
        let message = format!("the planner is blocked: {}", alike[0].message);
        let advice = match alike.len() - 1 {
            0 => "`nbdctl cluster plan` shows the whole plan".to_owned(),
            more => format!("`nbdctl cluster plan` lists {more} more of this kind"),
        };
        warning(WarningKind::PlacementBlocked, None, message, advice)
    };
    blockers.chunk_by(|one, other| one.kind == other.kind).map(describe).collect()
}

/// A cluster without a further zone, or with the setting `replicas`, is small by design.
fn few_voters(
    overview: &Overview,
    map: &ClusterMap,
    shard: ShardId,
    reply: &v1::GetShardReply,
) -> Option<HealthWarning> {
    let count = members(reply).count();
    if count.max(overview.wanted_voters(shard)) >= SAFE_VOTERS_MIN || map.replicas > 0 {
        return None;
    }
    let hosts: Vec<_> = members(reply).filter_map(|it| overview.map_node(node_of(it))).collect();
    let free = map.nodes.iter().filter(|(_, node)| !node.is_leaving);
    let free = free.filter(|(_, node)| hosts.iter().all(|host| host.zone != node.zone));
    let space = |name: &str| Some(overview.nodes.get(name)?.answer.as_ref().ok()?.writable_bytes);
    let (_, node) = free.filter_map(|(name, _)| Some((space(name.as_str())?, name))).max()?;
    let replicas = if count == 1 { "replica" } else { "replicas" };
    let message = format!("shard {shard} has only {count} {replicas}, and the planner adds none");
    let advice =
        format!("run `nbdctl cluster set --replicas 3`, or `nbdctl shard add {shard} {node}`");
    Some(warning(WarningKind::FewVoters, None, message, advice))
}

fn large_family(overview: &Overview, reply: &v1::GetShardReply) -> Option<HealthWarning> {
    let v1::Family { volume, bytes } = reply.largest_family.as_ref()?;
    let node = overview.outgrown(reply, *bytes)?;
    let message = format!(
        "volume {volume:?} with its snapshots and clones fills more than {FAMILY_PERCENT_MAX}% of \
         {node}"
    );
    let advice = "they must fit on one node: delete snapshots or clones, copy clones into other \
                  shards with `nbdctl volume clone --copy`, or add larger nodes";
    Some(warning(WarningKind::FamilyLarge, Some(node), message, advice.to_owned()))
}
