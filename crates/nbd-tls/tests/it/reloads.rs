//! Files that change while connections are open. Only a revocation may end a connection.

use std::fs;
use std::io::{Read as _, Seek as _};
use std::path::Path;
use std::sync::Arc;

use nbd_ca::{BALANCER, Validity};
use nbd_planted::{Fault, plant};
use nbd_tls::files::{CA_CERT, CA_CRL, POLICY, SERVER_CERT, SERVER_KEY};
use nbd_tls::{Mode, Reason, Refusal, Tls};
use tokio::io::Interest;
use tokio::time::timeout;

use crate::support::{Ca, DEADLINE, attach, copy, pair, works};

const FILES: [&str; 5] = [CA_CERT, CA_CRL, SERVER_CERT, SERVER_KEY, POLICY];

/// What a reload may not change by mistake.
fn state(tls: &Tls) -> impl PartialEq + std::fmt::Debug + use<> {
    (tls.certificate(), tls.ca_certificates(), tls.policy())
}

/// Damages each file in several ways. Returns whether an open connection has survived.
async fn connection_survives_bad_files() -> bool {
    let ca = Ca::new();
    let (dir, client) = (ca.dir(BALANCER), ca.client("alice"));
    let revoked = ca.client("bob");
    ca.authority.revoke("bob").unwrap();
    fs::write(dir.join(POLICY), "nodes = 'allow'").unwrap();
    let server = ca.process(BALANCER);
    let (before, mut open) = (state(&server), pair(&server, &client).await);
    for file in FILES {
        let good = fs::read(dir.join(file)).unwrap();
        for bad in [None, Some(&[][..]), Some(&good[..good.len() / 2]), Some(b"\xff\xfe junk")] {
            bad.map_or_else(|| fs::remove_file(dir.join(file)), |it| fs::write(dir.join(file), it))
                .unwrap();
            let problems = server.reload();
            let is_optional = file == CA_CRL && bad.is_none();
            assert!(is_optional || problems[0].path.ends_with(file), "{file}: {problems:?}");
            assert_eq!(state(&server), before, "{file}");
            assert!(works(&mut pair(&server, &client).await).await);
            assert_eq!(attach(&server, &revoked).await.0.unwrap_err().reason, Reason::Revoked);
        }
        fs::write(dir.join(file), good).unwrap();
        assert_eq!(server.reload(), []);
    }
    works(&mut open).await
}

#[tokio::test]
async fn a_bad_file_changes_nothing() {
    assert!(connection_survives_bad_files().await);
    plant(Some(Fault::ReloadDisconnects));
    assert!(!connection_survives_bad_files().await, "the test misses the planted fault");
}

#[test]
fn an_invalid_certificate_replaces_only_an_invalid_one_and_is_logged_once() {
    let mut log = Arc::new(tempfile::tempfile().unwrap());
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::clone(&log)).finish();
    // With only one subscriber, tracing asks the thread that first reaches a log line whether the
    // line is wanted. The thread of another test would turn it off for this test too.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _guard = tracing::subscriber::set_default(subscriber);
    let (ca, other) = (Ca::new(), Ca::new());
    let dir = ca.copy_of(BALANCER);
    let server = Tls::open(dir.path()).unwrap();
    let before = state(&server);
    ca.authority.renew(&[BALANCER], &[], Some(Validity::expired())).unwrap();
    for (source, expected) in [(&other, "foreign CA"), (&ca, "has expired")] {
        for file in [SERVER_CERT, SERVER_KEY] {
            copy(file, &source.dir(BALANCER), dir.path());
        }
        for _ in 0..3 {
            assert!(server.reload()[0].reason.contains(expected));
        }
        assert_eq!(state(&server), before);
        let mut text = String::new();
        log.rewind().and_then(|()| log.read_to_string(&mut text)).unwrap();
        assert_eq!(text.matches(expected).count(), 1, "{text}");
    }
    // A process starts with an expired certificate, and finds the next one.
    let server = ca.process(BALANCER);
    assert_eq!(server.defect(), Some(Reason::Expired));
    ca.authority.renew(&[BALANCER], &[], Some(Validity::default())).unwrap();
    assert_eq!((server.reload(), server.defect()), (Vec::new(), None));
}

#[test]
fn every_mixture_of_two_directories_leaves_a_valid_certificate() {
    let (old, new) = (Ca::new(), Ca::new());
    for mixture in 0..1_u32 << FILES.len() {
        let dir = old.copy_of(BALANCER);
        let server = Tls::open(dir.path()).unwrap();
        for first in [true, false] {
            for (bit, file) in FILES.iter().enumerate() {
                if (mixture >> bit & 1 == 1) == first {
                    copy(file, &new.dir(BALANCER), dir.path());
                }
            }
            server.reload();
            assert_eq!(server.defect(), None, "{mixture:05b}");
        }
        assert_eq!(state(&server), state(&new.process(BALANCER)));
    }
}

#[tokio::test]
async fn the_ca_changes_under_open_connections_and_each_ca_can_revoke() {
    let ca = Ca::new();
    let (server, alice, early) = (ca.process(BALANCER), ca.client("alice"), ca.client("early"));
    let mut open = pair(&server, &alice).await;
    ca.authority.add_next().unwrap();
    ca.authority.renew(&[BALANCER, "n1", "control"], &[], None).unwrap();
    let late = ca.client("late");
    for tls in [&server, &alice, &early] {
        assert_eq!(tls.reload(), []);
    }
    for (name, client) in [("early", &early), ("late", &late)] {
        let mut connection = pair(&server, client).await;
        ca.authority.revoke(name).unwrap();
        server.reload();
        assert!(!works(&mut connection).await, "{name}");
    }
    ca.authority.renew(&["alice"], &[], None).unwrap();
    ca.authority.retire_old().unwrap();
    assert_eq!((server.reload(), server.ca_certificates().len()), (Vec::new(), 1));
    assert_eq!(attach(&server, &alice).await.0.unwrap_err().reason, Reason::ForeignCa);
    alice.reload();
    assert!(works(&mut pair(&server, &alice).await).await && works(&mut open).await);
}

/// Returns whether the connection of a revoked client still works.
async fn connection_survives_revocation() -> bool {
    let ca = Ca::new();
    let (server, alice, bob) = (ca.process(BALANCER), ca.client("alice"), ca.client("bob"));
    let (mut kept, mut revoked) = (pair(&server, &alice).await, pair(&server, &bob).await);
    // Closed connections make the list of streams drop entries.
    for _ in 0..10 {
        pair(&server, &alice).await;
    }
    ca.authority.revoke("bob").unwrap();
    server.reload();
    assert!(works(&mut kept).await);
    works(&mut revoked).await
}

#[tokio::test]
async fn a_revocation_closes_only_the_connections_of_its_certificate() {
    assert!(!connection_survives_revocation().await);
    plant(Some(Fault::RevokedStaysConnected));
    assert!(connection_survives_revocation().await, "the test misses the planted fault");
}

#[tokio::test]
async fn following_finds_changes_and_wakes_a_waiting_stream() {
    let ca = Ca::new();
    let server = ca.process(BALANCER);
    let (stream, _client) = pair(&server, &ca.client("alice")).await;
    let (mut changes, revoked) =
        (server.changes(), server.revoked(stream.peer_certificate().unwrap()));
    tokio::spawn(server.follow());
    ca.authority.revoke("alice").unwrap();
    fs::write(server.dir().join(POLICY), "clients = 'allow'").unwrap();
    let error = timeout(DEADLINE, stream.ready(Interest::PRIORITY)).await.unwrap().unwrap_err();
    assert_eq!(Refusal::of(&error).unwrap().reason, Reason::Revoked);
    timeout(DEADLINE, async { tokio::join!(revoked, changes.changed()) }).await.unwrap();
    assert_eq!(server.policy().clients, Mode::Allow);
}

fn rewrite(file: &Path, change: impl FnOnce(String) -> String) {
    fs::write(file, change(fs::read_to_string(file).unwrap())).unwrap();
}

#[test]
fn files_with_a_bom_with_crlf_or_with_a_second_key_work() {
    let ca = Ca::new();
    let (dir, before) = (ca.dir(BALANCER), state(&ca.process(BALANCER)));
    let other_key = fs::read_to_string(ca.dir("n1").join(SERVER_KEY)).unwrap();
    rewrite(&dir.join(SERVER_KEY), |key| other_key + &key);
    for file in FILES {
        rewrite(&dir.join(file), |text| format!("\u{feff}{}", text.replace('\n', "\r\n")));
    }
    assert_eq!(state(&ca.process(BALANCER)), before);
}

#[test]
fn errors_name_the_file_and_never_quote_a_key() {
    let ca = Ca::new();
    let key = fs::read_to_string(ca.dir("n1").join(SERVER_KEY)).unwrap();
    let secret = &key.lines().nth(2).unwrap()[..16];
    for file in FILES {
        for text in [key.clone(), key.replace('\n', ""), key[40..].to_owned()] {
            let dir = ca.copy_of(BALANCER);
            fs::write(dir.path().join(file), text).unwrap();
            let error = Tls::open(dir.path()).unwrap_err().to_string();
            assert!(error.contains(file) && !error.contains(secret), "{error}");
        }
    }
    assert!(!format!("{:?}", ca.process("n1").changes()).contains(secret));
}
