//! Volumes and their sessions.

use nbd_api::{
    CreateVolume, Operation, ResizeVolume, RollbackVolume, RolledBack, Session, UpdateVolume,
    Volume, VolumeDetails,
};

use super::{Deleted, List};
use crate::{Request, Url};

pub fn volumes() -> List<Volume> {
    Request::get(Url::new("/volumes"))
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

pub fn flatten_volume(name: &str) -> Request<Operation> {
    Request::post_empty(url(name).then("flatten"))
}

/// A repetition could delete a new volume of this name.
pub fn delete_volume(name: &str) -> Request<Deleted> {
    Request::delete(url(name))
}

pub fn sessions(volume: Option<&str>, shard: Option<u32>) -> List<Session> {
    Request::get(Url::new("/sessions")).with("volume", volume).with("shard", shard)
}

pub(super) fn url(name: &str) -> Url {
    Url::new("/volumes").then(name)
}
