//! Errors as problem details (RFC 9457), with the media type `application/problem+json`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Media type of a [`Problem`].
pub const MEDIA_TYPE: &str = "application/problem+json";

/// The machine-readable type of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum ProblemType {
    /// 400: invalid JSON, an unknown field or parameter, or an invalid cursor.
    #[serde(rename = "/problems/malformed")]
    Malformed,
    /// 401: the token is missing or unknown.
    #[serde(rename = "/problems/unauthorized")]
    Unauthorized,
    /// 403: the token, origin or host name does not permit the request.
    #[serde(rename = "/problems/forbidden")]
    Forbidden,
    /// 403: the request needs HTTPS, or a certificate with other rights.
    #[serde(rename = "/problems/tls-required")]
    TlsRequired,
    /// 404: the resource does not exist.
    #[serde(rename = "/problems/not-found")]
    NotFound,
    /// 405: the resource does not support the HTTP method.
    #[serde(rename = "/problems/method-not-allowed")]
    MethodNotAllowed,
    /// 409: a volume with this name already exists.
    #[serde(rename = "/problems/volume-exists")]
    VolumeExists,
    /// 409: clients are attached.
    #[serde(rename = "/problems/volume-attached")]
    VolumeAttached,
    /// 409: the volume would shrink.
    #[serde(rename = "/problems/volume-shrinks")]
    VolumeShrinks,
    /// 409: the volume has snapshots.
    #[serde(rename = "/problems/volume-has-snapshots")]
    VolumeHasSnapshots,
    /// 409: the volume already has a snapshot with this name.
    #[serde(rename = "/problems/snapshot-exists")]
    SnapshotExists,
    /// 409: clients are attached to the snapshot.
    #[serde(rename = "/problems/snapshot-attached")]
    SnapshotAttached,
    /// 409: clones read from the snapshot.
    #[serde(rename = "/problems/snapshot-has-clones")]
    SnapshotHasClones,
    /// 409: the request needs a higher format level.
    #[serde(rename = "/problems/upgrade-required")]
    UpgradeRequired,
    /// 409: a project's quota, or the limit on volumes or snapshots, is reached.
    #[serde(rename = "/problems/limit-reached")]
    LimitReached,
    /// 409: another machine, client or admin has this name.
    #[serde(rename = "/problems/name-taken")]
    NameTaken,
    /// 409: the current state does not allow the request.
    #[serde(rename = "/problems/conflict")]
    Conflict,
    /// 413: the request body is too large.
    #[serde(rename = "/problems/too-large")]
    TooLarge,
    /// 415: the content type is not JSON.
    #[serde(rename = "/problems/unsupported-media-type")]
    UnsupportedMediaType,
    /// 422: invalid values, which are listed in `errors`.
    #[serde(rename = "/problems/invalid")]
    Invalid,
    /// 422: the idempotency key was already used for a different request.
    #[serde(rename = "/problems/key-reused")]
    KeyReused,
    /// 429: too many requests to join. Retry after a second.
    #[serde(rename = "/problems/too-many-requests")]
    TooManyRequests,
    /// 503: the shard has no reachable majority. Retry after the time in `Retry-After`.
    #[serde(rename = "/problems/unavailable")]
    Unavailable,
    /// 500: a bug in the service.
    #[serde(rename = "/problems/internal")]
    Internal,
    /// A problem type that this version does not know.
    #[serde(other, rename = "about:blank")]
    Other,
}

/// An error response (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// The machine-readable problem type.
    #[serde(rename = "type")]
    pub kind: ProblemType,
    /// A human-readable summary of the problem type.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// What went wrong in this request, and how to fix it.
    pub detail: String,
    /// One entry for each invalid field or parameter.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldProblem>,
    /// Tells apart the problems of one type that need different reactions. Absent for most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ProblemReason>,
}

/// The machine-readable cause of a problem, within its type. Later versions can add reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemReason {
    /// `not-found`: the API has no such path. It may be of an earlier release.
    UnknownPath,
    /// `forbidden`: the request goes beyond the token's project.
    OutsideProject,
    /// `forbidden`: an admin of the cluster has set a lower limit.
    AdminLimit,
    /// `volume-attached`: no client is attached, but a single writer holds the volume.
    WriterHolds,
    /// A reason that this version does not know.
    #[serde(other)]
    Other,
}

impl Problem {
    /// The field `reason`. Earlier releases lack it, so the words of their `detail` stand for it.
    #[must_use]
    pub fn reason(&self) -> Option<ProblemReason> {
        use ProblemReason::{AdminLimit, OutsideProject, UnknownPath, WriterHolds};
        let earlier = [
            (ProblemType::NotFound, "unknown path: ", UnknownPath),
            (ProblemType::Forbidden, "the token is only for the project ", OutsideProject),
            (ProblemType::Forbidden, "the cluster's admin has limited this volume ", AdminLimit),
            (ProblemType::VolumeAttached, "a single writer holds the volume", WriterHolds),
        ];
        self.reason.or_else(|| {
            let mut earlier = earlier.into_iter();
            Some(
                earlier
                    .find(|(kind, start, _)| *kind == self.kind && self.detail.starts_with(start))?
                    .2,
            )
        })
    }
}

/// An invalid field or parameter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FieldProblem {
    /// A JSON pointer into the body (`/labels/tier`), or the name of a parameter.
    #[schema(example = "/size")]
    pub field: String,
    /// Why the value is invalid, and which values are allowed.
    pub detail: String,
}
