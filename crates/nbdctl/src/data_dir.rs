//! Opens the data directory of a stopped node, for `volume list` and `export`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nbd_api::time::from_millis;
use nbd_api::{ListedVolume, Parent, SnapshotUse, Volume};
use nbd_log::io::FileDisk;
use nbd_model::ClusterMap;
use nbd_store::offline::{OfflineError, OfflineShard, OfflineStore, ReplayLimit};
use nbd_store::{Damage, MapFile, OpenError};

use crate::api::ApiFlags;
use crate::failure::{CONFLICT, FAILED, Failure, NOT_FOUND};
use crate::human;

/// Flags of the commands that can read a data directory.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct DataDirFlags {
    /// Read the data directory of a stopped node instead of a cluster. The directory is never
    /// changed.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// How much of the directory's log to include. Default: end.
    #[arg(long, requires = "data_dir", value_name = "POINT")]
    up_to: Option<UpTo>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum UpTo {
    /// All entries: every write that this node has stored.
    End,
    /// Only the entries that the node knew to be committed. May lack acknowledged writes.
    Commit,
    /// No entries. Works with a damaged log.
    Checkpoint,
}

impl DataDirFlags {
    /// Opens `dir`, which is the value of `--data-dir`. May block for long.
    pub(crate) fn open(&self, dir: &Path, api_flags: &ApiFlags) -> Result<OfflineStore, Failure> {
        if let Some(flag @ ("--server" | "--token-file")) = api_flags.first_set() {
            return Err(Failure::usage(format!("--data-dir uses no control API; remove {flag}")));
        }
        let limit = match self.up_to {
            None | Some(UpTo::End) => ReplayLimit::End,
            Some(UpTo::Commit) => ReplayLimit::Commit,
            Some(UpTo::Checkpoint) => ReplayLimit::Checkpoint,
        };
        let level_max = nbd_service::format_level_max();
        OfflineStore::open(dir, limit, level_max, nbd_consensus::decode_change)
            .map_err(|error| open_failure(dir, error))
    }

    /// Says which entries of a shard the result covers, and what it may lack. Reads the metadata of
    /// all chunks, so it may block for long.
    pub(crate) fn report(&self, store: &OfflineStore, shard: &OfflineShard) -> Vec<Remark> {
        let mut remarks = vec![self.coverage(store, shard)];
        remarks.extend(
            warnings(store, shard)
                .into_iter()
                .map(|text| Remark { text: format!("warning: {text}"), is_warning: true }),
        );
        remarks
    }

    fn coverage(&self, store: &OfflineStore, shard: &OfflineShard) -> Remark {
        let (node, applied) = (&store.identity.node, shard.reader.applied());
        let open = shard.last.0 - shard.committed.0;
        let (detail, is_warning) = match self.up_to {
            _ if store.is_log_discarded || self.up_to == Some(UpTo::Checkpoint) => {
                (", the last checkpoint; later writes are missing".to_owned(), true)
            }
            _ if open == 0 => (", the end of its log".to_owned(), false),
            Some(UpTo::Commit) => {
                let left_out = "later entries are left out, and may hold acknowledged writes";
                (format!("; {open} {left_out}"), true)
            }
            _ => {
                let unanswered = "may include writes that no client got an answer for";
                let committed = shard.committed;
                (format!(", the end of its log; entries after {committed} {unanswered}"), false)
            }
        };
        let OfflineShard { shard, last, last_term, .. } = shard;
        let text = format!(
            "shard {shard} on node {node}: read up to entry {applied}{detail} (last entry: term \
             {last_term}, index {last})"
        );
        Remark { text, is_warning }
    }
}

/// The cluster map in a data directory, unless placement is manual. A damaged map counts as none,
/// because it only says where to ask.
pub(crate) fn followed_map(dir: &Path) -> Option<ClusterMap> {
    stored_map(dir).filter(|map| map.placement.follows_map())
}

pub(crate) fn stored_map(dir: &Path) -> Option<ClusterMap> {
    // Opening would create a missing directory.
    let disk = dir.is_dir().then(|| FileDisk::open(dir))?.ok()?;
    MapFile::new(Arc::new(disk)).read().ok()?
}

/// A line about the replica of a shard.
pub(crate) struct Remark {
    pub(crate) text: String,
    /// Whether acknowledged writes may be missing. `--quiet` must not hide such a line.
    pub(crate) is_warning: bool,
}

/// The reasons for which a replica may lack acknowledged writes.
fn warnings(store: &OfflineStore, shard: &OfflineShard) -> Vec<String> {
    let OfflineShard { shard: number, voters, last, last_term, .. } = shard;
    let mut warnings = Vec::new();
    if store.is_log_discarded {
        warnings.push(format!(
            "the log was discarded (file discard-log), so shard {number} lacks all writes after \
             its last checkpoint"
        ));
    }
    if shard.has_given_up {
        warnings.push(format!(
            "this node has lost acknowledged writes of shard {number} (file given-up-{number}); \
             prefer the directory of another node"
        ));
    }
    if !shard.is_voter {
        warnings.push(format!(
            "this node is no voter of shard {number}, so its copy may be incomplete or old"
        ));
    } else if *voters > 1 {
        warnings.push(format!(
            "shard {number} has {voters} voters: writes that only the others stored are missing; \
             this copy ends at term {last_term}, index {last}; prefer the directory with the \
             highest term first, then highest index"
        ));
    }
    match shard.is_ahead_of_log() {
        Ok(false) => {}
        Ok(true) => warnings.push(format!(
            "the node was copying shard {number} from another replica, so any of its volumes may \
             mix old and new data; prefer the directory of another node"
        )),
        // Damaged metadata of one volume must not keep the others from being read.
        Err(error) => {
            warnings.push(format!("cannot check shard {number} for an unfinished resync: {error}"))
        }
    }
    warnings
}

/// All volumes of the directory, in the form of the control API.
pub(crate) fn volumes(store: &OfflineStore) -> Vec<ListedVolume> {
    let mut listed = Vec::new();
    for OfflineShard { shard, reader, .. } in &store.shards {
        for info in reader.volumes() {
            let volume = Volume {
                name: info.name.to_string(),
                id: format!("{:016x}", info.id.0),
                branch: (info.branch != info.id).then(|| format!("{:016x}", info.branch.0)),
                shard: shard.0,
                size: info.size,
                description: info.description.to_string(),
                labels: (*info.labels).clone(),
                created: from_millis(info.created_ms),
                modified: from_millis(info.modified_ms),
                snapshot_schedule: (!info.schedule.is_none()).then(|| info.schedule.to_string()),
                iops_limit: Some(info.limits.iops).filter(|limit| *limit > 0),
                bandwidth_limit: Some(info.limits.bandwidth).filter(|limit| *limit > 0),
                fill: info.fill.as_ref().and_then(|fill| {
                    Some(nbd_api::Fill {
                        kind: nbd_api::FillKind::from_number(fill.kind as i32)?,
                        writer: fill.writer.to_string(),
                        source: fill.source.clone(),
                        snapshot: fill.snapshot.map(|(id, _)| format!("{:016x}", id.0)),
                    })
                }),
            };
            // Damaged metadata of one volume must not hide the others.
            let allocated = reader.stored().allocated_bytes(info.id).ok();
            let space = reader.stored().snapshot_space(info.id).unwrap_or_default();
            let snapshots = SnapshotUse {
                count: u32::try_from(reader.snapshots_of(info.id).len()).unwrap_or(u32::MAX),
                allocated: space.bytes,
                inherited: space.inherited_bytes,
                hidden: u32::try_from(space.hidden).unwrap_or(u32::MAX),
            };
            let parent = reader.parent_of(info.id).map(|parent| Parent {
                id: format!("{:016x}", parent.id.0),
                volume: reader.volume(parent.volume).map(|it| it.name.to_string()),
                snapshot: (!parent.is_hidden).then(|| parent.name.to_string()),
                flattening: info.flatten_next.is_some(),
                ancestors: Some(reader.ancestor_count(info.id)),
            });
            let (attached, health) = (None, None);
            listed.push(ListedVolume {
                recent: None,
                volume,
                allocated,
                attached,
                snapshots,
                parent,
                health,
            });
        }
    }
    listed
}

pub(crate) fn open_failure(dir: &Path, error: OfflineError) -> Failure {
    let (code, hint) = match &error {
        OfflineError::Directory(cause) if cause.kind() == std::io::ErrorKind::NotFound => {
            (NOT_FOUND, None)
        }
        OfflineError::NoStore => (NOT_FOUND, node_below(dir)),
        OfflineError::Open(OpenError::Locked { .. }) => {
            let message = format!("a running node uses {}", dir.display());
            let hint = "stop the node, or omit --data-dir to read from the cluster";
            return Failure::new(CONFLICT, message).hint(hint);
        }
        OfflineError::NoLog => {
            let hint = "mount or copy the log too; --up-to checkpoint reads the volumes without it";
            (FAILED, Some(hint.to_owned()))
        }
        OfflineError::Open(cause) if cause.damage() == Some(Damage::Log) => {
            (FAILED, Some("--up-to checkpoint reads the volumes without the log".to_owned()))
        }
        _ => (FAILED, None),
    };
    let error = anyhow::Error::from(error).context(format!("cannot read {}", dir.display()));
    hint.into_iter().fold(Failure::with_code(code, &error), Failure::hint)
}

/// A hint at a node's directory below `dir`. `nbdctl up` and the systemd units keep them there.
fn node_below(dir: &Path) -> Option<String> {
    let below = dir.read_dir().ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    let node = below.filter(|path| path.join("identity").exists()).min()?;
    let node = human::visible(&node.display().to_string());
    Some(format!("name the directory of one node, such as {node}"))
}
