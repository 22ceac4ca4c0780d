//! Warnings about replicas whose data may be older than that of their shard, or differs from it.

use nbd_api::{HealthWarning, WarningKind};
use nbd_model::ShardId;
use nbd_rpc::v1;

use super::warning;
use crate::overview::Overview;

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let mut warnings = Vec::new();
    for (node, reply) in overview.reports() {
        for v1::NodeShard { shard, status, .. } in &reply.shards {
            let is_down = overview.shards.get(&ShardId(*shard)).is_some_and(Result::is_err);
            warnings.extend(status.as_ref().and_then(|it| of_replica(node, *shard, it, is_down)));
            if status.as_ref().is_some_and(|it| it.role() == v1::status_reply::Role::Removed) {
                warnings.extend(old_copy(overview, node, ShardId(*shard)));
            }
        }
    }
    warnings
}

/// Names a removed replica of `kept` if that shard is down, or one that was split from it.
fn old_copy(overview: &Overview, node: &str, kept: ShardId) -> Option<HealthWarning> {
    let origins = &overview.followed_map()?.origins;
    let stems_from_kept = |shard: &u32| {
        let parent = |shard: &ShardId| Some(origins.get(shard)?.parent);
        std::iter::successors(Some(ShardId(*shard)), parent)
            .take(origins.len() + 1)
            .any(|it| it == kept)
    };
    let down = overview.missing().into_iter().find(stems_from_kept)?;
    let message = format!("{node} keeps an old replica that may have volumes of shard {down}");
    let advice = "if that shard is lost, stop the node, and save them with `nbdctl export \
                  --data-dir`";
    Some(warning(WarningKind::OldCopy, Some(node), message, advice.to_owned()))
}

fn of_replica(
    node: &str,
    shard: u32,
    status: &v1::StatusReply,
    is_down: bool,
) -> Option<HealthWarning> {
    let who = format!("the replica of shard {shard} on {node}");
    let (kind, message, advice) = if status.is_diverged {
        (
            WarningKind::HistoryDiffers,
            format!("{who} has another history than the majority, and may hold lost writes"),
            "stop the node, save its volumes with `nbdctl export --data-dir`, and start it with \
             an empty directory; see \"Different histories\" in RECOVERY.md"
                .to_owned(),
        )
    } else if status.is_superseded && !is_down {
        (
            WarningKind::ReplicaSuperseded,
            format!("{who} has stopped, because the shard was recovered without it"),
            format!(
                "it may hold lost writes, and {node} gets no new replica of the shard: see \"Old \
                 disks that return\" in RECOVERY.md"
            ),
        )
    } else if !status.conflicting_nodes.is_empty() {
        (
            WarningKind::HistoryDiffers,
            format!("{who} has another history than {}", status.conflicting_nodes.join(", ")),
            "start all voters, so that a majority decides, and empty no directory before you \
             have read \"Different histories\" in RECOVERY.md"
                .to_owned(),
        )
    } else if status.is_unchecked_copy && is_down {
        (
            WarningKind::DirectoryCopied,
            format!("{who} does not vote yet, because its data directory is a copy"),
            format!(
                "start all other voters; if the copy is certainly the newest state of {node}, \
                 delete its file origin-{shard} and restart the node"
            ),
        )
    } else {
        return None;
    };
    Some(warning(kind, Some(node), message, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_matters_only_while_its_shard_is_down() {
        let kinds = |status: v1::StatusReply| {
            [false, true].map(|is_down| of_replica("n1", 0, &status, is_down).map(|it| it.kind))
        };
        let differs = || Some("history_differs".to_owned());
        assert_eq!(kinds(v1::StatusReply::default()), [None, None]);
        let diverged = v1::StatusReply { is_diverged: true, ..<_>::default() };
        assert_eq!(kinds(diverged), [differs(), differs()]);
        let conflict = v1::StatusReply { conflicting_nodes: vec!["n2".into()], ..<_>::default() };
        assert_eq!(kinds(conflict), [differs(), differs()]);
        let superseded = v1::StatusReply { is_superseded: true, ..<_>::default() };
        assert_eq!(kinds(superseded), [Some("replica_superseded".to_owned()), None]);
        let copy = v1::StatusReply { is_unchecked_copy: true, ..<_>::default() };
        assert_eq!(kinds(copy), [None, Some("directory_copied".to_owned())]);
    }
}
