//! `nbdctl recover`: makes a stopped node the only voter of shards that have lost their majority.
//!
//! - [`nbd_recover`] decides whether a shard may be recovered.
//! - `report` shows what the directory holds, and what may be lost.
//! - [`nbd_store::forced`] changes the directory.

mod report;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use nbd_log::io::{Disk, FileDisk};
use nbd_map::JoinFlags;
use nbd_model::ClusterMap;
use nbd_recover::Verdict;
use nbd_service::ClusterConfig;
use nbd_store::forced::{self, ConfirmedShard, RecoverError};
use nbd_store::offline::{OfflineError, OfflineShard, OfflineStore, ReplayLimit};
use nbd_store::{CheckpointError, Damage, OpenError};

use self::report::{Report, ShardReport, State};
use crate::api::{ApiFlags, Settings};
use crate::data_dir;
use crate::failure::{CONFLICT, FAILED, Failure, NOT_FOUND};
use crate::output::{CommandContext, Output, terminal};

pub(crate) const HELP: &str = "\
Use this command only if most disks of a shard are lost for good. The shard loses all writes that
this node lacks. The command first shows what may be lost, and changes nothing without confirmation.
docs/RECOVERY.md has the procedure.

Examples:
  nbdctl recover --data-dir /var/lib/cinderblock/nbd-1-1 --cluster cluster.toml --dry-run
  nbdctl recover --data-dir /var/lib/cinderblock/nbd-1-1 --cluster cluster.toml --shard 0 --yes

Exit codes:
  0  recovered, nothing to do, or --dry-run found no obstacle
  1  not confirmed, or the directory is damaged
  2  no data directory, or no such shard in it
  3  refused: the node runs, or a shard must not be recovered from it
`nbdctl --help` lists the other codes.";

const CHECK_ACCESS: &str = "
  4. Shard 0 may have lost revocations, tokens and joins. Check `nbdctl ca list` and
     `nbdctl token list`. `nbdctl ca revoke NAME --unknown` refuses a name that is missing.";

/// Flags of `nbdctl recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data directory of the surviving node, which must be stopped.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// The cluster file, for the addresses of the other nodes. Default: the addresses that the
    /// directory has stored.
    #[arg(long, env = "NBD_CLUSTER_FILE", value_name = "FILE")]
    cluster: Option<PathBuf>,

    /// The gRPC addresses of running nodes that the directory may not know.
    #[arg(long, env = "NBD_JOIN", value_name = "ADDR[,ADDR]")]
    join: Option<String>,

    /// Recover only this shard. Can be repeated. Default: all shards of the node.
    #[arg(long = "shard", value_name = "N", value_delimiter = ',')]
    shards: Vec<u32>,

    /// Only show the report.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    if let Some(flag @ ("--server" | "--token-file")) = api_flags.first_set() {
        return Err(Failure::usage(format!("recover uses no control API; remove {flag}")));
    }
    let mut out = CommandContext::new(api_flags)?.out;
    let cluster = args.cluster.as_deref().map(ClusterConfig::load).transpose();
    let cluster =
        cluster.map_err(|error| Failure::usage(format!("{:#}", anyhow::anyhow!(error))))?;
    let tls = Settings::load(api_flags)?.tls;
    let (mut report, confirmed, map) = inspect(args, cluster.as_ref(), tls.as_deref())?;
    if !out.is_json() {
        out.print(&report.text(&out))?;
    }
    let done = carry_out(args, &mut report, &confirmed, map.as_ref(), &mut out);
    if out.is_json() {
        out.print(&(serde_json::to_string(&report).context("encode the report")? + "\n"))?;
    }
    done
}

/// Reads the directory without changing it, and asks the other nodes. Also returns the newest map.
fn inspect(
    args: &Args,
    cluster: Option<&ClusterConfig>,
    tls: Option<&Path>,
) -> Result<(Report, Vec<ConfirmedShard>, Option<ClusterMap>), Failure> {
    let dir = &args.data_dir;
    let level_max = nbd_service::format_level_max();
    let store = OfflineStore::open(dir, ReplayLimit::End, level_max, nbd_consensus::decode_change)
        .map_err(|error| open_failure(dir, error))?;
    if store.is_log_discarded {
        let message =
            format!("`nbd-replica --discard-damaged-log` is unfinished in {}", dir.display());
        return Err(Failure::new(FAILED, message).hint("repeat that command first"));
    }
    let name = &store.identity.cluster;
    if let Some(other) = cluster.map(ClusterConfig::name).filter(|other| *other != name) {
        let message = format!("the directory belongs to cluster {name}, not {other}");
        return Err(Failure::usage(message).hint("check --cluster"));
    }
    let selected = select(&store, &args.shards)?;
    let security = crate::commands::replica::security(tls, name)?;
    let join = JoinFlags { join: args.join.clone(), ..JoinFlags::default() };
    let seeds = join
        .parse()
        .map_err(|error| Failure::usage(error.to_string()))?
        .unwrap_or_default()
        .addresses;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (map, peers) = runtime.block_on(async {
        let stored = data_dir::stored_map(dir);
        let map = nbd_recover::newest_map(&store, cluster, stored, &seeds, security.clone()).await;
        let peers = nbd_recover::ask(&store, &selected, cluster, map.as_ref(), security).await;
        (map, peers)
    });
    // The look-up of a lost machine's name may still hang.
    runtime.shutdown_background();
    let (mut report, mut confirmed) = (Report::new(&store.identity, dir), Vec::new());
    for (shard, peers) in selected.into_iter().zip(peers) {
        let fitness = shard.fitness_under(map.as_ref()).map_err(|error| {
            let message = format!("cannot read shard {}: {error}", shard.shard);
            Failure::new(FAILED, message).hint(DAMAGED_METADATA)
        })?;
        let moved =
            map.as_ref().and_then(|map| nbd_recover::moved(map, shard.shard, &store.identity.node));
        let verdict = match (nbd_recover::judge(shard, fitness, &peers), &moved) {
            (Verdict::Recover, Some(moved)) if args.shards.is_empty() => Verdict::Refuse(format!(
                "{moved}; start these nodes, or name the shard with --shard if all are lost"
            )),
            (verdict, _) => verdict,
        };
        let is_blind = map.is_some() && peers.iter().all(|peer| peer.answer.is_err());
        let mut shown = ShardReport::new(shard, verdict, peers);
        shown.warnings.extend(moved);
        if is_blind && seeds.is_empty() {
            let text = "no other replica answers; if nodes have joined since this one stopped, \
                        name one with --join";
            shown.warnings.push(text.to_owned());
        }
        if matches!(shown.state, State::Recoverable | State::Unfinished) {
            let last = (shard.last_term, shard.last);
            confirmed.push(ConfirmedShard { shard: shard.shard, last });
        }
        report.shards.push(shown);
    }
    Ok((report, confirmed, map))
}

fn select<'a>(store: &'a OfflineStore, numbers: &[u32]) -> Result<Vec<&'a OfflineShard>, Failure> {
    let held: Vec<u32> = store.shards.iter().map(|shard| shard.shard.0).collect();
    if let Some(missing) = numbers.iter().find(|number| !held.contains(number)) {
        let message = format!("the directory has no shard {missing}, only {}", named(&held));
        return Err(Failure::new(NOT_FOUND, message));
    }
    let is_selected =
        |shard: &&OfflineShard| numbers.is_empty() || numbers.contains(&shard.shard.0);
    Ok(store.shards.iter().filter(is_selected).collect())
}

/// Recovers the shards, if none is refused and the operator confirms.
fn carry_out(
    args: &Args,
    report: &mut Report,
    confirmed: &[ConfirmedShard],
    map: Option<&ClusterMap>,
    out: &mut Output,
) -> Result<(), Failure> {
    let numbers: Vec<u32> = confirmed.iter().map(|it| it.shard.0).collect();
    check_refusals(report, &numbers)?;
    let (node, shards) = (report.node.clone(), named(&numbers));
    if confirmed.is_empty() {
        return out.print_message(&format!("Nothing to recover. Start node {node}."));
    }
    if args.dry_run {
        return out.print_message(&format!("Nothing was changed. --yes recovers {shards}."));
    }
    // Other commands take a missing terminal as consent. This one must not lose writes unasked.
    if !args.yes && (out.is_json() || !io::stdin().is_terminal()) {
        let hint = format!("add --yes to recover {shards}");
        return Err(Failure::new(FAILED, "not confirmed; nothing was changed").hint(hint));
    }
    let question = format!("Make {node} the only voter of {shards}, and give up these writes?");
    terminal::confirm(&question, args.yes)?;
    change(&args.data_dir, confirmed, map)?;
    report.mark_recovered();
    let refill = match map {
        Some(_) => "Join new nodes. The planner, or `nbdctl shard add`, gives them replicas",
        None => "Start the other nodes with empty directories",
    };
    let has_access = numbers.contains(&0) && map.is_some_and(|map| map.access.is_some());
    let access = if has_access { CHECK_ACCESS } else { "" };
    out.print_message(&format!(
        "Recovered {shards}. Next steps:\n  \
         1. Start node {node}. It has the only copy until other nodes have joined.\n  \
         2. {refill}.\n  \
         3. Attach the clients again, and check their file systems.{access}"
    ))
}

/// Fails if any shard is refused. `possible` has the shards that could be recovered.
fn check_refusals(report: &Report, possible: &[u32]) -> Result<(), Failure> {
    let mut failure = Failure::new(CONFLICT, "refused; nothing was changed");
    let refused = report.shards.iter().filter_map(|it| Some((it.shard, it.refusal.as_ref()?)));
    let refused: Vec<_> = refused.collect();
    if refused.is_empty() {
        return Ok(());
    }
    for (shard, reason) in refused {
        failure = failure.note(format!("shard {shard}: {reason}"));
    }
    if !possible.is_empty() {
        let possible: Vec<String> = possible.iter().map(u32::to_string).collect();
        failure = failure.hint(format!("--shard {} selects the other shards", possible.join(",")));
    }
    Err(failure)
}

fn change(dir: &Path, shards: &[ConfirmedShard], map: Option<&ClusterMap>) -> Result<(), Failure> {
    let failed = || format!("cannot recover {}", dir.display());
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir).with_context(failed)?);
    let level_max = nbd_service::format_level_max();
    let result = forced::recover_under(map, &disk, shards, level_max, nbd_consensus::decode_change);
    // Root runs this command, and the node must be able to read and replace its map.
    for file in ["map", "map.new"].map(|name| dir.join(name)).iter().filter(|it| it.exists()) {
        nbd_sys::attributes::inherit(file, &dir.join("identity")).with_context(failed)?;
    }
    result.map_err(|error| {
        let (code, hint) = match &error {
            RecoverError::Changed(_)
            | RecoverError::Unfit(..)
            | RecoverError::Open(OpenError::Locked { .. }) => {
                (CONFLICT, "keep the node stopped, and repeat the command")
            }
            RecoverError::Checkpoint(CheckpointError::NoSpace)
            | RecoverError::Open(OpenError::Recovery(CheckpointError::NoSpace)) => {
                (FAILED, "free some space on the disk, and repeat the command")
            }
            _ => {
                (FAILED, "the directory must be writable, on a sound disk; then repeat the command")
            }
        };
        Failure::with_code(code, &anyhow::Error::from(error).context(failed())).hint(hint)
    })
}

const DAMAGED_METADATA: &str = "no command repairs meta.redb or data: recover from another \
                                node, or use `nbdctl restore` with a backup";

fn open_failure(dir: &Path, error: OfflineError) -> Failure {
    let (code, hint) = match &error {
        OfflineError::Open(OpenError::Locked { .. }) => {
            let message = format!("a running node uses {}", dir.display());
            return Failure::new(CONFLICT, message).hint("stop the node first");
        }
        OfflineError::NoLog => (FAILED, "mount or copy the directory log/ too"),
        OfflineError::Open(cause) if cause.damage() == Some(Damage::Log) => (
            FAILED,
            "prefer another node. Otherwise copy the directory, run `nbd-replica \
             --discard-damaged-log`, which loses all writes after the last checkpoint, and repeat \
             this command",
        ),
        OfflineError::Open(cause) if cause.damage().is_some() => (FAILED, DAMAGED_METADATA),
        _ => return data_dir::open_failure(dir, error),
    };
    let error = anyhow::Error::from(error).context(format!("cannot read {}", dir.display()));
    Failure::with_code(code, &error).hint(hint)
}

/// Such as "shard 0" or "shards 0, 1".
fn named(shards: &[u32]) -> String {
    let numbers: Vec<String> = shards.iter().map(u32::to_string).collect();
    format!("shard{} {}", if shards.len() == 1 { "" } else { "s" }, numbers.join(", "))
}
