//! The caller of a request, and what its project may see.

use std::ops::Deref;
use std::sync::Arc;

use nbd_access::{Principal, Project};
use nbd_api::copies::NO_BACKUP_LABEL;
use nbd_api::{ProblemReason, ProblemType};
use nbd_health::cluster::{CallError, Conflict};

use super::problem::ErrorResponse;
use super::state::Api;

/// The API as one caller sees it.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    api: Arc<Api>,
    pub(crate) caller: Principal,
    /// Whether the caller's changes become events.
    pub(crate) is_recorded: bool,
}

/// For whom this process calls its own API. No request from a socket has this.
#[derive(Debug, Clone)]
pub(crate) struct OwnCaller {
    pub(crate) principal: Principal,
    /// Whether changes appear in the events and the audit log.
    pub(crate) is_recorded: bool,
}

impl Scope {
    pub(crate) const fn new(api: Arc<Api>, caller: Principal) -> Self {
        Self { api, caller, is_recorded: true }
    }

    /// The text with which the names of the caller's volumes begin. Empty without a project.
    pub(crate) fn prefix(&self) -> String {
        self.caller.project.as_ref().map(Project::prefix).unwrap_or_default()
    }

    /// Refuses a name outside the project, whether a volume has it or not.
    pub(crate) fn check_new_name(&self, name: &str) -> Result<(), ErrorResponse> {
        match &self.caller.project {
            Some(project) if !self.caller.manages(name) => {
                let example = format!("{project}/{}", name.rsplit('/').next().unwrap_or(name));
                let advice = format!("begin the volume's name with {project}/, as in {example:?}");
                Err(restricted(project, &advice))
            }
            _ => Ok(()),
        }
    }

    /// Refuses to set a label that would end a warning for the admins of the cluster.
    pub(crate) fn check_new_labels<'a>(
        &self,
        mut names: impl Iterator<Item = &'a String>,
    ) -> Result<(), ErrorResponse> {
        match &self.caller.project {
            Some(project) if names.any(|name| name == NO_BACKUP_LABEL) => {
                let advice = format!("ask an admin of the cluster to set {NO_BACKUP_LABEL}");
                Err(restricted(project, &advice))
            }
            _ => Ok(()),
        }
    }

    /// Converts the error of a deletion. The leader's text names clones of all projects.
    pub(crate) fn deletion_error(&self, mut error: CallError) -> ErrorResponse {
        if let CallError::Conflict { conflict: Conflict::HasClones, message } = &mut error
            && self.caller.project.is_some()
        {
            "clones need a snapshot that this request would delete".clone_into(message);
        }
        error.into()
    }
}

impl Deref for Scope {
    type Target = Arc<Api>;

    fn deref(&self) -> &Arc<Api> {
        &self.api
    }
}

pub(crate) fn restricted(project: &Project, advice: &str) -> ErrorResponse {
    let detail = format!("the token is only for the project {project}: {advice}");
    ErrorResponse::new(ProblemType::Forbidden, detail).because(ProblemReason::OutsideProject)
}
