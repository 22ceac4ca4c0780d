//! Decides what happens to a damaged data directory.
//!
//! All shards of a node share its log and its metadata, so the node discards all of its data or
//! none. It does so only when other replicas hold the data of every shard. The empty directory has
//! a new id, and joins its groups like a new disk. In all other cases an operator must decide.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use metrics::gauge;
use nbd_log::io::{Disk, FileDisk};
use nbd_model::ShardId;
use nbd_service::workers::run_blocking;
use nbd_store::{Damage, DamagedStore, NodeStore, OpenError};
use tracing::{error, info, warn};

use super::stages::{open_store, shard_choice};
use super::starting::StartupServer;
use super::{StartError, last_resort};
use crate::config::Config;
use crate::map::start::ask_others;
use crate::members::majority_check::{MajorityCheck, Verdict};

/// Initial delay between two rounds of questions. Doubles after each round.
const RETRY_MIN: Duration = Duration::from_millis(200);

const RETRY_MAX: Duration = Duration::from_secs(2);

/// Interval between log lines while the node waits.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// How long reads must fail before the node counts this as damage. Storage can have short outages.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Interval between two attempts to open an unreadable store, while the node waits for its peers.
const REOPEN_INTERVAL: Duration = Duration::from_secs(30);

/// The next step if the node cannot prove that other replicas hold its data.
const REJOIN_BY_HAND: &str = "Check that the other nodes serve all volumes with their data. Then \
    move this directory away, and start the node with an empty directory";

/// What the node does after one round of questions.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Discard,
    /// The node asks again, for this reason.
    Wait(String),
    /// No other node can ever replace the data of this shard.
    Needed(ShardId),
    /// The group of this shard may lack entries that this node has, for this reason.
    MayLackEntries(ShardId, &'static str),
    /// An operator has removed all replicas of the node, so they must not return by themselves.
    Removed,
}

/// Why the node stops asking its peers, and opens the store again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reopen {
    /// The reads may work by now.
    AfterFailedRead,
    /// Other replicas hold the data. The node discards its own only if the store still fails.
    BeforeDiscarding,
    /// The store is now empty.
    AfterDiscarding,
}

/// Opens a store that has failed with the damage `error`. Returns the old data if the damage goes
/// away. Otherwise waits until other replicas hold the data, and returns an empty store.
///
/// # Errors
/// [`StartError::Damaged`] if waiting cannot help. The data is then kept.
pub(super) async fn recover(
    config: &Config,
    disk: Option<Arc<dyn Disk>>,
    mut error: OpenError,
    starting: &StartupServer,
) -> Result<NodeStore, StartError> {
    let (path, damage) = (config.data_dir.display(), nbd_rpc::reason(&error));
    error!(%path, damage, "data directory is damaged: asking the other replicas");
    starting.report_obstacle(Some(format!("the data directory is damaged: {damage}")));
    gauge!("store_damaged").set(1);
    let (since, mut reopen) = (Instant::now(), Reopen::AfterFailedRead);
    loop {
        reopen = if error.is_unreadable() && since.elapsed() < OUTAGE_MAX {
            tokio::time::sleep(RETRY_MAX).await;
            Reopen::AfterFailedRead
        } else {
            let may_discard = reopen == Reopen::BeforeDiscarding;
            ask_peers(config, disk.clone(), &error, may_discard, starting).await?
        };
        let is_discarded = reopen == Reopen::AfterDiscarding;
        match open_store(config, disk.clone()).await {
            Err(StartError::Open { source, .. }) if source.damage().is_some() && !is_discarded => {
                error = source;
            }
            opened => {
                let store = opened?;
                if !is_discarded {
                    info!(%path, "data directory is readable again, and keeps its data");
                }
                starting.report_obstacle(None);
                gauge!("store_damaged").set(0);
                return Ok(store);
            }
        }
    }
}

/// Asks the peers until the store should be opened again. Discards the data if `may_discard` is
/// set and the first round allows it, so that both the damage and the answers are recent.
async fn ask_peers(
    config: &Config,
    disk: Option<Arc<dyn Disk>>,
    error: &OpenError,
    mut may_discard: bool,
    starting: &StartupServer,
) -> Result<Reopen, StartError> {
    let part = error.damage().expect("the caller has checked for damage");
    let (path, damage) = (&config.data_dir, nbd_rpc::reason(error));
    let stop = |advice| StartError::Damaged { path: path.clone(), damage: damage.clone(), advice };
    let (store, is_joining) = match lock(config, disk, part).await {
        Err(StartError::Open { source: source @ OpenError::ShardsUnknown, .. }) => {
            return Err(stop(format!("The data was kept, because {source}. {REJOIN_BY_HAND}")));
        }
        locked => locked?,
    };
    let (since, mut wait, mut logged) = (Instant::now(), RETRY_MIN, None::<Instant>);
    loop {
        if config.live.follows_map() {
            // The shards may have moved since the node stored its map.
            ask_others(config).await;
        }
        let cluster = config.live.current();
        let check = MajorityCheck {
            cluster: &cluster,
            node: &config.node,
            directory: store.directory(),
            shards: store
                .shards()
                .iter()
                .map(|shard| (*shard, store.is_unformed(*shard)))
                .collect(),
            checkpoints: store.checkpoints(),
            security: config.security(),
        };
        let round = check.run().await;
        let last_resort = last_resort::advice(&config.node, path, part, check.checkpoints, &round);
        // An empty node that follows the map gets only the replicas that leaders admit.
        let is_wanted = is_joining || config.live.follows_map();
        let reason = match decide(&round.verdicts, is_wanted) {
            Decision::Discard if may_discard => break,
            Decision::Discard => return Ok(Reopen::BeforeDiscarding),
            Decision::Wait(reason) => reason,
            Decision::Needed(shard) => {
                return Err(stop(format!(
                    "The other configured nodes cannot form a majority of shard {shard}, so the \
                     data was kept. If the configuration lacks nodes of the shard, add them. \
                     {last_resort}"
                )));
            }
            Decision::MayLackEntries(shard, reason) => {
                return Err(stop(format!(
                    "Shard {shard} may lack writes that this node has: {reason}. The data was \
                     kept. {REJOIN_BY_HAND}"
                )));
            }
            Decision::Removed => {
                let advice = "No group lists this data directory, so the data was kept. To make \
                              the node join again, start it with an empty directory";
                return Err(stop(advice.to_owned()));
            }
        };
        may_discard = false;
        let advice = format!(
            "Start the other nodes. Only if their data is also damaged or lost, continue as \
             follows. {last_resort}"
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
        if error.is_unreadable() && since.elapsed() >= REOPEN_INTERVAL {
            return Ok(Reopen::AfterFailedRead);
        }
    }
    warn!(path = %path.display(), damage, "discarding the damaged data: other replicas hold it");
    let discarded = run_blocking(move || store.discard()).await;
    discarded.map_err(|source| StartError::Open { path: path.clone(), source })?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    gauge!("store_discarded_timestamp_seconds").set(now.as_secs_f64());
    Ok(Reopen::AfterDiscarding)
}

/// Locks the directory. Also returns whether any of its replicas was about to join a group.
async fn lock(
    config: &Config,
    disk: Option<Arc<dyn Disk>>,
    part: Damage,
) -> Result<(DamagedStore, bool), StartError> {
    let (path, shards) = (config.data_dir.clone(), config.shards.clone());
    let (choice, level_max) = (shard_choice(config), config.level_max);
    run_blocking(move || {
        let disk: Arc<dyn Disk> = match disk {
            Some(disk) => disk,
            None => match FileDisk::open(&path) {
                Ok(disk) => Arc::new(disk),
                Err(source) => return Err(StartError::DataDir { path, source }),
            },
        };
        let store = DamagedStore::lock(disk, &shards, choice, part, level_max)
            .map_err(|source| StartError::Open { path, source })?;
        let is_joining =
            store.shards().iter().any(|it| store.is_unformed(*it) || store.has_given_up(*it));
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
            Verdict::MayLackEntries(reason) => return Decision::MayLackEntries(*shard, reason),
        }
    }
    match (reasons.is_empty(), is_wanted) {
        (false, _) => Decision::Wait(reasons.join(", ")),
        (true, true) => Decision::Discard,
        (true, false) => Decision::Removed,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser as _;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use nbd_log::io::{MemoryDisk, OpenMode};
    use nbd_service::ClusterConfig;
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Tuning;

    #[tokio::test]
    async fn a_read_error_that_goes_away_discards_nothing() {
        // Nothing listens on these ports, and the node has no peer to call.
        let toml = "name = 'demo'\n[[nodes]]\nname = 'a'\nnbd = '127.0.0.1:1'\n\
                    grpc = '127.0.0.1:2'\nhttp = '127.0.0.1:3'\n[[shards]]\nreplicas = ['a']\n";
        let cluster = ClusterConfig::from_toml(toml, Path::new("cluster.toml")).unwrap();
        let tuning = Tuning::try_parse_from(["nbd-replica"]).unwrap();
        let config = Config::new(cluster, "a".parse().unwrap(), "/".into(), tuning).unwrap();
        let memory = MemoryDisk::new(1);
        let disk = || Some(Arc::new(memory.clone()) as Arc<dyn Disk>);
        let old = open_store(&config, disk()).await.unwrap().identity;

        let (file, mut sector) = (memory.open("meta.redb", OpenMode::Existing).unwrap(), [0; 4096]);
        file.read_exact_at(&mut sector, 0).unwrap();
        memory.fail_reads("meta.redb", 0..4096);
        let Err(StartError::Open { source, .. }) = open_store(&config, disk()).await else {
            panic!("the store must not open");
        };
        // A write makes the sector readable again.
        file.write_at(&sector, 0).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let starting = StartupServer::serve(&listener, config.node.clone(), vec![], metrics, None);
        let store = recover(&config, disk(), source, &starting.unwrap()).await.unwrap();
        assert_eq!(store.identity, old);
    }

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
        let kept = Decision::MayLackEntries(ShardId(1), "behind");
        assert_eq!(decision([MEMBER, Verdict::MayLackEntries("behind")], true), kept);
    }

    #[test]
    fn a_node_that_was_removed_from_all_groups_stays_out() {
        assert_eq!(decision([REMOVED, REMOVED], false), Decision::Removed);
        assert_eq!(decision([REMOVED, REMOVED], true), Decision::Discard);
        assert_eq!(decision([REMOVED, MEMBER], false), Decision::Discard);
    }
}
