//! The state through which `nbdctl mirror` and `nbdctl volume promote` work together.
//!
//! A standby has a fill. Below format level 7, it has only labels. A change of labels has no
//! condition, and a paused process can send one at any later time. So the label must also name the
//! volume's branch. A rollback ends the fill, changes the branch and ends the writer's right in one
//! log entry. That entry is the promotion.

pub(crate) use nbd_api::copies::COMPLETE_LABEL;
use nbd_api::{
    FillKind, LAST_MIRROR_LABEL, MIRROR_LABEL, STANDBY_OF_LABEL, Snapshot, Timestamp, UpdateVolume,
    Volume,
};
pub(crate) use nbd_model::label_names::{ORIGIN_LABEL, ROUND_LABEL};

/// Stands for the first branch of a new volume, whose id is not known before its creation.
const FIRST_BRANCH: &str = "0";

/// An id that changes when the volume is rolled back or recreated.
pub fn branch(volume: &Volume) -> &str {
    volume.branch.as_ref().unwrap_or(&volume.id)
}

/// The value of [`STANDBY_OF_LABEL`] for an existing volume, or for a new one.
pub(crate) fn label(source: &str, existing: Option<&Volume>) -> String {
    format!("{source}/{}", existing.map_or(FIRST_BRANCH, branch))
}

/// The identity of the source, if the volume is a standby.
pub fn source_of(volume: &Volume) -> Option<&str> {
    if let Some(fill) = &volume.fill {
        return (fill.kind == FillKind::Standby).then_some(&fill.source);
    }
    let (source, named) = volume.labels.get(STANDBY_OF_LABEL)?.rsplit_once('/')?;
    let is_current = named == branch(volume) || (named == FIRST_BRANCH && volume.branch.is_none());
    is_current.then_some(source)
}

/// The time of a complete snapshot's content.
pub fn content_time(snapshot: &Snapshot) -> Option<Timestamp> {
    nbd_api::copies::round_time(&snapshot.labels)
}

/// The last complete one of `snapshots`, which are sorted oldest first.
pub fn newest_complete(snapshots: &[Snapshot]) -> Option<&Snapshot> {
    snapshots.iter().rfind(|snapshot| content_time(snapshot).is_some())
}

/// Whether a mirror with the cluster of the standby's present source has taken `snapshot`.
pub fn is_of_source(standby: &Volume, snapshot: &Snapshot) -> bool {
    // An identity begins with the ID of its cluster.
    let both = source_of(standby).zip(snapshot.labels.get(MIRROR_LABEL));
    both.is_some_and(|(identity, cluster)| identity.starts_with(&format!("{cluster}-")))
}

/// The snapshot that a promotion of `standby` uses. `snapshots` are sorted oldest first.
pub fn last_round<'a>(standby: &Volume, snapshots: &'a [Snapshot]) -> Option<&'a Snapshot> {
    // A volume keeps the snapshot of an earlier promotion, however old it gets.
    let mut rounds = snapshots.iter().filter(|it| content_time(it).is_some());
    match &standby.fill {
        Some(fill) if fill.kind == FillKind::Standby => {
            rounds.rfind(|it| fill.snapshot.as_ref() == Some(&it.id))
        }
        _ => rounds.rfind(|it| is_of_source(standby, it)),
    }
}

/// The change that removes the labels of a former standby.
pub fn remove_labels() -> UpdateVolume {
    let labels = [STANDBY_OF_LABEL, ROUND_LABEL, LAST_MIRROR_LABEL].map(|it| (it.to_owned(), None));
    UpdateVolume { labels: labels.into(), ..UpdateVolume::default() }
}
