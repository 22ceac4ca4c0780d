//! Which servers get the secret of a token. Each server is a mock with a real certificate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::routing::{get, post};
use axum::{Json, Router};
use nbd_api::enrolment::{CreateInvitation, InvitationKind};
use nbd_ca::Authority;
use nbd_service::Shutdown;
use nbd_service::http::serve_http;

use super::*;

/// Joins cluster 0 at a server with the TLS directory `serving`, which lists the CAs of the
/// clusters `listed`. Returns whether the secret has arrived, and the error.
fn join(serving: &str, listed: &[usize], ahead: Duration) -> (bool, String) {
    let (dir, [nbd, api]) = (tempfile::tempdir().unwrap(), ["a:1", "a:2"].map(String::from));
    let machine = NewMachine {
        name: "a".into(),
        hosts: vec!["127.0.0.1".into()],
        nbd,
        api,
        level_max: 7,
        data_directory: None,
    };
    let found = |name| Authority::found(&dir.path().join(name), "prod", &machine).unwrap();
    let mut records = ["0", "1"].map(|name| found(name).shared_copy().unwrap().unwrap());
    let certificates = listed.iter().flat_map(|at| records[*at].ca_certificates()).collect();
    let ca = PublicCa { certificates, time: Timestamp::now() + ahead };
    let has_arrived = Arc::new(AtomicBool::new(false));
    let noted = Arc::clone(&has_arrived);
    let refuse = async move |_body: String| {
        noted.store(true, Ordering::SeqCst);
        axum::http::StatusCode::FORBIDDEN
    };
    let router = Router::new()
        .route("/api/v1/ca", get(async move || Json(ca)))
        .route("/api/v1/enrol", post(refuse));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (kind, addresses) =
        (InvitationKind::Machine, vec![listener.local_addr().unwrap().to_string()]);
    let tls = Tls::open(&dir.path().join(serving)).unwrap();
    let _server = {
        let _context = runtime.enter();
        nbd_service::tasks::spawn(serve_http(listener, router, Some(tls), Shutdown::new().token()))
    };

    let wish = CreateInvitation {
        kind,
        name: None,
        project: None,
        seconds: None,
        uses: None,
        replace: false,
    };
    let token = JoinToken { kind, cluster_id: [1; 16], addresses, pin: [0; 32], secret: [2; 32] };
    let token = records[0].invite(&wish, token).unwrap().token.0.parse().unwrap();
    match enrol(&token, Vec::new(), None) {
        Err(EnrolError::Denied(why)) => (has_arrived.load(Ordering::SeqCst), why),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_control_api_of_the_pinned_ca_gets_the_secret() {
    let arrives = |serving, listed| join(serving, listed, Duration::ZERO).0;
    assert!(arrives("0/control", &[1, 0][..]));
    assert!(!arrives("1/control", &[1]) && !arrives("1/control", &[0]));
    for (serving, fault) in
        [("0/balancer", Fault::SecretToAnyRole), ("1/control", Fault::PinCoversAllCas)]
    {
        assert!(!arrives(serving, &[0, 1]), "{serving}");
        nbd_planted::plant(Some(fault));
        assert!(arrives(serving, &[0, 1]), "the check misses {fault:?}");
        nbd_planted::plant(None);
    }
}

#[test]
fn a_late_clock_is_named_before_the_invitation_is_used() {
    let (has_arrived, why) = join("0/control", &[0], Duration::from_secs(7200));
    assert!(!has_arrived && why.matches("shows 2").count() == 2, "{why}");
}
