//! What an operator can do with a damaged data directory that no majority can replace.
//!
//! `--discard-damaged-log` runs on a stopped node and asks no peer. The node therefore states the
//! risks of the command in the message that names it.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use nbd_log::io::{Disk, FileDisk};
use nbd_model::{NodeName, ShardId};
use nbd_store::{Damage, ShardRollback};

use crate::members::majority_check::{Round, Verdict};

const GUIDE: &str = "\"Without a majority\" in docs/RECOVERY.md";

/// The conditions under which a node may start after the command.
const BEFORE_THE_START: &str = "Do not start this node if the voters have changed since the \
    checkpoint: it could form a second majority. Start all intact voters before this node, and let \
    them catch up in each shard that has a leader. Otherwise this node can help a stale voter to \
    become the leader, which loses acknowledged writes.";

/// Implements `--discard-damaged-log`, and returns the text for the operator.
///
/// # Errors
/// The log is not damaged, the directory is in use or belongs to another node, or the disk fails.
pub(crate) fn discard_log(path: &Path, node: &NodeName) -> anyhow::Result<String> {
    let failed = || format!("cannot discard the log in {}", path.display());
    // Opening would create a directory whose name is mistyped.
    std::fs::metadata(path).with_context(failed)?;
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(path).with_context(failed)?);
    let level_max = nbd_service::format_level_max();
    let rollbacks = nbd_store::discard_log(&disk, node, level_max, nbd_consensus::decode_change)
        .with_context(failed)?;
    let mut text = format!("The damaged log of node {node} is deleted.\n");
    for rollback in rollbacks {
        writeln!(text, "Shard {} is back at {}.", rollback.shard, describe(&rollback))?;
        if rollback.has_unfinished_checkpoint {
            text += "  A checkpoint was unfinished. Blocks that it changed fail with an I/O error, \
                     until a client or another replica replaces them.\n";
        }
    }
    writeln!(text, "Later writes are lost, unless the next leader has them.\n{BEFORE_THE_START}")?;
    text += "After the start, check the file systems on the volumes.\n";
    Ok(text)
}

/// What an operator can do after this `round` of questions, and what this loses.
pub(super) fn advice(
    node: &NodeName,
    path: &Path,
    part: Damage,
    checkpoints: &[ShardRollback],
    round: &Round,
) -> String {
    if part == Damage::Metadata {
        return "No command can repair the metadata. Restore the data directory from a backup. \
                Without one, start all nodes of its shards with empty directories, and restore the \
                volumes with: nbdctl import"
            .to_owned();
    }
    let state =
        |it: &ShardRollback| format!("The checkpoint of shard {} has {}.", it.shard, describe(it));
    let states = checkpoints.iter().map(state).collect::<Vec<_>>().join(" ");
    if let Some(shard) = round.other_voters.first() {
        return format!(
            "{states} Another node knows other voters of shard {shard}. A return to the checkpoint \
             could form a second majority, and lose that node's writes. Copy all directories, and \
             read {GUIDE}"
        );
    }
    let held = round.verdicts.iter().filter(|(_, it)| matches!(it, Verdict::Held { .. }));
    let warning = |(shard, _): &(ShardId, Verdict)| {
        format!("Shard {shard} has a majority elsewhere, but the command also affects it. ")
    };
    format!(
        "{states} The command below returns all shards of this node to these checkpoints. Later \
         writes are lost, unless the next leader has them. {}{BEFORE_THE_START} If the damage is \
         in a spare segment or in unused space, no write needs to be lost: see {GUIDE}. Detach the \
         clients. Stop all damaged nodes, and copy their directories. Choose the node whose \
         checkpoints have the highest entries. If that is this node, run: {} --node {node} \
         --data-dir {} --discard-damaged-log",
        held.map(warning).collect::<String>(),
        program(),
        shell_word(path),
    )
}

fn describe(checkpoint: &ShardRollback) -> String {
    let voters = checkpoint.voters.iter().map(|(id, node)| format!("{} on {node}", id.get()));
    let voters = voters.collect::<Vec<_>>().join(", ");
    format!("entry {}, with the voters [{voters}]", checkpoint.applied)
}

/// The words that start this service. An installation may have `nbdctl` and no links to it.
fn program() -> &'static str {
    let is_nbdctl = std::env::args_os().next().is_some_and(|it| Path::new(&it).ends_with("nbdctl"));
    if is_nbdctl { "nbdctl service nbd-replica" } else { "nbd-replica" }
}

/// The absolute path, quoted for a shell if necessary.
fn shell_word(path: &Path) -> String {
    let text = std::path::absolute(path).as_deref().unwrap_or(path).display().to_string();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use nbd_model::{LogIndex, ReplicaId};

    use super::*;

    fn advice_after(round: &Round) -> String {
        let node: NodeName = "a".parse().unwrap();
        let checkpoint = ShardRollback {
            shard: ShardId(1),
            applied: LogIndex(200),
            term: nbd_model::Term(3),
            voters: vec![(ReplicaId::new(7).unwrap(), node.clone())],
            has_unfinished_checkpoint: false,
        };
        advice(&node, Path::new("/a"), Damage::Log, &[checkpoint], round)
    }

    #[test]
    fn the_advice_states_the_risks_before_the_command() {
        let verdicts =
            vec![(ShardId(0), Verdict::Held { is_member: true }), (ShardId(1), Verdict::Needed)];
        let text = advice_after(&Round { verdicts, other_voters: Vec::new() });
        assert!(text.contains("shard 1 has entry 200, with the voters [7 on a]"), "{text}");
        assert!(text.contains("Shard 0 has a majority elsewhere"), "{text}");
        assert!(!text.contains("Shard 1 has a majority elsewhere"), "{text}");
        assert!(text.ends_with("--node a --data-dir /a --discard-damaged-log"), "{text}");
    }

    #[test]
    fn the_command_is_not_advised_if_the_voters_have_changed() {
        let text = advice_after(&Round { verdicts: Vec::new(), other_voters: vec![ShardId(1)] });
        assert!(text.contains("second majority") && !text.contains("--discard"), "{text}");
    }

    #[test]
    fn a_path_is_one_word_for_the_shell() {
        assert_eq!(shell_word(Path::new("/var/lib/node-1")), "/var/lib/node-1");
        assert_eq!(shell_word(Path::new("/Bob's data")), r"'/Bob'\''s data'");
    }
}
