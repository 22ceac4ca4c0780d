//! The cluster as a whole.

use nbd_api::Cluster;

use crate::{Request, Url};

pub fn cluster() -> Request<Cluster> {
    Request::get(Url::new("/cluster"))
}
