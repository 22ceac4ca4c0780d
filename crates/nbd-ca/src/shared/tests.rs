//! Tests of a shared record. A variable stands for the cluster map; all files are real.

use std::path::Path;

use nbd_api::access::{RotationStep, TokenRole};
use nbd_api::enrolment::InvitationKind::{self, Admin, Client, Machine};
use nbd_api::enrolment::{CreateInvitation, Enrol, Enrolled, NewMachine};
use nbd_planted::{Fault, plant};
use nbd_tls::Tls;
use tempfile::TempDir;

use crate::limits::{DAY, SHARED_BYTES_MAX};
use crate::validity::now;
use crate::*;

struct Cluster {
    dir: TempDir,
    ca: Authority,
    record: AccessRecord,
}

fn machine(name: &str) -> NewMachine {
    let (nbd, api) = (format!("{name}:1"), format!("{name}:2"));
    let hosts = vec![name.into()];
    NewMachine { name: name.into(), hosts, nbd, api, level_max: 7, data_directory: None }
}

fn wish(kind: InvitationKind, name: Option<&str>) -> CreateInvitation {
    let name = name.map(str::to_owned);
    CreateInvitation { kind, name, project: None, seconds: None, uses: None, replace: false }
}

fn certificate(dir: &Path) -> nbd_tls::Certificate {
    Tls::open_client(dir).unwrap().certificate().unwrap()
}

impl Cluster {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let ca = Authority::found(&dir.path().join("a"), "prod", &machine("a")).unwrap();
        Self { record: ca.shared_copy().unwrap().unwrap(), ca, dir }
    }

    /// A failed change leaves the record as it was.
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut AccessRecord, &Authority) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut draft = self.record.clone();
        let answer = change(&mut draft, &self.ca)?;
        self.record = AccessRecord::parse(&draft.text()?)?;
        Ok(answer)
    }

    fn invite(&mut self, wish: &CreateInvitation) -> Result<JoinToken, Error> {
        let (kind, addresses, secret) = (wish.kind, vec!["a:2".into()], rand::random());
        let token = JoinToken { kind, cluster_id: [1; 16], addresses, pin: [0; 32], secret };
        Ok(self.change(|record, _| record.invite(wish, token))?.token.0.parse().unwrap())
    }

    fn join(
        &mut self,
        token: &JoinToken,
        dir: &str,
        name: Option<&str>,
    ) -> Result<Enrolled, Error> {
        let kind = if name.is_some() { Machine } else { Client };
        let applicant = Applicant::open(&self.dir.path().join(dir), kind)?;
        let (secret, requests) = (token.secret_text(), applicant.requests());
        let request = Enrol { secret, requests, machine: name.map(machine) };
        let answer = self.change(|record, ca| record.enrol(ca, &request))?;
        applicant.install(&answer, request.machine.as_ref())?;
        Ok(answer)
    }

    fn add(&mut self, kind: InvitationKind, name: &str) -> std::path::PathBuf {
        let token = self.invite(&wish(kind, Some(name))).unwrap();
        self.join(&token, name, (kind == Machine).then_some(name)).unwrap();
        self.dir.path().join(name)
    }
}

#[test]
fn each_cut_or_changed_token_is_refused() {
    let token = Cluster::new().invite(&wish(Machine, None)).unwrap();
    let text = token.text().0;
    let pasted = format!("\u{feff} nbdctl join {}\r\n {}\n", &text[..50], &text[50..]);
    assert_eq!(pasted.parse(), Ok(token));
    for at in 0..text.len() {
        let other = if &text[at..=at] == "A" { "B" } else { "A" };
        assert!(text[..at].parse::<JoinToken>().is_err());
        assert!([&text[..at], other, &text[at + 1..]].concat().parse::<JoinToken>().is_err());
    }
}

#[test]
fn the_invitation_decides_and_a_repeat_costs_no_use() {
    let mut cluster = Cluster::new();
    let token = cluster
        .invite(&CreateInvitation { project: Some("shop".into()), ..wish(Admin, Some("web")) })
        .unwrap();
    assert!(matches!(cluster.join(&token, "m", Some("web")), Err(Error::Uninvited(_))));
    let [first, second] = [(); 2].map(|()| cluster.join(&token, "web", None).unwrap());
    assert!(matches!(cluster.join(&token, "other", None), Err(Error::Uninvited("is used up"))));
    let identity = certificate(&cluster.dir.path().join("web")).identity;
    assert_eq!((identity.role, identity.project), (nbd_tls::Role::Client, "shop".parse().ok()));
    assert_eq!((&second.machine, cluster.record.certificates().certificates.len()), (&None, 5));
    let [first, second] = [first, second].map(|answer| answer.token.unwrap().0);
    assert!(
        cluster.record.find_token(&first).is_none() && cluster.record.find_token(&second).is_some()
    );
    let text = cluster.record.text().unwrap();
    assert!(![&second, &token.secret_text().0, "PRIVATE"].iter().any(|it| text.contains(it)));

    cluster.record.revoke("web").unwrap();
    assert!(cluster.record.find_token(&second).is_none());
    assert!(matches!(cluster.join(&token, "web", None), Err(Error::Uninvited(_))));
}

#[test]
fn a_removal_revokes_a_machine_but_not_its_successor() {
    let mut cluster = Cluster::new();
    cluster.add(Machine, "b");
    assert!(
        cluster.invite(&wish(Machine, Some("b"))).unwrap_err().to_string().contains("--replace")
    );
    let removed = || [("b", 7, true)].into_iter();
    assert_eq!(cluster.record.note_removals(removed()), ["b"]);
    assert!(["b", "lb.b", "control.b", "root.b"].iter().all(|it| cluster.record.is_revoked(it)));
    assert!(matches!(cluster.change(|record, _| record.revoke("a")), Err(Error::Refused(_))));
    cluster.add(Machine, "b");
    assert!(cluster.record.note_removals(removed()).is_empty());
    assert_eq!(cluster.record.addresses().nbd, ["a:1", "b:1"]);
}

/// The valid names of a machine with three disks, after each further removal of one.
fn names_after_removals() -> [String; 3] {
    let mut cluster = Cluster::new();
    let b = Authority::open(&cluster.add(Machine, "b")).unwrap();
    for node in ["disk2.b", "disk3.b", "disk2.b"] {
        b.certify_disk(&machine("b"), node).unwrap();
    }
    b.merge_into(&mut cluster.record).unwrap();
    let nodes = ["b", "disk3.b", "disk2.b"];
    [1, 2, 3].map(|count| {
        let removed = nodes[..count].iter().zip(1..).map(|(node, mark)| (*node, mark, true));
        cluster.record.note_removals_beside(removed, &nodes[count..]);
        let all = cluster.record.certificates().certificates.into_iter();
        let valid = all.filter(|it| it.revoked_at.is_none() && it.machine.as_deref() == Some("b"));
        Vec::from_iter(valid.map(|it| it.name)).join(" ")
    })
}

#[test]
fn a_machine_is_revoked_only_with_its_last_disk() {
    let expected = ["lb.b control.b root.b disk2.b disk3.b", "lb.b control.b root.b disk2.b", ""];
    assert_eq!(names_after_removals(), expected);
    plant(Some(Fault::DiskRevokesMachine));
    let faulty = names_after_removals();
    plant(None);
    assert_ne!(faulty, expected);
}

#[test]
fn a_local_renewal_enters_the_record_but_revives_no_name() {
    let mut cluster = Cluster::new();
    let [b, c] = ["b", "c"].map(|name| Authority::open(&cluster.add(Machine, name)).unwrap());
    cluster.record.revoke("c").unwrap();
    for (ca, is_revoked) in [(b, false), (c, true)] {
        let renewed = ca.renew(&[], &[], None).unwrap();
        assert_eq!(renewed.len(), 4);
        assert_eq!(ca.list().unwrap().iter().filter(|it| it.directory.exists()).count(), 8);
        assert!(!ca.store_copy(&cluster.record).unwrap());
        ca.merge_into(&mut cluster.record).unwrap();
        assert!(ca.store_copy(&cluster.record).unwrap());
        assert!(renewed.iter().all(|it| cluster.record.is_revoked(&it.serial) == is_revoked));
        assert_eq!(
            cluster.record.check_renewal(&certificate(&ca.directory(CONTROL))).is_err(),
            is_revoked
        );
    }
}

/// Shard 0 loses two revocations. Returns whether a process that starts then still has them.
fn a_revocation_outlives_a_recovery() -> bool {
    let mut cluster = Cluster::new();
    let [web, other] = ["web", "other"].map(|name| certificate(&cluster.add(Client, name)));
    let Cluster { ca, record, .. } = &mut cluster;
    let (secret, dir) = (new_secret(), ca.directory(BALANCER));
    record.add_token("me", TokenRole::Admin, None, &secret).unwrap();
    let mut recovered = record.clone();
    record.revoke("web").unwrap();
    assert!(record.remove_token("me") && ca.store_copy(record).unwrap());
    install_trust(&dir, &record.trust(ca).unwrap()).unwrap();

    recovered.revoke("other").unwrap();
    install_trust(&dir, &recovered.trust(ca).unwrap()).unwrap();
    let tls = Tls::open(&dir).unwrap();
    ca.merge_into(&mut recovered).unwrap();
    assert!(recovered.is_revoked("web") && recovered.find_token(&secret.0).is_none());
    assert!(recovered.revocation_number() > record.revocation_number());
    tls.is_revoked(&web) && tls.is_revoked(&other)
}

#[test]
fn an_older_map_takes_no_revocation_away() {
    assert!(a_revocation_outlives_a_recovery());
    plant(Some(Fault::RevocationForgotten));
    assert!(!a_revocation_outlives_a_recovery(), "the check misses the planted fault");
    plant(None);
}

#[test]
fn a_full_record_refuses_no_revocation() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    let Cluster { ca, record, .. } = &mut cluster;
    let sample = record.0.holders[4].certificates[0].clone();
    for step in [256, 32, 4, 1] {
        let mut larger = record.clone();
        while larger.check_room(SHARED_BYTES_MAX).is_ok() {
            record.clone_from(&larger);
            larger.0.holders[4].certificates.extend(vec![sample.clone(); step]);
        }
    }
    assert!(record.clone().add_token("me", TokenRole::Admin, None, &new_secret()).is_err());
    record.revoke("web").unwrap();
    let trust = record.trust(ca).unwrap();
    let bytes =
        record.text().unwrap().len() + trust.ca_certificates.len() + trust.revocation_lists.len();
    assert!((SHARED_BYTES_MAX * 9 / 10..SHARED_BYTES_MAX).contains(&bytes), "{bytes}");
}

#[test]
fn a_client_renews_only_when_due_and_old_certificates_leave() {
    let mut cluster = Cluster::new();
    let web = certificate(&cluster.add(Client, "web"));
    let Cluster { ca, record, .. } = &mut cluster;
    let request = RenewalRequest::new().unwrap();
    assert!(record.sign_renewal(ca, &web, request.pem()).is_err());
    record.0.holders[4].certificates[0].issued_at = now() - DAY * 401;
    record.sign_renewal(ca, &web, request.pem()).unwrap();
    for (days, kept) in [(364, 2), (366, 1)] {
        record.0.holders[4].certificates[0].not_after = now() - DAY * days;
        record.prune();
        assert_eq!(record.0.holders[4].certificates.len(), kept);
    }
}

#[test]
fn only_a_recorded_key_gets_the_next_ca() {
    let mut cluster = Cluster::new();
    let b = Authority::open(&cluster.add(Machine, "b")).unwrap();
    let Cluster { ca, record, .. } = &mut cluster;
    record.rotate(ca).unwrap();
    assert!(!b.has_keys(record) && record.trust(&b).is_ok());
    let holder = &record.0.holders[record.0.find("control.b").unwrap()];
    let key = signer::new_key().unwrap();
    let twin =
        b.signer(&record.0).unwrap().sign("prod", holder, &key, &holder.certificates[0], now());
    let twin = nbd_tls::Certificate::from_pem(&twin.unwrap()).unwrap();
    assert!(record.keys_for(ca, &twin).is_none() && record.check_renewal(&twin).is_err());
    assert!(record.keys_for(ca, &certificate(&b.directory(ROOT))).is_none());
    b.store_keys(record, &record.keys_for(ca, &certificate(&b.directory(CONTROL))).unwrap())
        .unwrap();
    assert!(b.has_keys(record));
}

#[test]
fn a_rotation_moves_clients_first_and_revokes_who_stays_behind() {
    let mut cluster = Cluster::new();
    let web = certificate(&cluster.add(Client, "web"));
    let Cluster { ca, record, .. } = &mut cluster;
    let dirs = ["a", BALANCER, CONTROL, ROOT].map(|name| ca.directory(name));
    let steps = [
        (RotationStep::Trust, 0),
        (RotationStep::Clients, 2),
        (RotationStep::Processes, 3),
        (RotationStep::None, 0),
    ];
    for expected in steps {
        record.rotate(ca).unwrap();
        assert_eq!((record.rotation_step(), record.unrotated().len()), expected);
        for (dir, role) in dirs.iter().zip(super::MACHINE_ROLES) {
            install_trust(dir, &record.trust(ca).unwrap()).unwrap();
            if record.check_renewal(&certificate(dir)).unwrap_or(false) {
                let request = RenewalRequest::new().unwrap();
                let pem = record.sign_renewal(ca, &certificate(dir), request.pem()).unwrap();
                request.install_as(role, dir, &pem).unwrap();
            }
            assert_eq!(Tls::open_client(dir).unwrap().defect(), None);
        }
        assert!(ca.store_copy(record).unwrap());
    }
    assert!(Tls::open(&dirs[0]).unwrap().is_revoked(&web), "its open connections must end");
    assert_eq!(std::fs::read_dir(ca.ca_dir()).unwrap().count(), 2);
}

// Bug: each attempt added a certificate, and a rotation took the first one for delivered.
#[test]
fn a_renewal_that_never_arrives_costs_one_entry_and_holds_a_rotation() {
    let mut cluster = Cluster::new();
    let dir = cluster.add(Client, "web");
    let Cluster { ca, record, .. } = &mut cluster;
    (0..2).for_each(|_| record.rotate(ca).unwrap());
    let [.., (request, pem)] = [(); 3].map(|()| {
        let request = RenewalRequest::stored_in(&dir).unwrap();
        let pem = record.sign_renewal(ca, &certificate(&dir), request.pem()).unwrap();
        (request, pem)
    });
    record.confirm(&certificate(&dir));
    assert_eq!((record.0.holders[4].certificates.len(), record.unrotated().len()), (2, 2));
    request.install_client(&dir, &pem).unwrap();
    record.confirm(&certificate(&dir));
    assert_eq!(record.unrotated(), [(Role::Admin, "root.a".to_owned())]);
}

// Bug: the record admitted more clients than it could renew.
#[test]
fn the_admitted_clients_can_renew_for_years() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    let (record, client) = (&mut cluster.record.clone(), cluster.record.0.holders[4].clone());
    while record.check_room_for_new().is_ok() {
        record.0.holders.extend(vec![client.clone(); 10]);
    }
    assert!((300..350).contains(&record.0.holders.len()), "{}", record.0.holders.len());
    for holder in &mut record.0.holders {
        holder.certificates.resize(4, client.certificates[0].clone());
    }
    record.check_room(SHARED_BYTES_MAX / 16 * 15).unwrap();
}

#[test]
fn a_machine_that_is_shut_out_keeps_no_way_in() {
    let mut cluster = Cluster::new();
    let token = cluster.invite(&wish(Machine, None)).unwrap();
    for name in ["b", "c"] {
        cluster.join(&token, name, Some(name)).unwrap();
    }
    cluster.record.revoke("b").unwrap();
    assert!(matches!(cluster.join(&token, "b2", Some("b2")), Err(Error::Uninvited(_))));
    cluster.record.revoke(&certificate(&cluster.dir.path().join("c/c")).identity.serial).unwrap();
    cluster.record.note_removals([("c", 7, true)].into_iter());
    assert!(cluster.record.is_revoked("root.c"));

    let mut trust = cluster.record.trust(&cluster.ca).unwrap();
    trust.ca_certificates += &rcgen::generate_simple_self_signed(Vec::new()).unwrap().cert.pem();
    assert!(install_trust(&cluster.ca.directory(BALANCER), &trust).is_err());
}

#[test]
fn the_record_is_almost_full_well_before_it_refuses_a_client() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    let (record, client) = (&mut cluster.record.clone(), cluster.record.0.holders[4].clone());
    record.0.holders.resize(200, client.clone());
    assert!(!record.is_almost_full());
    record.0.holders.resize(285, client);
    assert!(record.is_almost_full() && record.check_room_for_new().is_ok());
}

// Bug: a name kept its role and its project for ever.
#[test]
fn an_invitation_changes_the_role_or_project_of_a_name() {
    let mut cluster = Cluster::new();
    let b = Authority::open(&cluster.add(Machine, "b")).unwrap();
    let dir = cluster.add(Client, "web");
    let mut earlier = certificate(&dir).identity;
    for (kind, project) in [(Client, Some("shop")), (Admin, None), (Machine, None)] {
        assert!(b.store_copy(&cluster.record).unwrap());
        let wish =
            CreateInvitation { project: project.map(str::to_owned), ..wish(kind, Some("web")) };
        assert!(cluster.invite(&wish).unwrap_err().to_string().contains("--replace"));
        let token = cluster.invite(&CreateInvitation { replace: true, ..wish }).unwrap();
        let answer = cluster.join(&token, kind.as_str(), (kind == Machine).then_some("web"));
        let new = nbd_tls::Certificate::from_pem(&answer.unwrap().certificates[0]).unwrap();
        b.merge_into(&mut cluster.record).unwrap();
        assert!(cluster.record.is_revoked(&earlier.serial) && !cluster.record.is_revoked("web"));
        assert_ne!((new.identity.role, &new.identity.project), (earlier.role, &earlier.project));
        earlier = new.identity;
    }

    cluster.record.revoke(&earlier.serial).unwrap();
    for name in ["web", "lb.web", "root.web"] {
        let wish = CreateInvitation { replace: true, ..wish(Client, Some(name)) };
        assert!(cluster.invite(&wish).is_err(), "{name} belongs to a machine");
    }
    cluster.record.note_removals([("web", 7, true)].into_iter());
    assert_eq!(certificate(&cluster.add(Client, "web")).identity.role, nbd_tls::Role::Client);
}

// Bug: the revocation ended all attaches, and `ca issue` then wrote a directory that nothing read.
#[test]
fn the_last_load_balancer_stays_and_only_a_join_replaces_a_revoked_one() {
    let mut cluster = Cluster::new();
    assert!(matches!(cluster.change(|record, _| record.revoke("lb.a")), Err(Error::Refused(_))));
    cluster.add(Machine, "b");
    let Cluster { ca, record, .. } = &mut cluster;
    record.revoke("lb.a").unwrap();
    assert!(ca.store_copy(record).unwrap());
    let error = ca.issue(Role::Balancer, "lb.a", &[], Validity::default()).unwrap_err();
    assert!(error.to_string().contains("invite machine a --replace"), "{error}");
}

#[test]
fn clients_count_as_expiring_until_they_are_renewed_or_revoked() {
    let mut cluster = Cluster::new();
    cluster.add(Admin, "ann");
    let Cluster { ca, record, .. } = &mut cluster;
    assert!(ca.store_copy(record).unwrap());
    ca.issue(Role::Client, "vm", &[], Validity::default()).unwrap();
    ca.merge_into(record).unwrap();
    for (days_left, count) in [(31, 0), (29, 2), (-1, 2)] {
        for issued in record.0.holders.iter_mut().flat_map(|it| &mut it.certificates) {
            issued.not_after = now() + DAY * days_left;
            issued.issued_at = issued.not_after - DAY * 400;
        }
        assert_eq!(record.expiring_clients().len(), count, "{days_left} days");
    }
    assert_eq!(record.expiring_clients(), [("vm".to_owned(), false), ("ann".to_owned(), true)]);
    record.revoke("ann").unwrap();
    ca.renew(&["vm"], &[], None).unwrap();
    ca.merge_into(record).unwrap();
    assert_eq!(record.expiring_clients(), []);
}

#[test]
fn a_removal_of_credentials_spares_other_files() {
    let mut cluster = Cluster::new();
    for (kind, name) in [(Machine, "b"), (Client, "web")] {
        let dir = cluster.add(kind, name);
        for file in ["notes.txt", "client-key.pem.old", ".client-key.pem.1f"] {
            std::fs::write(dir.join(file), "").unwrap();
        }
        for _ in 0..2 {
            remove_credentials(&dir, (kind == Machine).then_some(name)).unwrap();
        }
        let mut left = Vec::from_iter(dir.read_dir().unwrap().map(|it| it.unwrap().file_name()));
        left.sort();
        assert_eq!(left, ["client-key.pem.old", "notes.txt"]);
    }
}

/// Whether a process with the newest `record` refuses the certificate in `dir`.
fn refuses(cluster: &Cluster, record: &AccessRecord, dir: &Path) -> bool {
    let tls = Tls::open(&cluster.ca.directory(BALANCER)).unwrap();
    tls.load_revocations(record.trust(&cluster.ca).unwrap().revocation_lists);
    tls.load_revoked_names((1, 1), || Some(record.revoked_names()));
    tls.is_revoked(&certificate(dir))
}

// Bug: a machine that was off at its revocation signed certificates that all processes accepted.
#[test]
fn a_revoked_name_refuses_unknown_certificates_and_admits_its_successor() {
    let mut cluster = Cluster::new();
    let old = Authority::open(&cluster.add(Machine, "b")).unwrap();
    old.renew(&[], &[], None).unwrap();
    assert!(!refuses(&cluster, &cluster.record, &old.directory(ROOT)));
    cluster.record.revoke("b").unwrap();
    let revoked = cluster.record.clone();

    let token = cluster.invite(&wish(Machine, Some("b"))).unwrap();
    cluster.join(&token, "successor", Some("b")).unwrap();
    let new = Authority::open(&cluster.dir.path().join("successor")).unwrap();
    for ca in [&old, &new] {
        ca.renew(&[], &[], None).unwrap();
    }
    for record in [&revoked, &cluster.record] {
        for name in ["b", BALANCER, CONTROL, ROOT] {
            assert!(refuses(&cluster, record, &old.directory(name)), "{name}");
            assert!(!refuses(&cluster, record, &new.directory(name)), "{name}");
        }
    }
}

#[test]
fn the_revocation_of_the_newest_certificate_spares_the_earlier_one() {
    let mut cluster = Cluster::new();
    let dir = cluster.add(Client, "web");
    let Cluster { ca, record, .. } = &mut cluster;
    record.0.holders[4].certificates[0].issued_at = now() - DAY * 401;
    record.sign_renewal(ca, &certificate(&dir), RenewalRequest::new().unwrap().pem()).unwrap();
    record.revoke(&record.0.holders[4].certificates[1].serial.clone()).unwrap();
    assert!(!refuses(&cluster, &cluster.record, &dir));
}

// Bug: a client whose join a recovery had lost was accepted, and nobody could revoke it.
#[test]
fn a_lost_join_is_revoked_by_name_or_serial_number() {
    let mut cluster = Cluster::new();
    let recovered = cluster.record.clone();
    let [web, db] = ["web", "db"].map(|name| cluster.add(Client, name));
    let root = cluster.add(Machine, "b").join(ROOT);
    cluster.record = recovered;
    let serial = certificate(&db).identity.serial.to_ascii_uppercase();
    for (dir, name) in [(&web, "web"), (&db, &serial), (&root, "b")] {
        assert!(!refuses(&cluster, &cluster.record, dir) && cluster.record.revoke(name).is_err());
        let known = cluster.record.revoke_unknown(name).unwrap();
        assert_eq!(cluster.record.revoke(&known).unwrap().len(), 1);
        assert!(refuses(&cluster, &cluster.record, dir), "{name}");
    }
    assert!(cluster.record.revoke_unknown("no name").is_err());
    let token = cluster.invite(&wish(Machine, Some("b"))).unwrap();
    cluster.join(&token, "successor", Some("b")).unwrap();
    assert!(refuses(&cluster, &cluster.record, &root));
}

/// Moves all times of `record` back, as if `days` had passed.
fn age(record: &mut AccessRecord, days: i32) {
    for issued in record.0.holders.iter_mut().flat_map(|it| &mut it.certificates) {
        let times = [&mut issued.issued_at, &mut issued.not_after].into_iter();
        times.chain(&mut issued.revoked_at).for_each(|time| *time -= DAY * days);
    }
    record.0.cas.iter_mut().for_each(|ca| ca.not_after -= DAY * days);
}

fn names(record: &AccessRecord) -> Vec<&str> {
    record.0.holders.iter().map(|it| it.name.as_str()).filter(|it| !it.contains('.')).collect()
}

/// Adds `count` revoked clients like the last holder.
fn add_revoked(record: &mut AccessRecord, count: usize) {
    let mut client = record.0.holders.last().unwrap().clone();
    for _ in 0..count {
        client.name = format!("runner-{}", rand::random::<u32>());
        let issued = &mut client.certificates[0];
        (issued.serial, issued.revoked_at, issued.key) = (signer::new_serial(0), Some(now()), None);
        record.0.holders.push(client.clone());
    }
    record.0.crl_number += 1;
}

// Bug: revoked certificates stayed for ever, and in the end no machine could join or renew.
#[test]
fn a_full_record_empties_once_its_revoked_certificates_have_expired() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    while cluster.record.check_room(SHARED_BYTES_MAX).is_ok() {
        add_revoked(&mut cluster.record, 100);
    }
    let Cluster { ca, record, .. } = &mut cluster;
    age(record, 429);
    assert_eq!(record.pruned().0.holders.len(), record.0.holders.len());
    age(record, 92);
    record.0.save(&ca.ca_dir()).unwrap();
    ca.renew(&[], &[], None).unwrap();
    ca.merge_into(record).unwrap();
    let number = record.revocation_number();
    record.prune();
    assert_eq!((names(record), record.revocation_number()), (vec!["a", "web"], number + 1));
    assert!(ca.store_copy(record).unwrap());
    cluster.add(Client, "db");
}

#[test]
fn no_client_takes_the_room_of_machines() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    while cluster.record.check_room_for_new().is_ok() {
        add_revoked(&mut cluster.record, 50);
    }
    let again = CreateInvitation { replace: true, ..wish(Client, Some("web")) };
    assert!(cluster.invite(&again).is_err());
    assert!(cluster.ca.store_copy(&cluster.record).unwrap());
    assert!(cluster.ca.issue(Role::Client, "vm", &[], Validity::default()).is_err());
    assert!(!cluster.ca.directory("vm").exists());
    cluster.add(Machine, "b");
}

#[test]
fn an_old_copy_brings_no_forgotten_client_back_and_machines_wait_for_a_new_ca() {
    let mut cluster = Cluster::new();
    cluster.add(Machine, "b");
    cluster.add(Client, "web");
    let Cluster { ca, record, .. } = &mut cluster;
    let mut old_copy = record.clone();
    record.revoke("web").unwrap();
    record.revoke("b").unwrap();
    for record in [&mut *record, &mut old_copy] {
        age(record, 3000);
    }
    assert_eq!(names(&record.pruned()), ["a", "b", "web"], "the clock may have jumped");
    record.0.holders[0].certificates[0].issued_at = now() - DAY * 121;
    // The clock was ahead when it made the CA.
    record.0.cas[0].not_after += DAY;
    record.prune();
    record.merge(&old_copy.0).unwrap();
    assert_eq!(names(record), ["a", "b"]);
    (0..4).for_each(|_| record.rotate(ca).unwrap());
    assert_eq!(names(&record.pruned()), ["a"]);
}

#[test]
fn an_absent_client_leaves_only_after_the_cluster_has_run_without_it() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    let Cluster { ca, record, .. } = &mut cluster;
    age(record, 2000);
    record.0.save(&ca.ca_dir()).unwrap();
    ca.renew(&[], &[], None).unwrap();
    ca.merge_into(record).unwrap();
    age(record, 364);
    assert_eq!(names(&record.pruned()), ["a", "web"]);
    age(record, 2);
    assert_eq!(names(&record.pruned()), ["a"]);
}

#[test]
fn a_directory_keeps_the_latest_forgotten_revocations_within_a_limit() {
    let mut cluster = Cluster::new();
    let web = certificate(&cluster.add(Client, "web"));
    let Cluster { ca, record, .. } = &mut cluster;
    let (dir, empty) = (ca.directory(CONTROL), record.clone());
    for round in 0..10 {
        // A clock that was far ahead has taken all revocations out of the record.
        record.0.holders.clone_from(&empty.0.holders);
        add_revoked(record, 2000);
        if round == 7 {
            record.revoke("web").unwrap();
        }
        install_trust(&dir, &record.trust(ca).unwrap()).unwrap();
    }
    assert!(dir.join("ca-crl.pem").metadata().unwrap().len() < 640 << 10);
    record.0.holders = empty.0.holders;
    let joined = cluster.add(Machine, "b").join(BALANCER);
    assert!([dir, joined].iter().all(|dir| Tls::open(dir).unwrap().is_revoked(&web)));
}

#[test]
fn the_short_form_keeps_each_certificate_and_holds_five_clients_a_day() {
    let mut cluster = Cluster::new();
    let in_shop = CreateInvitation { project: Some("shop".into()), ..wish(Client, Some("web")) };
    for dir in ["first", "second", "third"] {
        let token = cluster.invite(&CreateInvitation { replace: true, ..in_shop.clone() }).unwrap();
        cluster.join(&token, dir, None).unwrap();
    }
    cluster.add(Admin, "ann");
    let record = &mut cluster.record;
    assert!(!record.should_pack() && !record.text().unwrap().contains("revoked = "));
    // A revoked certificate stays for at most 520 days.
    add_revoked(record, 5 * 520);
    assert!(record.should_pack() && record.check_room_for_new().is_err());
    record.pack();
    record.check_room_for_new().unwrap();

    let text = record.text().unwrap();
    let read = AccessRecord::parse(&text).unwrap();
    assert_eq!(read.certificates(), record.certificates());
    assert_eq!(
        (read.revoked_names(), read.text().unwrap()),
        (record.revoked_names(), text.clone())
    );
    assert!(AccessRecord::parse(&text.replace(" client:shop ", " client shop ")).is_err());
}

// Bug: a machine with the CA's key stayed down until a person renewed its certificates.
#[test]
fn a_machine_replaces_only_its_invalid_certificates_and_not_in_a_loop() {
    let cluster = Cluster::new();
    let ca = &cluster.ca;
    assert_eq!(ca.renew_invalid().unwrap(), []);
    let future = Validity::starting(now() + DAY * 50, DAY * 400);
    for (name, validity) in [("lb.a", Validity::expired()), ("root.a", future)] {
        ca.renew(&[name], &[], Some(validity)).unwrap();
        assert_eq!(Vec::from_iter(ca.renew_invalid().unwrap().iter().map(|it| &it.name)), [name]);
    }
    for name in ["a", BALANCER, CONTROL, ROOT] {
        assert_eq!(Tls::open_client(&ca.directory(name)).unwrap().defect(), None, "{name}");
    }
    (0..10).for_each(|_| _ = ca.renew(&["a"], &[], Some(Validity::expired())).unwrap());
    assert!(matches!(ca.renew_invalid(), Err(Error::NotRenewable { .. })));
}

#[test]
fn only_the_newest_key_of_a_valid_client_gets_a_certificate_again() {
    let mut cluster = Cluster::new();
    let [web, gone, renewed] = ["web", "gone", "renewed"].map(|name| cluster.add(Client, name));
    let Cluster { ca, record, .. } = &mut cluster;
    record.revoke("gone").unwrap();
    age(record, 250);
    record.sign_renewal(ca, &certificate(&renewed), RenewalRequest::new().unwrap().pem()).unwrap();
    age(record, 500);
    let tls = Tls::open(&ca.directory(CONTROL)).unwrap();
    for dir in [&gone, &renewed, &ca.directory(ROOT)] {
        let request = RenewalRequest::for_present_key(dir).unwrap();
        assert!(!record.knows_client(request.pem(), &tls));
        assert!(matches!(record.reissue(ca, request.pem()), Err(Error::UnknownKey)));
    }
    let request = RenewalRequest::for_present_key(&web).unwrap();
    assert!(record.knows_client(request.pem(), &tls));
    let mut forgotten = record.clone();
    forgotten.revoke("web").unwrap();
    tls.load_revocations(forgotten.trust(ca).unwrap().revocation_lists);
    assert!(!record.knows_client(request.pem(), &tls), "an earlier release has merged it back");
    for _ in 0..2 {
        request.install_client(&web, &record.reissue(ca, request.pem()).unwrap()).unwrap();
        assert_eq!(record.0.holders[4].certificates.len(), 2);
        assert_eq!(record.0.holders[4].certificates[1].serial, certificate(&web).identity.serial);
    }
    assert_eq!(record.expiring_clients(), [("renewed".to_owned(), true)]);
}

#[test]
fn a_second_revocation_refuses_a_return_that_a_recovery_has_lost() {
    let mut cluster = Cluster::new();
    cluster.add(Client, "web");
    cluster.record.revoke("web").unwrap();
    age(&mut cluster.record, 1);
    let mut recovered = cluster.record.clone();
    let token = cluster.invite(&wish(Client, Some("web"))).unwrap();
    cluster.join(&token, "again", None).unwrap();
    let dir = cluster.dir.path().join("again");
    assert!(!refuses(&cluster, &recovered, &dir));
    recovered.revoke("web").unwrap();
    assert!(refuses(&cluster, &recovered, &dir));
    let number = recovered.revocation_number();
    recovered.revoke("web").unwrap();
    assert_eq!(recovered.revocation_number(), number);
}

#[test]
fn a_renewal_mends_the_generation_that_an_earlier_release_has_dropped() {
    let mut cluster = Cluster::new();
    cluster.add(Machine, "b");
    let token = cluster.invite(&CreateInvitation { replace: true, ..wish(Machine, Some("b")) });
    cluster.join(&token.unwrap(), "again", Some("b")).unwrap();
    let b = Authority::open(&cluster.dir.path().join("again")).unwrap();
    b.renew(&["b"], &[], None).unwrap();
    let mut copy = b.shared_copy().unwrap().unwrap().0;
    copy.holders[4].certificates.last_mut().unwrap().serial = signer::new_serial(0);
    copy.save(&b.ca_dir()).unwrap();
    b.renew(&["b"], &[], None).unwrap();
    assert!(!refuses(&cluster, &cluster.record, &b.directory("b")));
}
