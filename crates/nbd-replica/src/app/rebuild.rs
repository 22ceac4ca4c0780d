//! Decides what happens to a damaged data directory.
//!
//! All shards of a node share its log and its metadata, so the node discards all of its data or
//! none. It does so only when other replicas hold the data of every shard. The empty directory has
//! a new id, and joins its groups like a new disk. In all other cases an operator must decide.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use metrics::gauge;
use nbd_log::io::{Disk, FileDisk};
use nbd_model::{NodeName, ShardId};
use nbd_service::workers::run_blocking;
use nbd_store::{Damage, DamagedStore, OpenError, ShardRollback};
use tracing::{error, warn};

use super::StartError;
use super::starting::StartupServer;
use crate::config::Config;
use crate::members::formation::AdminPeers;
use crate::members::majority_check::{MajorityCheck, Verdict};

/// Initial delay between two rounds of questions. Doubles after each round.
const RETRY_MIN: Duration = Duration::from_millis(200);

const RETRY_MAX: Duration = Duration::from_secs(2);

/// Interval between log lines while the node waits.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// What the node does after one round of questions.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Discard,
    /// The node asks again, for this reason.
    Wait(String),
    /// No other node can ever replace the data of this shard.
    Needed(ShardId),
    /// An operator has removed all replicas of the node, so they must not return by themselves.
    Removed,
}

/// Waits until other replicas hold the data of all shards, and then gives up the local data. The
/// store is empty when it is opened again. `error` is the reason why it did not open.
///
/// # Errors
/// [`StartError::Damaged`] if waiting cannot help. The data is then unchanged.
pub(super) async fn discard_when_safe(
    config: &Config,
    disk: Option<Arc<dyn Disk>>,
    error: &OpenError,
    starting: &StartupServer,
) -> Result<(), StartError> {
    let part = error.damage().expect("the caller has checked for damage");
    let (path, damage) = (&config.data_dir, nbd_rpc::reason(error));
    error!(path = %path.display(), damage, "data directory is damaged: asking the other replicas");
    starting.report_obstacle(Some(format!("the data directory is damaged: {damage}")));
    gauge!("store_damaged").set(1);
    let (store, is_joining) = lock(config, disk, part).await?;
    let check = MajorityCheck {
        cluster: &config.cluster,
        node: &config.node,
        directory: store.directory(),
        shards: config.shards.iter().map(|shard| (*shard, store.is_unformed(*shard))).collect(),
        peers: AdminPeers::default(),
    };
    let last_resort = last_resort(config, part);
    let (mut wait, mut logged) = (RETRY_MIN, None::<Instant>);
    loop {
        let stop =
            |advice| StartError::Damaged { path: path.clone(), damage: damage.clone(), advice };
        let reason = match decide(&check.run().await, is_joining) {
            Decision::Discard => break,
            Decision::Wait(reason) => reason,
            Decision::Needed(shard) => {
                let reason = format!("Shard {shard} has no majority without this node");
                return Err(stop(format!("{reason}, so nothing was changed. {last_resort}")));
            }
            Decision::Removed => {
                let advice = "No group lists this data directory, so nothing was changed. To make \
                              the node join again, start it with an empty directory";
                return Err(stop(advice.to_owned()));
            }
        };
        let advice = format!(
            "Start the other nodes: this node then rejoins by itself. Only if their data is also \
             damaged or lost, stop this node and continue as follows. {last_resort}"
        );
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            logged = Some(Instant::now());
            warn!(reason, advice, "damaged data directory is kept until a majority holds its data");
        }
        starting.report_obstacle(Some(format!(
            "the data directory is damaged: {damage}. It is kept until a majority of other \
             replicas holds its data: {reason}. {advice}"
        )));
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(RETRY_MAX);
    }
    warn!(path = %path.display(), damage, "discarding the damaged data: other replicas hold it");
    let discarded = run_blocking(move || store.discard()).await;
    discarded.map_err(|source| StartError::Open { path: path.clone(), source })?;
    starting.report_obstacle(None);
    gauge!("store_damaged").set(0);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    gauge!("store_discarded_timestamp_seconds").set(now.as_secs_f64());
    Ok(())
}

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
    for ShardRollback { shard, applied, voters, has_unfinished_checkpoint } in rollbacks {
        let voters: Vec<&str> = voters.iter().map(NodeName::as_str).collect();
        let voters = voters.join(", ");
        writeln!(text, "Shard {shard} is back at entry {applied}, with the voters [{voters}].")?;
        if has_unfinished_checkpoint {
            text += "  A checkpoint was unfinished. Blocks that it changed fail with an I/O error, \
                     until a client or another replica replaces them.\n";
        }
    }
    text += "Later writes are lost, unless another replica has them.\n\
             Start the node. Then check the file systems on its volumes.\n";
    Ok(text)
}

/// Locks the directory. Also returns whether any of its replicas was about to join a group.
async fn lock(
    config: &Config,
    disk: Option<Arc<dyn Disk>>,
    part: Damage,
) -> Result<(DamagedStore, bool), StartError> {
    let (path, shards) = (config.data_dir.clone(), config.shards.clone());
    let level_max = config.level_max;
    run_blocking(move || {
        let disk: Arc<dyn Disk> = match disk {
            Some(disk) => disk,
            None => match FileDisk::open(&path) {
                Ok(disk) => Arc::new(disk),
                Err(source) => return Err(StartError::DataDir { path, source }),
            },
        };
        let store = DamagedStore::lock(disk, &shards, part, level_max)
            .map_err(|source| StartError::Open { path, source })?;
        let is_joining = shards.iter().any(|it| store.is_unformed(*it) || store.has_given_up(*it));
        Ok((store, is_joining))
    })
    .await
}

fn decide(verdicts: &[(ShardId, Verdict)], is_joining: bool) -> Decision {
    let (mut reasons, mut is_wanted) = (Vec::new(), is_joining);
    for (shard, verdict) in verdicts {
        match verdict {
            Verdict::Held { is_member } => is_wanted |= is_member,
            Verdict::Unformed => {}
            Verdict::Unconfirmed(reason) => reasons.push(format!("shard {shard} ({reason})")),
            Verdict::Needed => return Decision::Needed(*shard),
        }
    }
    match (reasons.is_empty(), is_wanted) {
        (false, _) => Decision::Wait(reasons.join(", ")),
        (true, true) => Decision::Discard,
        (true, false) => Decision::Removed,
    }
}

/// What an operator can do if no majority holds the data, and what this loses.
fn last_resort(config: &Config, part: Damage) -> String {
    match part {
        Damage::Log => format!(
            "The next command returns this node to its last checkpoint, which is usually at most \
             30 s older than its last write. Later writes are lost, unless another replica has \
             them. Detach the clients, copy the directory, and run: {} --node {} --data-dir {} \
             --discard-damaged-log",
            program(),
            config.node,
            shell_word(&config.data_dir),
        ),
        Damage::Metadata => "No command can repair the metadata. Restore the data directory from \
                             a backup. Without one, start all nodes of its shards with empty \
                             directories, and restore the volumes with: nbdctl import"
            .to_owned(),
    }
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
    use super::*;

    fn decision(verdicts: [Verdict; 2], is_joining: bool) -> Decision {
        let [first, second] = verdicts;
        decide(&[(ShardId(0), first), (ShardId(1), second)], is_joining)
    }

    const MEMBER: Verdict = Verdict::Held { is_member: true };
    const REMOVED: Verdict = Verdict::Held { is_member: false };

    #[test]
    fn every_shard_must_be_held() {
        let unconfirmed = || Verdict::Unconfirmed("no leader".to_owned());
        assert_eq!(decision([MEMBER, MEMBER], false), Decision::Discard);
        assert_eq!(decision([MEMBER, Verdict::Unformed], true), Decision::Discard);
        let waits = Decision::Wait("shard 1 (no leader)".to_owned());
        assert_eq!(decision([MEMBER, unconfirmed()], false), waits);
        assert_eq!(decision([unconfirmed(), Verdict::Needed], false), Decision::Needed(ShardId(1)));
    }

    #[test]
    fn a_node_that_was_removed_from_all_groups_stays_out() {
        assert_eq!(decision([REMOVED, REMOVED], false), Decision::Removed);
        assert_eq!(decision([REMOVED, REMOVED], true), Decision::Discard);
        assert_eq!(decision([REMOVED, MEMBER], false), Decision::Discard);
    }

    #[test]
    fn a_path_is_one_word_for_the_shell() {
        assert_eq!(shell_word(Path::new("/var/lib/node-1")), "/var/lib/node-1");
        assert_eq!(shell_word(Path::new("/Bob's data")), r"'/Bob'\''s data'");
    }
}
