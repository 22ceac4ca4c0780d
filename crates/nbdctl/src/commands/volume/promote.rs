//! `nbdctl volume promote`: turns a standby into an ordinary volume.

use nbd_api::{
    CreateSnapshot, Labels, RollbackVolume, RolledBack, STANDBY_OF_LABEL, Snapshot, Timestamp,
    Volume, VolumeDetails,
};
use nbd_copy::standby;
use serde_json::json;

use crate::api::{Client, ListScope, requests};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::human;
use crate::output::{CommandContext, check_complete, terminal};

pub(super) const HELP: &str = "\
Example:
  nbdctl volume promote db --config site-b.toml

The volume gets the content of the last round that `nbdctl mirror` has completed. Its clients are
disconnected, and running mirrors end. The source's cluster need not answer. A repeated command
changes no data. If the volume is no standby, or has no complete round, the exit code is 3.
--as-is promotes a standby without a complete round.";

/// A running mirror can replace the chosen snapshot, but only once in each round.
const ATTEMPTS: usize = 3;

struct Promotion {
    snapshot: Snapshot,
    saved_as: Option<String>,
    repeated: bool,
}

pub(super) fn run(mut context: CommandContext, name: &str, yes: bool) -> Result<(), Failure> {
    let mut attempts = 1;
    let Promotion { snapshot, saved_as, repeated } = loop {
        match promote(&context.client, name, yes || attempts > 1) {
            // Another promotion that has chosen another snapshot causes a conflict.
            Err(it) if matches!(it.code(), NOT_FOUND | CONFLICT) && attempts < ATTEMPTS => {
                attempts += 1;
            }
            result => break result?,
        }
    };
    let (now, time) = (Timestamp::now(), standby::content_time(&snapshot));
    if context.out.is_json() {
        let report = json!({
            "volume": name,
            "snapshot": snapshot.name,
            "time": time,
            "age_seconds": time.map(|time| now.duration_since(time).as_secs().max(0)),
            "saved_as": saved_as,
            "repeated": repeated,
        });
        return context.out.print(&format!("{report}\n"));
    }
    let verb = if repeated { "was already promoted" } else { "promoted" };
    let (name, time) = (human::name(name), human::moment(now, time));
    context.out.print_message(&format!("{name} {verb}, with the data of {time}"))?;
    let Some(saved) = saved_as.as_deref().map(human::name) else { return Ok(()) };
    context.out.print_message(&format!("The snapshot {saved} has its previous content."))
}

/// Promotes the present content.
pub(super) fn as_is(mut context: CommandContext, name: &str, yes: bool) -> Result<(), Failure> {
    let (volume, shown) = (context.client.ask(&requests::volume(name))?, human::name(name));
    if standby::source_of(&volume).is_none() {
        return Err(no_standby(&volume));
    }
    terminal::confirm(&format!("Promote {shown} with content that can mix two rounds?"), yes)?;
    // The promotion must be a rollback, because only a new branch makes late labels invalid.
    let request = CreateSnapshot {
        name: Some(format!("promoted-{:.3}", Timestamp::now())),
        labels: Labels::new(),
    };
    let snapshot = context.client.ask(&requests::take_snapshot(name, &request, None))?.name;
    if standby::branch(&context.client.ask(&requests::volume(name))?) != standby::branch(&volume) {
        return Err(Failure::new(CONFLICT, format!("{shown} was rolled back meanwhile")));
    }
    let request = RollbackVolume { snapshot: snapshot.clone(), force: true, discard_current: true };
    context.client.send(&requests::roll_back(name, &request, Some(&promotion_key(&volume))))?;
    context.client.send(&requests::update_volume(name, &standby::remove_labels()))?;
    if context.out.is_json() {
        let report = json!({
            "volume": name,
            "snapshot": snapshot,
            "time": null,
            "age_seconds": null,
            "saved_as": null,
            "repeated": false,
        });
        return context.out.print(&format!("{report}\n"));
    }
    context.out.print_message(&format!("{shown} promoted, with its present content"))
}

/// All promotions of one standby have the same key, so only one of them rolls back.
fn promotion_key(volume: &Volume) -> String {
    format!("promote-{}", standby::branch(volume))
}

fn no_standby(volume: &Volume) -> Failure {
    let state = volume.fill.as_ref().map(|fill| format!("but an {}", fill.kind.state()));
    let state = state.unwrap_or_else(|| "so clients can use it".to_owned());
    Failure::new(CONFLICT, format!("{} is no standby, {state}", human::name(&volume.name)))
        .hint("name the cluster of the standby with --config or --server")
}

fn promote(client: &Client, name: &str, yes: bool) -> Result<Promotion, Failure> {
    let VolumeDetails { volume, parent, .. } = client.ask(&requests::volume_details(name))?;
    let (snapshots, shown) = (snapshots(client, name)?, human::name(name));
    let remove_labels = requests::update_volume(name, &standby::remove_labels());
    if standby::source_of(&volume).is_none() {
        if volume.labels.contains_key(STANDBY_OF_LABEL) {
            client.send(&remove_labels)?;
        }
        let snapshot = parent
            .and_then(|parent| snapshots.into_iter().find(|it| it.id == parent.id))
            .filter(|it| standby::content_time(it).is_some() && volume.fill.is_none())
            .ok_or_else(|| no_standby(&volume))?;
        return Ok(Promotion { snapshot, saved_as: None, repeated: true });
    }
    let snapshot = standby::last_round(&volume, &snapshots).cloned().ok_or_else(|| {
        Failure::new(CONFLICT, format!("the standby {shown} has no complete copy"))
            .hint("let `nbdctl mirror` finish a round, or restore a backup")
            .hint("after --overwrite, `nbdctl volume rollback` to before-mirror-TIME undoes it")
            .hint("--as-is promotes the present content, which can mix two rounds")
    })?;
    let time = human::moment(Timestamp::now(), standby::content_time(&snapshot));
    terminal::confirm(&format!("Promote {shown} with the data of {time}?"), yes)?;
    // The question can stay open for a long time.
    if standby::branch(&client.ask(&requests::volume(name))?) != standby::branch(&volume) {
        return Err(Failure::new(CONFLICT, format!("{shown} was rolled back meanwhile")));
    }
    let key = promotion_key(&volume);
    let request =
        RollbackVolume { snapshot: snapshot.name.clone(), force: true, discard_current: false };
    let RolledBack { volume, saved_as, repeated } =
        client.ask(&requests::roll_back(name, &request, Some(&key)))?;
    // After another promotion, the volume may have become a standby again.
    if standby::source_of(&volume).is_none() {
        client.send(&remove_labels).map_err(|failure| {
            failure.hint("the volume is promoted; repeat the command to remove its old labels")
        })?;
    }
    Ok(Promotion { snapshot, saved_as, repeated })
}

fn snapshots(client: &Client, name: &str) -> Result<Vec<Snapshot>, Failure> {
    let page = client.collect(&requests::snapshots(Some(name)), ListScope::All)?;
    check_complete(&page.missing_shards).map(|()| page.items)
}
