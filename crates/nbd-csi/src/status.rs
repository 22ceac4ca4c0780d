//! The gRPC code for each error.
//!
//! Kubernetes takes `NOT_FOUND` as final, so only the cluster's own word leads to that code.

use nbd_api::{ProblemReason, ProblemType};
use nbd_attach::DialError;
use nbd_model::writer::WriterRefusal;
use tonic::{Code, Status};

pub(crate) fn of_api(error: nbd_api_client::Error) -> Status {
    if error.problem_reason() == Some(ProblemReason::UnknownPath) {
        return Status::unavailable("the control API does not know this request: upgrade it");
    }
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
        // The cluster's own advice is meant for users of `nbdctl attach`.
        if let Some(WriterRefusal::OtherWriter { silent }) =
            error.refusal().and_then(WriterRefusal::of)
        {
            let advice = match silent {
                Some(holder) => format!(
                    "{holder} does not answer, but may return; its right ends after the writer \
                     timeout"
                ),
                None => "stop the pod that uses the claim there; `kubectl describe pvc` names the \
                         pod, and `nbdctl session list` the machine"
                    .to_owned(),
            };
            return Status::failed_precondition(format!(
                "volume {volume:?} waits for its writer on another machine: {advice}"
            ));
        }
        let code = match &error {
            Error::Attach(Attach::Dial(DialError::NoVolume)) => Code::NotFound,
            Error::NoManager
            | Error::Attach(
                Attach::Dial(DialError::Unavailable(_) | DialError::NotReady(_))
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

#[cfg(test)]
mod tests {
    use nbd_api_client::{Client, requests};
    use nbd_model::writer::SINGLE_WRITER_START;
    use nbd_testkit::{ScriptedReply as Reply, ScriptedServer};

    use super::*;

    fn status_after(reply: Reply) -> Status {
        let server = ScriptedServer::start([reply]);
        let client = Client::new(server.url.parse().unwrap(), None, None).unwrap();
        of_api(client.send(&requests::delete_volume("db")).unwrap_err())
    }

    #[test]
    fn each_refusal_of_the_cluster_has_its_code() {
        for (http, kind, code) in [
            (400, "malformed", Code::InvalidArgument),
            (401, "unauthorized", Code::Unauthenticated),
            (403, "forbidden", Code::PermissionDenied),
            (403, "tls-required", Code::PermissionDenied),
            (404, "not-found", Code::NotFound),
            (409, "limit-reached", Code::ResourceExhausted),
            (409, "snapshot-exists", Code::AlreadyExists),
            (409, "volume-exists", Code::Aborted),
            (409, "volume-shrinks", Code::Aborted),
            (409, "volume-attached", Code::FailedPrecondition),
            (409, "of-a-later-release", Code::FailedPrecondition),
            (422, "invalid", Code::InvalidArgument),
            (422, "key-reused", Code::Aborted),
        ] {
            let status = status_after(Reply::problem(http, kind));
            assert_eq!((status.code(), status.message()), (code, kind));
        }
    }

    #[test]
    fn an_unknown_outcome_is_never_final() {
        for reply in [
            Reply::problem(500, "internal"),
            Reply::problem(503, "unavailable"),
            Reply::new(404, "from a proxy"),
            Reply::new(409, "from a proxy"),
            Reply::default(),
        ] {
            let status = status_after(reply);
            assert_eq!(status.code(), Code::Unavailable, "{status}");
        }
    }

    #[test]
    fn a_pod_that_waits_for_another_machine_gets_advice_for_kubernetes() {
        for (detail, part) in [
            ("detach that client, or attach VOLUME@ro", "kubectl describe pvc"),
            ("10.0.0.7 does not answer, but may return; attach VOLUME@ro", "10.0.0.7"),
        ] {
            let status =
                of_mount("db")(DialError::Refused([SINGLE_WRITER_START, detail].concat()).into());
            assert!(status.message().contains(part) && !status.message().contains('@'), "{status}");
        }
    }

    #[test]
    fn a_failed_mount_names_the_volume_and_has_its_code() {
        use nbd_mount::Error;
        let cause = std::io::Error::other("broken");
        for (error, code) in [
            (DialError::NoVolume.into(), Code::NotFound),
            (DialError::Unavailable("no leader".into()).into(), Code::Unavailable),
            (DialError::Refused("another writer".into()).into(), Code::FailedPrecondition),
            (Error::NoManager, Code::Unavailable),
            (Error::Occupied("/mnt".into()), Code::AlreadyExists),
            (Error::UnknownData, Code::FailedPrecondition),
            (Error::File { path: "/mnt".into(), cause }, Code::Internal),
        ] {
            let message = format!("volume \"db\": {error}");
            let status = of_mount("db")(error);
            assert_eq!((status.code(), status.message()), (code, message.as_str()));
        }
    }
}
