//! Volumes and their sessions.

use nbd_api::{
    BeginFill, CreateVolume, DeletedVolume, EndFill, Fenced, Operation, RenameVolume, ResizeVolume,
    RollbackVolume, RolledBack, Session, TraceVolume, Traced, UndeleteVolume, UpdateVolume, Volume,
    VolumeDetails, Writers,
};

use super::{Deleted, List};
use crate::{Request, Url};

pub fn volumes() -> List<Volume> {
    Request::get(Url::new("/volumes"))
}

impl List<Volume> {
    /// Sorts by a key such as `size`. A minus before it reverses the order.
    pub fn sorted_by(self, key: Option<&str>) -> Self {
        self.with("sort", key)
    }

    /// Only the volumes whose name contains `text`.
    pub fn containing(self, text: Option<&str>) -> Self {
        self.with("contains", text)
    }
}

pub fn volume(name: &str) -> Request<Volume> {
    Request::get(url(name))
}

pub fn volume_details(name: &str) -> Request<VolumeDetails> {
    Request::get(url(name))
}

pub fn create_volume(body: &CreateVolume, key: Option<&str>) -> Request<Volume> {
    Request::post(Url::new("/volumes"), body).with_key(key)
}

pub fn update_volume(name: &str, body: &UpdateVolume) -> Request<Volume> {
    Request::patch(url(name), body)
}

/// With a `holder`, the control API refuses unless this single writer holds the volume.
pub fn resize_volume(name: &str, body: &ResizeVolume, holder: Option<&str>) -> Request<Volume> {
    Request::post(url(name).then("resize"), body).with("holder", holder)
}

pub fn roll_back(name: &str, body: &RollbackVolume, key: Option<&str>) -> Request<RolledBack> {
    Request::post(url(name).then("rollback"), body).with_key(key)
}

/// The writer ID identifies a repetition. A `key` also identifies another run of a creation.
pub fn begin_fill(name: &str, body: &BeginFill, key: Option<&str>) -> Request<Volume> {
    Request::post(url(name).then("fill"), body).with_key(key).repeatable()
}

pub fn end_fill(name: &str, body: &EndFill) -> Request<Volume> {
    Request::post(url(name).then("release"), body).repeatable()
}

pub fn flatten_volume(name: &str) -> Request<Operation> {
    Request::post_empty(url(name).then("flatten"))
}

pub fn rename_volume(name: &str, body: &RenameVolume) -> Request<Volume> {
    Request::post(url(name).then("rename"), body)
}

/// Also renames a volume that Kubernetes, Docker or a mirror finds by its name.
pub fn rename_volume_by_force(name: &str, body: &RenameVolume) -> Request<Volume> {
    rename_volume(name, body).with("force", Some(true))
}

pub fn fence_volume(name: &str) -> Request<Fenced> {
    Request::post_empty(url(name).then("fence"))
}

pub fn volume_writers(name: &str) -> Request<Writers> {
    Request::get(url(name).then("writers"))
}

/// Ends only the writer with this ID.
pub fn fence_writer(name: &str, id: &str) -> Request<Fenced> {
    Request::post_empty(url(name).then("writers").then(id).then("fence"))
}

pub fn trace_volume(name: &str, body: &TraceVolume) -> Request<Traced> {
    Request::post(url(name).then("trace"), body)
}

/// A repetition could delete a new volume of this name.
pub fn delete_volume(name: &str) -> Request<Deleted> {
    Request::delete(url(name))
}

pub fn deleted_volumes() -> List<DeletedVolume> {
    Request::get(Url::new("/deleted-volumes"))
}

pub fn undelete_volume(id: &str, body: &UndeleteVolume) -> Request<Volume> {
    Request::post(Url::new("/deleted-volumes").then(id).then("undelete"), body)
}

pub fn purge_volume(id: &str) -> Request<Deleted> {
    Request::delete(Url::new("/deleted-volumes").then(id))
}

pub fn sessions(volume: Option<&str>, shard: Option<u32>) -> List<Session> {
    Request::get(Url::new("/sessions")).with("volume", volume).with("shard", shard)
}

pub fn end_session(id: &str, shard: Option<u32>) -> Request<Deleted> {
    Request::delete(Url::new("/sessions").then(id)).with("shard", shard)
}

pub(super) fn url(name: &str) -> Url {
    Url::new("/volumes").then(name)
}
