//! Who may connect, and the reason that each side reports otherwise.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nbd_ca::{BALANCER, CONTROL, Validity};
use nbd_tls::files::{CA_CERT, HTTP_CERT, HTTP_KEY, SERVER_CERT, SERVER_KEY};
use nbd_tls::{Port, Protocol, Reason, Role, Tls, any_node_dns_name, node_dns_name};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, NamedGroup, RootCertStore, SupportedCipherSuite};
use tokio::io::AsyncWriteExt as _;

use crate::support::{Ca, attach, copy, handshake, pair, sockets};

#[tokio::test]
async fn both_sides_learn_the_identity_of_their_peer() {
    let ca = Ca::new();
    let (server, client) = pair(&ca.process("n1"), &ca.client("alice")).await;
    let issued = ca.authority.list().unwrap();
    for (stream, role, name) in [(server, Role::Client, "alice"), (client, Role::Node, "n1")] {
        let peer = stream.peer().unwrap();
        let serial = &issued.iter().find(|it| it.name == name).unwrap().serial;
        assert_eq!((peer.role, peer.name.as_str(), &peer.serial), (role, name, serial));
    }
}

#[tokio::test]
async fn both_sides_name_the_reason_of_a_refusal() {
    let (ca, other) = (Ca::new(), Ca::new());
    let foreign = other.client("foreign");
    copy(CA_CERT, &ca.dir(BALANCER), foreign.dir());
    let anonymous = tempfile::tempdir().unwrap();
    copy(CA_CERT, &ca.dir(BALANCER), anonymous.path());
    let revoked = ca.client("revoked");
    ca.authority.revoke("revoked").unwrap();
    let server = ca.process(BALANCER);
    for (client, reason, name) in [
        (Tls::open_client(foreign.dir()).unwrap(), Reason::ForeignCa, Some("foreign")),
        (ca.issue("expired", Validity::expired()), Reason::Expired, Some("expired")),
        (revoked, Reason::Revoked, Some("revoked")),
        (Tls::open_client(anonymous.path()).unwrap(), Reason::NoCertificate, None),
        (ca.process("n1"), Reason::NoRights, Some("n1")),
    ] {
        let (refusing, refused) = attach(&server, &client).await;
        let (refusing, refused) = (refusing.unwrap_err(), refused.unwrap_err());
        assert_eq!((refusing.reason, refusing.by_peer), (reason, false), "{refusing}");
        assert_eq!(refusing.peer.as_ref().map(|peer| peer.name.as_str()), name);
        assert_eq!((refused.reason, refused.by_peer), (reason, true), "{refused}");
    }
}

#[tokio::test]
async fn a_client_verifies_the_server() {
    let (ca, other) = (Ca::new(), Ca::new());
    let (control, client) = (ca.process(CONTROL), ca.client("alice"));
    ca.authority.revoke(CONTROL).unwrap();
    client.reload();
    for (server, name, reason) in [
        (other.process(BALANCER), "localhost", Reason::ForeignCa),
        (control, "localhost", Reason::Revoked),
        (ca.process(BALANCER), "192.0.2.1", Reason::WrongName),
        (ca.process(BALANCER), "not a name", Reason::WrongName),
        // Only the certificate of a process is valid for a server.
        (ca.client("bob"), "localhost", Reason::BadCertificate),
    ] {
        let (accepted, refusal) =
            handshake((&server, Port::Nbd), (&client, name, Protocol::Nbd)).await;
        let refusal = refusal.unwrap_err();
        assert_eq!((refusal.reason, refusal.by_peer), (reason, false), "{refusal}");
        accepted.unwrap_err();
    }
}

#[tokio::test]
async fn a_node_is_verified_by_name_and_alpn_selects_the_protocol() {
    let ca = Ca::new();
    let (node, caller) = (ca.process("n1"), ca.process(BALANCER));
    let call = async |name: String, protocol| {
        handshake((&node, Port::Node), (&caller, &name, protocol)).await
    };
    for (name, protocol) in [
        (node_dns_name("N1", "demo"), Protocol::Grpc),
        (any_node_dns_name("demo"), Protocol::Relay),
    ] {
        let (server, client) = call(name, protocol).await;
        assert_eq!([server, client].map(|end| end.unwrap().protocol()), [Some(protocol); 2]);
    }
    let (_, client) = call(node_dns_name("n2", "demo"), Protocol::Grpc).await;
    assert_eq!(client.unwrap_err().reason, Reason::WrongName);
    let (server, _) = call(any_node_dns_name("demo"), Protocol::Http).await;
    assert_eq!(server.unwrap_err().reason, Reason::Protocol);
}

#[tokio::test]
async fn https_needs_no_client_certificate_and_selects_its_own_by_name() {
    let (ca, public) = (Ca::for_host("control.example"), Ca::for_host("console.example"));
    for (from, to) in [(SERVER_CERT, HTTP_CERT), (SERVER_KEY, HTTP_KEY)] {
        fs::copy(public.dir(BALANCER).join(from), ca.dir(CONTROL).join(to)).unwrap();
    }
    let server = ca.process(CONTROL);
    for (trusted, name, owner) in
        [(&ca, "control.example", CONTROL), (&public, "console.example", BALANCER)]
    {
        let dir = tempfile::tempdir().unwrap();
        copy(CA_CERT, &trusted.dir(CONTROL), dir.path());
        let client = Tls::open_client(dir.path()).unwrap();
        let (accepted, connected) =
            handshake((&server, Port::Http), (&client, name, Protocol::Http)).await;
        assert_eq!(accepted.unwrap().peer(), None);
        assert_eq!(connected.unwrap().peer().unwrap().name, owner);
    }
    let system = (&Tls::system(), "control.example", Protocol::Http);
    let (_, connected) = handshake((&server, Port::Http), system).await;
    assert_eq!(connected.unwrap_err().reason, Reason::ForeignCa);
}

// Bug: when the public certificate expired, no process could renew its own, and nbdctl failed.
#[tokio::test]
async fn an_expired_public_certificate_does_not_hide_the_one_of_the_cluster() {
    let (ca, public) = (Ca::for_host("control.example"), Ca::for_host("control.example"));
    let more_hosts = ["console.example".to_owned()];
    public.authority.renew(&[BALANCER], &more_hosts, Some(Validity::expired())).unwrap();
    for (from, to) in [(SERVER_CERT, HTTP_CERT), (SERVER_KEY, HTTP_KEY)] {
        fs::copy(public.dir(BALANCER).join(from), ca.dir(CONTROL).join(to)).unwrap();
    }
    let (server, node) = (ca.process(CONTROL), ca.process("n1"));
    let call = async |name| handshake((&server, Port::Http), (&node, name, Protocol::Http)).await.1;
    assert_eq!(call("control.example").await.unwrap().peer().unwrap().name, CONTROL);
    // No other certificate has this name, so the client gets the one that names the problem.
    assert_eq!(call("console.example").await.unwrap_err().reason, Reason::Expired);
}

/// A client with the default settings of rustls, after its handshake with a load balancer.
async fn handshake_of_default_client(
    version: &'static rustls::SupportedProtocolVersion,
) -> ClientConnection {
    let ca = Ca::new();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.dir(BALANCER).join(CA_CERT)).unwrap()).unwrap();
    #[expect(deprecated, reason = "the other provider, aws-lc, needs cmake to build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut client = ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
    let (near, far) = sockets().await;
    let negotiated = tokio::task::spawn_blocking(move || {
        let mut tcp = far.into_std()?;
        tcp.set_nonblocking(false)?;
        client.complete_io(&mut tcp).map(|_| client)
    });
    let _server = ca.process(BALANCER).accept(near, Port::Http).await.unwrap();
    negotiated.await.unwrap().unwrap()
}

// Bug: the server chose AES-GCM, so a device of nbd-client lost its connection after 2^24 replies.
// Method: so many records would take minutes, so compare the limit of the negotiated cipher.
#[tokio::test]
async fn a_tls_1_2_client_gets_a_cipher_whose_keys_do_not_run_out() {
    let client = handshake_of_default_client(&rustls::version::TLS12).await;
    let Some(SupportedCipherSuite::Tls12(suite)) = client.negotiated_cipher_suite() else {
        panic!("the client offers only TLS 1.2");
    };
    assert_eq!(suite.common.confidentiality_limit, u64::MAX, "{suite:?}");
}

// Bug: each handshake used P-384, which prolonged the pause of 200 clients in a failover.
#[tokio::test]
async fn the_server_selects_a_fast_key_exchange() {
    let client = handshake_of_default_client(&rustls::version::TLS13).await;
    let group = client.negotiated_key_exchange_group().unwrap().name();
    assert!(matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1), "{group:?}");
}

// Goal: the cache of verified certificates admits nothing that a full check refuses.
#[tokio::test]
async fn an_earlier_handshake_admits_no_certificate_that_is_invalid_now() {
    let (ca, other) = (Ca::new(), Ca::new());
    let directory = ca.copy_of(BALANCER);
    let server = Tls::open(directory.path()).unwrap();
    let refusal = async |client: &Tls| attach(&server, client).await.0.unwrap_err().reason;
    let (alice, bob) = (ca.client("alice"), ca.client("bob"));
    let validity = Validity::lasting(Duration::from_secs(5));
    let brief = ca.issue("brief", validity);
    for client in [&brief, &alice, &bob] {
        pair(&server, client).await;
    }

    let (_, connected) =
        handshake((&bob, Port::Node), (&server, "localhost", Protocol::Relay)).await;
    assert_eq!(connected.unwrap_err().reason, Reason::BadCertificate, "valid for a client only");

    let end = SystemTime::from(validity.not_after) + Duration::from_secs(1);
    tokio::time::sleep(end.duration_since(SystemTime::now()).unwrap_or_default()).await;
    assert_eq!(refusal(&brief).await, Reason::Expired);

    pair(&server, &alice).await;
    for file in [CA_CERT, SERVER_CERT, SERVER_KEY] {
        copy(file, &other.dir(BALANCER), directory.path());
    }
    copy(CA_CERT, &other.dir(BALANCER), alice.dir());
    server.reload();
    assert_eq!(refusal(&Tls::open_client(alice.dir()).unwrap()).await, Reason::ForeignCa);
}

#[tokio::test]
async fn peers_without_tls_are_told_apart() {
    let server = Ca::new().process(BALANCER);
    for (sent, reason) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], Reason::NotTls),
        (b"", Reason::Closed),
        (b"\x16\x03\x01\x02\x00half", Reason::Closed),
        (b"\x16\x03\x01\x00\x05\x01\x00\x00\x01x", Reason::Protocol),
    ] {
        let (near, mut far) = sockets().await;
        far.write_all(sent).await.unwrap();
        drop(far);
        assert_eq!(server.accept(near, Port::Nbd).await.unwrap_err().reason, reason, "{sent:?}");
    }
}

// The files are self-signed certificates from `openssl req -x509 -subj`, without their key.
#[test]
fn only_a_subject_with_one_known_organization_and_one_name_has_rights() {
    let identity = |file: &str| {
        let dir = tempfile::tempdir().unwrap();
        let subjects = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/subjects");
        fs::copy(subjects.join(format!("{file}.pem")), dir.path().join(CA_CERT)).unwrap();
        Tls::open_client(dir.path()).unwrap().ca_certificates().remove(0).identity
    };
    assert_eq!(identity("admin").to_string(), r#""ada" (role admin, serial 80ff)"#);
    for file in [
        "no-organization",
        "two-organizations",
        "other-organization",
        "empty-project",
        "admin-project",
    ] {
        assert_eq!(identity(file).role, Role::None, "{file}");
    }
    for file in ["no-name", "two-names", "line-break"] {
        let found = identity(file);
        assert_eq!((found.role, found.name.as_str()), (Role::None, ""), "{file}");
    }
}
