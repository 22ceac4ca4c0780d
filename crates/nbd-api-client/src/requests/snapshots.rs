//! Snapshots.

use nbd_api::{
    Changes, CreateSnapshot, CreateSnapshotGroup, Snapshot, SnapshotGroup, UpdateSnapshot,
};

use super::{Deleted, List, volumes};
use crate::{Request, Url};

/// The snapshots of one volume, oldest first, or else those of all volumes.
pub fn snapshots(volume: Option<&str>) -> List<Snapshot> {
    Request::get(volume.map_or_else(|| Url::new("/snapshots"), url_of_volume))
}

impl List<Snapshot> {
    /// Only the snapshots that have this name.
    pub fn named(self, name: &str) -> Self {
        self.with("snapshot", Some(name))
    }

    /// Only the snapshots of the group with this id.
    pub fn of_group(self, id: Option<&str>) -> Self {
        self.with("group", id)
    }
}

/// The snapshot as it is now.
pub fn snapshot(snapshot: &Snapshot) -> Request<Snapshot> {
    Request::get(url(snapshot))
}

pub fn take_snapshot(volume: &str, body: &CreateSnapshot, key: Option<&str>) -> Request<Snapshot> {
    Request::post(url_of_volume(volume), body).with_key(key)
}

pub fn update_snapshot(snapshot: &Snapshot, body: &UpdateSnapshot) -> Request<Snapshot> {
    Request::patch(url(snapshot), body)
}

/// May be repeated, because ids are never reused. The repetition can fail with "not found".
pub fn delete_snapshot(snapshot: &Snapshot) -> Request<Deleted> {
    Request::delete(url(snapshot)).repeatable()
}

/// One page of the ranges in which `snapshot` may differ from `since`, or else from zeroes.
pub fn changes(snapshot: &Snapshot, since: Option<&Snapshot>, from: u64) -> Request<Changes> {
    let url = url(snapshot).then("changes").with_some("since", since.map(|since| &since.id));
    Request::get(url.with("from", from))
}

/// The snapshot groups, by id.
pub fn snapshot_groups() -> List<SnapshotGroup> {
    Request::get(Url::new("/snapshot-groups"))
}

impl List<SnapshotGroup> {
    /// Only the groups whose snapshots have this name.
    pub fn named(self, name: &str) -> Self {
        self.with("snapshot", Some(name))
    }
}

pub fn snapshot_group(id: &str) -> Request<SnapshotGroup> {
    Request::get(Url::new("/snapshot-groups").then(id))
}

pub fn take_snapshot_group(
    body: &CreateSnapshotGroup,
    key: Option<&str>,
) -> Request<SnapshotGroup> {
    Request::post(Url::new("/snapshot-groups"), body).with_key(key)
}

/// Deletes the group's snapshots. May be repeated. The repetition can fail with "not found".
pub fn delete_snapshot_group(id: &str) -> Request<Deleted> {
    Request::delete(Url::new("/snapshot-groups").then(id)).repeatable()
}

fn url(snapshot: &Snapshot) -> Url {
    Url::new("/snapshots").then(&snapshot.id).about(&snapshot.export)
}

fn url_of_volume(volume: &str) -> Url {
    volumes::url(volume).then("snapshots")
}
