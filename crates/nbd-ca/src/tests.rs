//! Tests of the CA through its public calls. They inspect the files with another parser.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nbd_planted::{Fault, plant};
use rcgen::{CertificateParams, DnType, KeyPair};
use tempfile::TempDir;
use x509_parser::pem::Pem;
use x509_parser::prelude::{GeneralName, parse_x509_crl};

use crate::limits::RENEWALS_PER_DAY_MAX;
use crate::*;

fn setup() -> Setup {
    Setup {
        cluster: "demo".into(),
        nodes: vec![Node { name: "n1".into(), hosts: vec!["N1.example.".into()] }],
        hosts: vec!["lb.example".into(), "[::1]".into()],
        ..Setup::default()
    }
}

fn new_ca() -> (TempDir, Authority) {
    let dir = TempDir::new().unwrap();
    let ca = Authority::init(&dir.path().join("tls"), &setup()).unwrap();
    (dir, ca)
}

fn client(ca: &Authority, name: &str) -> Result<Certificate, Error> {
    ca.issue(Role::Client, name, &[], Validity::default())
}

fn text(ca: &Authority, name: &str, file: &str) -> String {
    fs::read_to_string(ca.directory(name).join(file)).unwrap()
}

fn blocks(text: &str) -> Vec<Pem> {
    Pem::iter_from_buffer(text.as_bytes()).map(Result::unwrap).collect()
}

/// The subject, the DNS names, and whether a server may use the certificate.
fn identity(certificate: &str) -> (String, Vec<String>, bool) {
    let pem = blocks(certificate).remove(0);
    let parsed = pem.parse_x509().unwrap();
    let alternatives = parsed.subject_alternative_name().unwrap();
    let names = alternatives.iter().flat_map(|it| &it.value.general_names).filter_map(|name| {
        if let GeneralName::DNSName(name) = name { Some((*name).to_owned()) } else { None }
    });
    let serves = parsed.extended_key_usage().unwrap().unwrap().value.server_auth;
    (parsed.subject().to_string(), names.collect(), serves)
}

fn serial(certificate: &str) -> String {
    blocks(certificate)[0].parse_x509().unwrap().raw_serial_as_string().replace(':', "")
}

fn is_trusted(certificate: &str, cas: &str) -> bool {
    let pem = blocks(certificate).remove(0);
    let parsed = pem.parse_x509().unwrap();
    let signed = |ca: &Pem| parsed.verify_signature(Some(ca.parse_x509().unwrap().public_key()));
    parsed.validity().is_valid() && blocks(cas).iter().any(|ca| signed(ca).is_ok())
}

fn revoked_serials(ca: &Authority, name: &str) -> Vec<String> {
    let pem = blocks(&text(ca, name, "ca-crl.pem")).remove(0);
    let (_, list) = parse_x509_crl(&pem.contents).unwrap();
    list.iter_revoked_certificates().map(|it| it.raw_serial_as_string().replace(':', "")).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn certificates_state_role_name_and_hosts() {
    let (_dir, ca) = new_ca();
    let (subject, names, serves) = identity(&text(&ca, "n1", "server-cert.pem"));
    assert_eq!((&*subject, serves), ("O=cinderblock:node, CN=n1", true));
    let internal = ["n1.node.demo.cinderblock.internal", "node.demo.cinderblock.internal"];
    assert_eq!(names, [["lb.example", "n1.example"], internal].concat());
    let shared = ["lb.example", "n1.example", "service.demo.cinderblock.internal"];
    assert_eq!(identity(&text(&ca, BALANCER, "server-cert.pem")).1, shared);

    let alice = client(&ca, "alice").unwrap();
    let certificate = text(&ca, "alice", "client-cert.pem");
    assert_eq!(identity(&certificate), ("O=cinderblock:client, CN=alice".into(), vec![], false));
    assert_eq!(serial(&certificate), alice.serial);
    assert!(is_trusted(&certificate, &text(&ca, CONTROL, "ca-cert.pem")));
}

#[test]
fn a_name_never_leaves_its_project() {
    let (_dir, ca) = new_ca();
    assert!(!text(&ca, "ca", "state.toml").contains("project"), "earlier releases refuse the key");
    let issue =
        |project: &str| ca.issue_in_project(project.parse().unwrap(), "web", <_>::default());
    issue("shop").unwrap();
    ca.renew(&[], &[], None).unwrap();
    let (subject, ..) = identity(&text(&ca, "web", "client-cert.pem"));
    assert_eq!(subject, "O=cinderblock:client:shop, CN=web");
    ca.revoke("web").unwrap();
    for other in [issue("billing"), client(&ca, "web")] {
        assert!(matches!(other, Err(Error::OtherProject(_))), "{other:?}");
    }
    issue("shop").unwrap();
}

#[test]
fn only_the_owner_can_read_keys() {
    let (dir, ca) = new_ca();
    client(&ca, "alice").unwrap();
    ca.install("alice", &dir.path().join("pki")).unwrap();
    assert_eq!(mode(&ca.path().join("ca")), 0o700);
    assert_eq!(mode(&ca.directory("n1").join("server-key.pem")), 0o600);
    assert_eq!(mode(&dir.path().join("pki/client-key.pem")), 0o600);
}

#[test]
fn a_ca_is_never_replaced() {
    let (dir, ca) = new_ca();
    let before = text(&ca, "n1", "ca-cert.pem");
    assert!(matches!(Authority::init(ca.path(), &setup()), Err(Error::Exists(_))));
    fs::rename(ca.path().join("ca"), dir.path().join("safe")).unwrap();
    assert!(matches!(Authority::init(ca.path(), &setup()), Err(Error::Exists(_))));
    assert!(matches!(Authority::open(ca.path()), Err(Error::Missing(_))));
    assert_eq!(text(&ca, "n1", "ca-cert.pem"), before);
}

#[test]
fn bad_names_are_refused_and_create_nothing() {
    let (dir, ca) = new_ca();
    for name in ["", "..", "../x", "a b", "a:b", "-a", "a..b", "CA", "zoë", &"a".repeat(65)] {
        assert!(matches!(client(&ca, name), Err(Error::InvalidName { .. })), "{name}");
    }
    assert!(matches!(client(&ca, "N1"), Err(Error::SimilarName { .. })));
    assert!(matches!(client(&ca, "n1"), Err(Error::NameTaken { role: Role::Node, .. })));
    assert_eq!(ca.list().unwrap().len(), 3);

    let other = dir.path().join("other");
    for host in ["lb:10809", "10.0.0.256", "n1.node.demo.cinderblock.internal", "a.*.b"] {
        let result = Authority::init(&other, &Setup { hosts: vec![host.into()], ..setup() });
        assert!(matches!(result, Err(Error::InvalidName { what: "host", .. })), "{host}");
    }
    assert!(!other.exists());
}

#[test]
fn concurrent_commands_lose_nothing() {
    let dir = TempDir::new().unwrap();
    let created = std::thread::scope(|scope| {
        let run = |number| {
            let created = Authority::init(dir.path(), &setup()).is_ok();
            let ca = Authority::open(dir.path()).unwrap();
            let name = format!("client-{number}");
            client(&ca, &name).unwrap();
            ca.revoke(&name).unwrap();
            created
        };
        let threads: Vec<_> = (0..4).map(|number| scope.spawn(move || run(number))).collect();
        threads.into_iter().map(|it| usize::from(it.join().unwrap())).sum::<usize>()
    });
    assert_eq!(created, 1);
    assert_eq!(revoked_serials(&Authority::open(dir.path()).unwrap(), "n1").len(), 4);
}

#[test]
fn renewal_replaces_expired_and_lost_files_and_keeps_the_policy() {
    let (_dir, ca) = new_ca();
    ca.renew(&["n1"], &[], Some(Validity::expired())).unwrap();
    let (old, cas) = (text(&ca, "n1", "server-cert.pem"), text(&ca, "n1", "ca-cert.pem"));
    assert!(!is_trusted(&old, &cas));
    fs::write(ca.directory(BALANCER).join("policy.toml"), "clients = 'allow'").unwrap();
    fs::remove_dir_all(ca.directory(CONTROL)).unwrap();

    assert_eq!(ca.renew(&[], &[], None).unwrap().len(), 3);
    let new = text(&ca, "n1", "server-cert.pem");
    assert!(is_trusted(&new, &cas));
    assert_eq!(identity(&new), identity(&old));
    assert_eq!(text(&ca, "n1", "policy.toml"), Policy::default().to_string());
    assert_eq!(text(&ca, CONTROL, "policy.toml"), "clients = 'allow'");
}

#[test]
fn revocation_covers_every_certificate_of_a_name() {
    let (_dir, ca) = new_ca();
    let first = serial(&text(&ca, "n1", "server-cert.pem"));
    let second = ca.renew(&["n1"], &[], None).unwrap().remove(0).serial;
    let request = RenewalRequest::new().unwrap();
    let third = serial(&ca.sign_renewal(&second, request.pem()).unwrap());

    ca.revoke(&first.to_uppercase()).unwrap();
    assert_eq!(revoked_serials(&ca, CONTROL), [&*first]);
    ca.revoke("n1").unwrap();
    assert_eq!(revoked_serials(&ca, BALANCER), [&*first, &second, &third]);
    assert!(matches!(ca.renew(&["n1"], &[], None), Err(Error::Revoked(_))));
    assert_eq!(ca.renew(&[], &[], None).unwrap().len(), 2);

    ca.issue(Role::Node, "n1", &[], Validity::default()).unwrap();
    assert!(matches!(ca.sign_renewal(&third, request.pem()), Err(Error::Revoked(_))));
}

/// Whether a request for another name, role and host gets the identity of its sender.
fn renewal_keeps_the_identity() -> bool {
    let (_dir, ca) = new_ca();
    let old = text(&ca, BALANCER, "server-cert.pem");
    let mut params = CertificateParams::new(["node.demo.cinderblock.internal".into()]).unwrap();
    params.distinguished_name.push(DnType::OrganizationName, "cinderblock:node");
    params.distinguished_name.push(DnType::CommonName, "n1");
    let request = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
    identity(&ca.sign_renewal(&serial(&old), &request).unwrap()) == identity(&old)
}

#[test]
fn a_request_cannot_change_the_identity() {
    assert!(renewal_keeps_the_identity());
    plant(Some(Fault::RenewalChangesName));
    assert!(!renewal_keeps_the_identity(), "the check misses the planted fault");
    plant(None);
}

#[test]
fn only_valid_certificates_of_processes_renew_themselves() {
    let (_dir, ca) = new_ca();
    let request = RenewalRequest::new().unwrap();
    let expired = ca.issue(Role::Node, "n2", &[], Validity::expired()).unwrap();
    for refused in [expired, client(&ca, "alice").unwrap()] {
        let result = ca.sign_renewal(&refused.serial, request.pem());
        assert!(matches!(result, Err(Error::NotRenewable { .. })), "{}", refused.name);
    }
    assert!(matches!(ca.sign_renewal("00", request.pem()), Err(Error::Unknown(_))));

    let old = text(&ca, "n1", "server-cert.pem");
    assert!(matches!(ca.sign_renewal(&serial(&old), "text"), Err(Error::InvalidRequest(_))));
    let new = ca.sign_renewal(&serial(&old), request.pem()).unwrap();
    assert!(request.install(&ca.directory("n1"), &old).is_err());
    request.install(&ca.directory("n1"), &new).unwrap();
    let key = KeyPair::from_pem(&text(&ca, "n1", "server-key.pem")).unwrap();
    assert!(signer::certifies(&text(&ca, "n1", "server-cert.pem"), &key));
}

#[test]
fn a_process_cannot_renew_in_a_loop() {
    let (_dir, ca) = new_ca();
    let (lock, mut record) = ca.lock().unwrap();
    let (signer, key) = (ca.signer(&record).unwrap(), KeyPair::generate().unwrap());
    for _ in 1..RENEWALS_PER_DAY_MAX {
        signer.certify("demo", &mut record.holders[0], &key, Validity::default()).unwrap();
    }
    record.save(&ca.ca_dir()).unwrap();
    drop(lock);
    let request = RenewalRequest::new().unwrap();
    let result = ca.sign_renewal(&record.holders[0].certificates[0].serial, request.pem());
    assert!(result.unwrap_err().to_string().contains("too often"));
}

#[test]
fn each_step_of_a_ca_change_trusts_the_certificates_of_the_step_before() {
    let (_dir, ca) = new_ca();
    let cas = || text(&ca, BALANCER, "ca-cert.pem");
    let (old_cas, old) = (cas(), text(&ca, "n1", "server-cert.pem"));
    assert!(matches!(ca.retire_old(), Err(Error::NoChange)));

    ca.add_next().unwrap();
    assert!(matches!(ca.add_next(), Err(Error::ChangeInProgress)));
    client(&ca, "alice").unwrap();
    assert!(is_trusted(&text(&ca, "alice", "client-cert.pem"), &old_cas));
    let both = cas();

    ca.renew(&["n1", BALANCER, CONTROL], &[], None).unwrap();
    let new = text(&ca, "n1", "server-cert.pem");
    assert!(is_trusted(&old, &both) && is_trusted(&new, &both) && !is_trusted(&new, &old_cas));
    assert!(matches!(ca.retire_old(), Err(Error::OldCaInUse(names)) if names == ["alice"]));

    ca.revoke("alice").unwrap();
    ca.retire_old().unwrap();
    assert!(is_trusted(&new, &cas()) && !is_trusted(&old, &cas()));
    assert_eq!(fs::read_dir(ca.path().join("ca")).unwrap().count(), 2);
}

// Bug: the revoked certificate hid the one that the node still used, and the node was locked out.
#[test]
fn the_old_ca_stays_for_a_name_whose_only_new_certificate_is_revoked() {
    let (_dir, ca) = new_ca();
    ca.add_next().unwrap();
    ca.renew(&[], &[], None).unwrap();
    ca.revoke(&serial(&text(&ca, "n1", "server-cert.pem"))).unwrap();
    assert!(matches!(ca.retire_old(), Err(Error::OldCaInUse(names)) if names == ["n1"]));
    ca.issue(Role::Node, "n1", &[], Validity::default()).unwrap();
    ca.retire_old().unwrap();
}

#[test]
fn damaged_files_are_named_without_their_content() {
    let (_dir, ca) = new_ca();
    let key = ca.path().join(format!("ca/key-{}.pem", ca.issuers().unwrap()[0].id));
    fs::copy(ca.directory("n1").join("server-key.pem"), &key).unwrap();
    assert!(client(&ca, "alice").unwrap_err().to_string().contains("does not match"));
    fs::copy(&key, ca.path().join("ca/state.toml")).unwrap();
    let message = ca.list().unwrap_err().to_string();
    assert!(message.contains("state.toml is damaged") && !message.contains("PRIVATE"), "{message}");
}
