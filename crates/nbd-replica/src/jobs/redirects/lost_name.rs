//! Renames a clone whose name another volume has since a recovery.
//!
//! Nobody could reach such a clone. And while the name's shard is down, a search of the other
//! shards would take it for that volume.

use nbd_front::unix_time_ms;
use nbd_model::command::{NameVolume, SeenVolume};
use nbd_model::limits::VOLUME_NAME_BYTES_MAX;
use nbd_model::redirect::protocol::{self, Publication};
use nbd_model::{EventKind, FormatLevel, Outcome, Redirect, VolumeId};
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::v1::Event;
use tracing::warn;

use super::leaders::{CallFailed, Leaders};
use crate::history::History;

/// Returns whether the clone has a new name. A clone that is in use keeps its old one.
pub(super) async fn replace(
    shard: &HostedShard,
    history: &History,
    leaders: &Leaders,
    clone: &Redirect,
) -> Result<bool, CallFailed> {
    let (group, reader) = (&shard.group, shard.group.reader());
    let volume = reader.volume_by_name(&clone.name).filter(|it| it.name_id == clone.volume);
    let Some(volume) = volume.filter(|_| reader.format_level() >= FormatLevel::GROWTH) else {
        return Ok(false);
    };
    if shard.living_writer(volume.id).is_none() {
        crate::jobs::close_lost(shard, volume.id).await?;
    }
    // Its writer could only return by the name, which now leads to the other volume.
    if reader.sessions_of(volume.id) == 0 {
        shard.free_silent_right(volume.id).await?;
    }
    let name = substitute(&clone.name, clone.volume);
    let own = reader.lineage().hashes(group.shard());
    let needs_redirect = !own.contains(&name, shard.hosting.settings.shard_count);
    let (seen, now_ms) = (SeenVolume::from(&volume), unix_time_ms());
    let command = NameVolume { volume: seen, name: &name, needs_redirect, now_ms }.encode()?;
    let Outcome::VolumeChanged(changed) = group.run(command).await? else { return Ok(false) };
    if let Some((name, volume)) = changed.wanted {
        let wanted = Redirect { name, volume, shard: group.shard() };
        if protocol::publish(leaders, &wanted).await? != Publication::Done {
            return Ok(false);
        }
    }
    report(shard, history, clone, &format!("this one is now {name:?}: rename or delete it"));
    Ok(true)
}

pub(super) fn report_wait(shard: &HostedShard, history: &History, clone: &Redirect) {
    let remedy = if shard.group.reader().format_level() < FormatLevel::GROWTH {
        "run `nbdctl cluster upgrade`"
    } else {
        "detach its clients"
    };
    report(shard, history, clone, &format!("{remedy}, and this one gets a new name"));
}

fn report(shard: &HostedShard, history: &History, clone: &Redirect, sequel: &str) {
    let message = format!("since a recovery, another volume has the name of this one; {sequel}");
    warn!(volume = clone.volume.0, name = &*clone.name, "{message}");
    let event = Event { is_warning: true, ..Event::of(EventKind::VolumeNameLost, message) };
    history.record(event.of_volume(&clone.name).of_shard(shard.group.shard()));
}

/// The old name stays in front, so that the volume stays in its project.
fn substitute(name: &str, id: VolumeId) -> String {
    let suffix = format!(".lost-{:x}", id.0);
    let kept = name.floor_char_boundary(VOLUME_NAME_BYTES_MAX - suffix.len());
    format!("{}{suffix}", &name[..kept])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_substitute_is_a_valid_name_in_the_same_project() {
        assert_eq!(substitute("team/db", VolumeId(0x1f)), "team/db.lost-1f");
        let long = substitute(&"\u{e4}".repeat(VOLUME_NAME_BYTES_MAX / 2), VolumeId(1));
        assert!(long.len() <= VOLUME_NAME_BYTES_MAX && long.ends_with("\u{e4}.lost-1"));
    }
}
