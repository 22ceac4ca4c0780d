//! Health names the TLS mistakes that would otherwise show only in an emergency.

use std::fs;
use std::path::Path;

use nbd_ca::{Mode, Policy, Role, Validity};
use nbd_testkit::{ServerProcess, wait_for};
use serde_json::Value;

use crate::tls::https::{NODE, cluster, flag, nbdctl_with, strict_ca, url};

/// Waits until the warnings of this kind are exactly one for each text, which it contains.
fn wait_warnings(control: &ServerProcess, admin: &Path, kind: &str, texts: &[&str]) {
    wait_for(&format!("{kind} with {texts:?}"), || {
        let output = nbdctl_with(control, admin).args(["health", "--json"]).output().unwrap();
        let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let all = health["warnings"].as_array().into_iter().flatten();
        let found = Vec::from_iter(all.filter(|it| it["kind"] == kind).map(Value::to_string));
        let fits = found.len() == texts.len()
            && found.iter().zip(texts).all(|(it, text)| it.contains(text));
        (fits && output.status.success()).then_some(()).ok_or_else(|| format!("{output:?}"))
    });
}

#[test]
fn a_process_that_has_missed_a_revocation_is_named() {
    let ca = strict_ca();
    let (cluster, admin) = (cluster(&ca), ca.issue(Role::Admin, "ops", Validity::default()));
    // `ca revoke` does not reach the copy on another machine.
    let copy = cluster.directory().join("copy");
    ca.authority().install(nbd_ca::BALANCER, &copy).unwrap();
    let _balancer = cluster.balancer_with(&[&flag("tls", &copy), "--name=far"]);
    let control = cluster.control_with(&[&flag("tls", &ca.control())]);
    ca.client("laptop");
    ca.authority().revoke("laptop").unwrap();
    wait_warnings(&control, &admin, "revocations_outdated", &["the load balancer far has"]);
    fs::copy(ca.balancer().join("ca-crl.pem"), copy.join("ca-crl.pem")).unwrap();
    wait_warnings(&control, &admin, "revocations_outdated", &[]);
}

#[test]
fn a_renewal_that_would_fail_is_named_long_before_it_is_due() {
    let ca = strict_ca();
    let (cluster, admin) = (cluster(&ca), ca.issue(Role::Admin, "ops", Validity::default()));
    let tls = flag("tls", &ca.control());
    let control = cluster.control_with(&[&tls]);
    let mut signer = cluster.control_with(&[&tls, &flag("ca", ca.authority().path())]);
    let certificates = ca.authority().list().unwrap();
    let renew_at = |server: &ServerProcess| {
        ca.set_policy(NODE, &Policy { renew: Some(url(server, "")), ..Policy::all(Mode::Require) });
    };
    renew_at(&control);
    wait_warnings(&control, &admin, "renewal_fails", &["start it with --ca"]);
    signer.kill_9();
    renew_at(&signer);
    wait_warnings(&control, &admin, "renewal_fails", &["no answer from the control API"]);
    signer.start();
    wait_warnings(&control, &admin, "renewal_fails", &[]);
    assert_eq!(ca.authority().list().unwrap(), certificates);
}
