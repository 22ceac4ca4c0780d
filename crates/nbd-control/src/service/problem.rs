//! The errors of requests, as problem details (RFC 9457).

use nbd_api::{FieldProblem, Problem, ProblemReason, ProblemType};
use nbd_health::cluster::{CallError, Conflict};
use nbd_model::ShardId;
use nbd_service::ByteSize;

use crate::limits::{DETAIL_CHARS_MAX, QUOTE_CHARS_MAX};

/// Why a request has failed.
#[derive(Debug, Clone)]
pub(crate) struct ErrorResponse(Box<Problem>);

impl ErrorResponse {
    pub(crate) fn new(kind: ProblemType, detail: impl Into<String>) -> Self {
        Self::of_fields(kind, detail, Vec::new())
    }

    pub(crate) fn of_fields(
        kind: ProblemType,
        detail: impl Into<String>,
        mut errors: Vec<FieldProblem>,
    ) -> Self {
        // These texts can quote the request.
        for text in errors.iter_mut().flat_map(|error| [&mut error.field, &mut error.detail]) {
            *text = shortened(text, QUOTE_CHARS_MAX);
        }
        let detail = shortened(&detail.into(), DETAIL_CHARS_MAX);
        let (status, title) = code_and_title(kind);
        Self(Box::new(Problem {
            kind,
            title: title.to_owned(),
            status,
            detail,
            errors,
            reason: None,
        }))
    }

    pub(crate) fn because(mut self, reason: ProblemReason) -> Self {
        self.0.reason = Some(reason);
        self
    }

    /// A 422 response for one invalid value.
    pub(crate) fn invalid(field: &str, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        let errors = vec![FieldProblem { field: field.to_owned(), detail: detail.clone() }];
        Self::of_fields(ProblemType::Invalid, format!("{field}: {detail}"), errors)
    }

    /// A conflict that the client can override by setting `field`. `detail` omits the field's name,
    /// because programs such as the CLI show it to their own users.
    fn forcible(kind: ProblemType, detail: String, field: &str, effect: &str) -> Self {
        let errors = vec![FieldProblem { field: field.to_owned(), detail: effect.to_owned() }];
        Self::of_fields(kind, detail, errors)
    }

    /// Points to `force` in the body, for a request that has no such parameter.
    pub(crate) fn with_force_in_body(mut self) -> Self {
        for error in self.0.errors.iter_mut().filter(|error| error.field == "force") {
            error.field.insert(0, '/');
        }
        self
    }

    /// Drops the advice to set `force`, for a request that cannot be forced.
    pub(crate) fn without_force(mut self) -> Self {
        if self.0.kind == ProblemType::VolumeAttached {
            self.0.errors.clear();
            // A disconnected writer cannot be detached, and its refusal names another remedy.
            if self.0.reason != Some(ProblemReason::WriterHolds) {
                self.0.detail += ": detach them first";
            }
        }
        self
    }

    /// Says what a request has done before it failed.
    pub(crate) fn after(mut self, done: &str) -> Self {
        self.0.detail = format!("{done}: {}", self.0.detail);
        self
    }

    /// A 400 response for one malformed parameter.
    pub(crate) fn malformed(field: &str, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        let errors = vec![FieldProblem { field: field.to_owned(), detail: detail.clone() }];
        Self::of_fields(ProblemType::Malformed, format!("{field}: {detail}"), errors)
    }

    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::NotFound, detail)
    }

    pub(crate) fn conflict(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::Conflict, detail)
    }

    pub(crate) fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::Unavailable, detail)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.problem().kind == ProblemType::NotFound
    }

    pub(crate) fn problem(&self) -> &Problem {
        &self.0
    }
}

impl From<CallError> for ErrorResponse {
    fn from(error: CallError) -> Self {
        let detail = error.to_string();
        let kind = match error {
            CallError::Unavailable { .. } | CallError::Split { .. } => ProblemType::Unavailable,
            CallError::NotFound { .. } => ProblemType::NotFound,
            CallError::Invalid { .. } => ProblemType::Invalid,
            CallError::Conflict { conflict, .. } => match conflict {
                Conflict::VolumeExists | Conflict::Redirected(_) => ProblemType::VolumeExists,
                Conflict::KeyReused => ProblemType::KeyReused,
                Conflict::Attached(sessions) => {
                    let (kind, force) = (ProblemType::VolumeAttached, "true ends the sessions");
                    if sessions == 0 {
                        // The leader names the single writer that holds the volume.
                        let held = Self::forcible(kind, detail, "force", force);
                        return held.because(ProblemReason::WriterHolds);
                    }
                    let sessions = nbd_api::human::counted(sessions.into(), "session");
                    let detail = format!("the volume has {sessions} of clients");
                    return Self::forcible(kind, detail, "force", force);
                }
                Conflict::Shrinks(size) => {
                    let size = ByteSize::new(size);
                    let detail = format!("the volume has {size:#} and would become smaller");
                    let force = "true shrinks the volume; data beyond the new size is lost";
                    return Self::forcible(ProblemType::VolumeShrinks, detail, "/force", force);
                }
                Conflict::HasSnapshots => {
                    let (kind, effect) = (ProblemType::VolumeHasSnapshots, "true deletes them too");
                    return Self::forcible(kind, detail, "with_snapshots", effect);
                }
                Conflict::SnapshotAttached => {
                    let force = "true ends the sessions";
                    return Self::forcible(ProblemType::SnapshotAttached, detail, "force", force);
                }
                Conflict::HasClones => {
                    let kind = ProblemType::SnapshotHasClones;
                    let effect = "true hides a snapshot now, and frees it with its last clone";
                    return Self::forcible(kind, detail, "when_unused", effect);
                }
                Conflict::SnapshotExists => ProblemType::SnapshotExists,
                Conflict::UpgradeRequired => ProblemType::UpgradeRequired,
                Conflict::LimitReached => ProblemType::LimitReached,
                Conflict::Other => ProblemType::Conflict,
            },
        };
        Self::new(kind, detail)
    }
}

impl From<nbd_ca::Error> for ErrorResponse {
    fn from(error: nbd_ca::Error) -> Self {
        use nbd_ca::Error as E;
        let kind = match error {
            // The parser's own message could quote the request, which may be a key sent by mistake.
            E::InvalidRequest(_) => {
                return Self::invalid(
                    "/request",
                    "is no certificate signing request in PEM format",
                );
            }
            E::InvalidName { .. } => ProblemType::Invalid,
            E::Unknown(_)
            | E::UnknownKey
            | E::Revoked(_)
            | E::NotRenewable { .. }
            | E::Uninvited(_) => ProblemType::Forbidden,
            E::SimilarName { .. }
            | E::NameTaken { .. }
            | E::OtherProject(_)
            | E::ChangeInProgress
            | E::Refused(_) => ProblemType::Conflict,
            E::NotReplaced { .. } => ProblemType::NameTaken,
            _ => {
                tracing::error!(%error, "the CA cannot sign");
                return Self::unavailable("the CA cannot sign: see the log of the control API");
            }
        };
        Self::new(kind, error.to_string())
    }
}

/// The status code and title of a problem type.
pub(crate) const fn code_and_title(kind: ProblemType) -> (u16, &'static str) {
    match kind {
        ProblemType::Malformed => (400, "The request is malformed"),
        ProblemType::Unauthorized => (401, "A token is needed"),
        ProblemType::Forbidden => (403, "This is not allowed"),
        ProblemType::TlsRequired => (403, "TLS is needed"),
        ProblemType::NotFound => (404, "Not found"),
        ProblemType::MethodNotAllowed => (405, "Method not allowed"),
        ProblemType::VolumeExists => (409, "The volume exists already"),
        ProblemType::VolumeAttached => (409, "The volume is attached"),
        ProblemType::VolumeShrinks => (409, "The volume would become smaller"),
        ProblemType::VolumeHasSnapshots => (409, "The volume has snapshots"),
        ProblemType::NameTaken => (409, "The name is taken"),
        ProblemType::SnapshotExists => (409, "The snapshot exists already"),
        ProblemType::SnapshotAttached => (409, "The snapshot is attached"),
        ProblemType::SnapshotHasClones => (409, "Clones need the snapshot"),
        ProblemType::UpgradeRequired => (409, "The cluster needs an upgrade"),
        ProblemType::LimitReached => (409, "A limit is reached"),
        ProblemType::Conflict => (409, "The current state does not allow this"),
        ProblemType::TooLarge => (413, "The request is too large"),
        ProblemType::UnsupportedMediaType => (415, "The request is not JSON"),
        ProblemType::Invalid => (422, "Values are out of bounds"),
        ProblemType::KeyReused => (422, "The idempotency key was already used"),
        ProblemType::TooManyRequests => (429, "Too many requests"),
        ProblemType::Unavailable => (503, "A part of the cluster does not answer"),
        ProblemType::Internal | ProblemType::Other => (500, "Internal error in the control API"),
    }
}

/// The error for a reply that lacks a required field.
pub(crate) fn incomplete(shard: ShardId) -> ErrorResponse {
    let reason = "the reply is incomplete".to_owned();
    CallError::Unavailable { shard, reason }.into()
}

/// Fails if all queried shards are unreachable. An empty list would wrongly suggest that no items
/// exist.
pub(crate) fn require_any_shard(asked: usize, missing: &[u32]) -> Result<(), ErrorResponse> {
    if asked > 0 && missing.len() >= asked {
        return Err(ErrorResponse::unavailable("none of the queried shards answers"));
    }
    Ok(())
}

/// Cuts `text` after `chars_max` characters, and marks the cut.
pub(crate) fn shortened(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attached_clients_get_the_advice_to_detach() {
        let detail = |sessions| {
            let (message, conflict) = ("any words".to_owned(), Conflict::Attached(sessions));
            ErrorResponse::from(CallError::Conflict { message, conflict }).without_force().0.detail
        };
        assert_eq!(detail(2), "the volume has 2 sessions of clients: detach them first");
        assert_eq!(detail(0), "any words");
    }
}
