//! The gRPC code for each error.
//!
//! Kubernetes takes `NOT_FOUND` as final, so only the cluster's own word leads to that code.

use nbd_api::ProblemType;
use nbd_attach::DialError;
use tonic::{Code, Status};

pub(crate) fn of_api(error: nbd_api_client::Error) -> Status {
    let code = match error.problem_type() {
        Some(ProblemType::NotFound) => Code::NotFound,
        Some(ProblemType::Invalid | ProblemType::Malformed) => Code::InvalidArgument,
        Some(ProblemType::Unauthorized) => Code::Unauthenticated,
        Some(ProblemType::Forbidden | ProblemType::TlsRequired) => Code::PermissionDenied,
        Some(ProblemType::LimitReached) => Code::ResourceExhausted,
        Some(ProblemType::SnapshotExists) => Code::AlreadyExists,
        // The volume has changed since this call read it. The next attempt sees the change.
        Some(ProblemType::VolumeExists | ProblemType::KeyReused | ProblemType::VolumeShrinks) => {
            Code::Aborted
        }
        _ if error.problem().is_some_and(|it| it.status == 409) => Code::FailedPrecondition,
        // The change may have happened. After a final code, Kubernetes could forget the volume.
        _ => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}

pub(crate) fn of_mount(volume: &str) -> impl Fn(nbd_mount::Error) -> Status {
    use nbd_attach::Error as Attach;
    use nbd_mount::Error;
    move |error| {
        let code = match &error {
            Error::Attach(Attach::Dial(DialError::NoVolume)) => Code::NotFound,
            Error::NoManager
            | Error::Attach(
                Attach::Dial(DialError::Unavailable(_))
                | Attach::Disconnected(_)
                | Attach::Handover(_),
            ) => Code::Unavailable,
            Error::Occupied(_) => Code::AlreadyExists,
            Error::Program { .. }
            | Error::File { .. }
            | Error::Attach(Attach::Driver { .. } | Attach::File { .. }) => Code::Internal,
            _ => Code::FailedPrecondition,
        };
        Status::new(code, format!("volume {volume:?}: {error}"))
    }
}
