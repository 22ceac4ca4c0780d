//! `nbdctl cluster id`, `new-id` and `set-id`.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::Context as _;
use nbd_log::io::FileDisk;
use nbd_model::ClusterId;
use nbd_store::AssignedIdFile;
use nbd_store::offline::{OfflineStore, ReplayLimit};

use crate::api::{ApiFlags, requests};
use crate::failure::{CONFLICT, FAILED, Failure, UNAVAILABLE};
use crate::output::CommandContext;
use crate::{data_dir, human};

pub(super) const HELP: &str = "\
Examples:
  nbdctl cluster id";

pub(super) const COPY_HELP: &str = "\
Examples:
  nbdctl cluster new-id
  nbdctl cluster set-id --data-dir /restore/nbd-1-1 --id 5f0c2b7e9a1d4c38b6e07d21f4a9c853

Then set cluster_id to the new ID in the cluster.toml of the copy.";

/// Prints the ID of the running cluster.
pub(super) fn show(api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    let cluster = context.client.ask(&requests::cluster())?;
    match (cluster.id, cluster.id_conflict) {
        (Some(id), _) => print(&mut context, &id),
        (None, Some(conflict)) => Err(Failure::new(CONFLICT, human::visible(&conflict))),
        (None, None) if !cluster.missing_shards.is_empty() => {
            let message = "a shard does not answer, so the cluster ID is unknown";
            Err(Failure::new(UNAVAILABLE, message).hint("run `nbdctl health` for details"))
        }
        (None, None) => Err(Failure::new(CONFLICT, "the cluster has no ID yet")
            .hint("a new cluster gets it within seconds; otherwise run `nbdctl cluster upgrade`")),
    }
}

/// Prints a new random ID.
pub(super) fn make(api_flags: &ApiFlags) -> Result<(), Failure> {
    let id = ClusterId::from_random(rand::random());
    print(&mut CommandContext::new(api_flags)?, &id.to_string())
}

fn print(context: &mut CommandContext, id: &str) -> Result<(), Failure> {
    let line = if context.out.is_json() {
        serde_json::json!({ "id": id }).to_string()
    } else {
        human::visible(id)
    };
    context.out.print(&(line + "\n"))
}

/// Gives the data directory of a stopped node the ID `id`.
pub(super) fn set(dir: &Path, id: ClusterId, api_flags: &ApiFlags) -> Result<(), Failure> {
    if let Some(flag @ ("--server" | "--token-file")) = api_flags.first_set() {
        return Err(Failure::usage(format!("set-id uses no control API; remove {flag}")));
    }
    let mut context = CommandContext::new(api_flags)?;
    let level_max = nbd_service::format_level_max();
    let store = OfflineStore::open(dir, ReplayLimit::End, level_max, nbd_consensus::decode_change)
        .map_err(|error| data_dir::open_failure(dir, error))?;
    let is_in_log = store.shards.iter().any(|shard| shard.reader.cluster_id() == Some(id));
    let node = store.identity.node.clone();
    drop(store);
    let failed = |error: anyhow::Error| {
        Failure::with_code(FAILED, &error.context(format!("cannot change {}", dir.display())))
    };
    let disk = FileDisk::open(dir).map_err(|error| failed(error.into()))?;
    let file = AssignedIdFile::new(Arc::new(disk));
    let assigned = match file.read() {
        Ok(None) if is_in_log => {
            let message = format!("{} has the cluster ID {id} already", dir.display());
            let hint = "a copy needs another ID than its original: run `nbdctl cluster new-id`";
            return Err(Failure::new(CONFLICT, message).hint(hint));
        }
        // The first start deletes the file `restored`.
        Ok(Some(assigned)) if is_in_log && assigned != id && !dir.join("restored").exists() => {
            let message = format!("{node} has run as a copy, so its log differs from the original");
            let hint = "to add the node to the original cluster, start it with an empty directory";
            return Err(Failure::new(CONFLICT, message).hint(hint));
        }
        // The operator undoes an earlier call.
        Ok(Some(assigned)) if is_in_log && assigned != id => None,
        // A damaged file is replaced.
        Ok(_) | Err(_) => Some(id),
    };
    file.assign(assigned, level_max).map_err(|error| failed(error.into()))?;
    if assigned.is_some() {
        hand_over_files(dir)
            .context("cannot set the owner of the files cluster-id and restored")
            .map_err(failed)?;
    }
    if context.out.is_json() {
        return print(&mut context, &id.to_string());
    }
    context.out.print(&format!(
        "The directory of {node} now has the cluster ID {id}.\n\
         Set cluster_id = \"{id}\" in the cluster.toml of this cluster.\n"
    ))
}

/// Gives the new files to the user of the node, who could not read a file of root.
fn hand_over_files(dir: &Path) -> io::Result<()> {
    let owner = fs::metadata(dir.join("identity"))?;
    for path in ["cluster-id", "restored"].map(|name| dir.join(name)) {
        if path.try_exists()? && fs::symlink_metadata(&path)?.uid() != owner.uid() {
            lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}
