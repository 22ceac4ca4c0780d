//! Processes renew their certificates at the control API, and no output shows a secret.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use jiff::{SignedDuration, Timestamp};
use nbd_ca::{BALANCER, CONTROL, Mode, Policy, RenewalRequest, Role, Validity};
use nbd_testkit::{ServerProcess, TestCa, require_tools, wait_until};
use nbd_tls::{Identity, Reason, Tls};
use serde_json::{Value, json};

use crate::tls::https::{NODE, answer, cluster, curl, flag, nbdctl_with, strict_ca, url};
use crate::up::support::{exits, fails};

const TOKEN: &str = "token-that-stays-secret";
const WRONG_TOKEN: &str = "typo-that-stays-secret";

/// A certificate in the last third of its lifetime, which ends in 20 days.
fn due() -> Validity {
    let day = |number: i64| Timestamp::now() + SignedDuration::from_hours(24 * number);
    Validity { not_before: day(-380), not_after: day(20) }
}

fn identity(dir: &Path) -> Option<Identity> {
    Some(Tls::open(dir).ok()?.certificate()?.identity)
}

fn text(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap()
}

/// Asks for a renewal with the certificate in `dir`.
fn ask(control: &ServerProcess, dir: &Path, request: &str) -> (u16, String) {
    let mut curl = curl(dir);
    if dir.join("server-cert.pem").exists() {
        curl.args(["--cert", "server-cert.pem", "--key", "server-key.pem"]);
    }
    curl.args(["--header", "Content-Type: application/json", "--data-raw"]);
    curl.arg(json!({"request": request}).to_string());
    answer(curl.arg(url(control, "/api/v1/certificates/renew")))
}

/// The lines that contain the secret part of each key below the CA's directory.
fn key_lines(ca: &TestCa) -> Vec<String> {
    let entries = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = entries(ca.authority().path().to_owned()).flat_map(entries);
    let keys = files.filter_map(|file| fs::read_to_string(file).ok());
    let keys = keys.filter(|text| text.starts_with("-----BEGIN PRIVATE KEY"));
    keys.flat_map(|key| key.lines().skip(1).take(2).map(str::to_owned).collect::<Vec<_>>())
        .collect()
}

#[test]
fn processes_renew_their_certificates_and_show_no_secret() {
    require_tools!["curl"];
    let ca = strict_ca();
    let names = [NODE, BALANCER, CONTROL];
    ca.authority().renew(&names, &[], Some(due())).unwrap();
    let admin = ca.issue(Role::Admin, "ops", Validity::default());
    let mut secrets = key_lines(&ca);
    let old = names.map(|name| identity(&ca.directory(name)).unwrap());
    let mut cluster = cluster(&ca);
    let balancers = [(); 2].map(|()| cluster.balancer_with(&[&flag("tls", &ca.balancer())]));
    let tokens = cluster.directory().join("tokens");
    fs::write(&tokens, format!("admin:me:{TOKEN}\n")).unwrap();
    let (tls, tokens) = (flag("tls", &ca.control()), flag("token-file", &tokens));
    let without_ca = cluster.control_with(&[&tls]);
    let control = cluster.control_with(&[&tls, &tokens, &flag("ca", ca.authority().path())]);
    let run = |token: &str, words: &[&str]| {
        let mut command = nbdctl_with(&control, &admin);
        command.env("NBDCTL_TOKEN", token).args(words);
        command
    };
    wait_until("the warning", || {
        let health = String::from_utf8(run(TOKEN, &["health"]).output().unwrap().stderr).unwrap();
        health.contains("the certificate of the control API expires in 20 days")
    });

    let renew_at = |control: &ServerProcess| {
        let policy = Policy { renew: Some(url(control, "")), ..Policy::all(Mode::Require) };
        names.iter().for_each(|name| ca.set_policy(name, &policy));
    };
    renew_at(&without_ca);
    wait_until("the failure", || cluster.front().stderr().contains("start it with --ca"));
    drop(without_ca);
    renew_at(&control);
    for (name, old) in names.iter().zip(old) {
        wait_until("the renewal", || {
            identity(&ca.directory(name)).is_some_and(|new| {
                assert_eq!((new.role, &new.name), (old.role, &old.name));
                new.serial != old.serial
                    && !secrets.iter().any(|old_key| {
                        text(&ca.directory(name), "server-key.pem").contains(old_key)
                    })
            })
        });
    }
    // The earlier certificates are not needed any more, also not after a restart.
    let earlier = ca.authority().list().unwrap().into_iter();
    let earlier = earlier.filter(|it| it.name == NODE && it.superseded);
    earlier.for_each(|certificate| _ = ca.authority().revoke(&certificate.serial).unwrap());
    let mut outputs = vec![cluster.front().stderr()];
    cluster.front_mut().restart();
    for balancer in &balancers {
        let health = || answer(curl(&admin).arg(url(balancer, "/health"))).0;
        wait_until("the load balancer", || health() == 200);
    }
    wait_until("a volume", || {
        run(TOKEN, &["volume", "create", "vol1", "--key=k"]).output().unwrap().status.success()
    });

    // No mistake may print a secret: a wrong token, and a key in a request and in the policy.
    let key = text(&ca.directory(NODE), "server-key.pem");
    outputs.push(fails(&mut run(WRONG_TOKEN, &["health"])).1);
    let (status, body) = ask(&control, &ca.directory(NODE), &key);
    assert_eq!(status, 422, "{body}");
    fs::write(ca.directory(NODE).join("policy.toml"), &key).unwrap();
    wait_until("the error", || cluster.front().stderr().contains("policy.toml"));
    let (bundle, errors) = exits(&mut run(TOKEN, &["support-bundle", "-"]), 0);
    let bundle = String::from_utf8_lossy(&bundle).into_owned();
    assert!(bundle.contains("policy.toml") && bundle.contains("tls_certificate_seconds_left"));
    outputs.extend([body, bundle, errors]);
    for server in balancers.iter().chain([cluster.front(), &control]) {
        outputs.extend([server.stderr(), answer(curl(&admin).arg(url(server, "/metrics"))).1]);
    }
    secrets.extend(key_lines(&ca));
    secrets.extend([TOKEN, WRONG_TOKEN].map(str::to_owned));
    assert!(secrets.len() >= 20, "the keys were not found");
    for line in outputs.iter().flat_map(|output| output.lines()) {
        assert!(!secrets.iter().any(|secret| line.contains(secret)), "{line}");
    }
}

#[test]
fn only_a_valid_process_renews_and_it_keeps_its_identity() {
    require_tools!["curl", "openssl"];
    let ca = strict_ca();
    let cluster = cluster(&ca);
    let control =
        cluster.control_with(&[&flag("tls", &ca.control()), &flag("ca", ca.authority().path())]);
    let mut openssl = Command::new("openssl");
    openssl.current_dir(cluster.directory()).args(["req", "-new", "-nodes", "-keyout", "key.pem"]);
    openssl.args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]);
    openssl.args(["-subj", "/O=cinderblock:admin/CN=root"]);
    let request = String::from_utf8(exits(&mut openssl, 0).0).unwrap();

    let (status, body) = ask(&control, &ca.balancer(), &request);
    assert_eq!(status, 200, "{body}");
    let body: Value = serde_json::from_str(&body).unwrap();
    let check = |dir: PathBuf| {
        Tls::open(&dir).unwrap().check_renewed(body["certificate"].as_str().unwrap())
    };
    let new = check(ca.balancer()).unwrap().identity;
    assert_eq!((new.role, new.name.as_str()), (nbd_tls::Role::Balancer, BALANCER));
    assert_eq!(check(ca.control()), Err(Reason::WrongName));
    assert_eq!(check(strict_ca().balancer()), Err(Reason::ForeignCa));

    let anonymous = cluster.directory();
    fs::copy(ca.control().join("ca-cert.pem"), anonymous.join("ca-cert.pem")).unwrap();
    let admin = ca.issue(Role::Admin, "ops", Validity::default());
    let expired = ca.issue(Role::Node, "n2", Validity::expired());
    let statuses = [anonymous, &admin, &expired].map(|dir| ask(&control, dir, &request).0);
    assert_eq!(statuses, [403, 403, 0]);
    // The CA refuses at once, and the handshake fails a moment later.
    ca.authority().revoke(BALANCER).unwrap();
    assert!(matches!(ask(&control, &ca.balancer(), &request).0, 0 | 403));
}

#[test]
fn a_renewal_that_ends_after_the_key_leaves_both_pairs_usable() {
    let ca = strict_ca();
    let dir = ca.balancer();
    let (file, old) = (dir.join("server-cert.pem"), text(&dir, "server-cert.pem"));
    let request = RenewalRequest::new().unwrap();
    let new = ca.authority().sign_renewal(&identity(&dir).unwrap().serial, request.pem()).unwrap();
    // No file can replace a directory, so the installation ends where a crash would hurt most.
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    request.install(&dir, &new).unwrap_err();
    fs::remove_dir(&file).unwrap();
    for certificate in [old, new] {
        fs::write(&file, certificate).unwrap();
        assert_eq!(Tls::open(&dir).unwrap().defect(), None);
    }
}
