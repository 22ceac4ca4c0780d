//! The quotas of projects.

use nbd_api::project::{ProjectUse, UpdateProject};

use super::List;
use crate::{Request, Url};

pub fn projects() -> List<ProjectUse> {
    Request::get(Url::new("/projects"))
}

pub fn update_project(name: &str, body: &UpdateProject) -> Request<ProjectUse> {
    Request::patch(Url::new("/projects").then(name), body)
}
