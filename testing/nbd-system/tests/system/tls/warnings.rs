//! Health names the TLS mistakes that would otherwise show only in an emergency.

use std::fs;
use std::path::Path;

use nbd_ca::{Mode, Policy, Role, Validity};
use nbd_testkit::{ServerProcess, free_port, require_tools, wait_for};
use serde_json::Value;

use crate::tls::https::{NODE, answer, cluster, curl, flag, nbdctl_with, strict_ca, url};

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

#[test]
fn clients_learn_all_addresses_and_health_names_one_without_a_certificate() {
    require_tools!["curl"];
    let ca = strict_ca();
    let (cluster, admin) = (cluster(&ca), ca.issue(Role::Admin, "ops", Validity::default()));
    let (tls, address) = (flag("tls", &ca.balancer()), format!("127.0.0.4:{}", free_port()));
    let first = cluster.balancer_with(&[&tls]);
    let mut added = cluster.prepare_balancer(&[&tls, "--name=added"]);
    added.set_argument(&format!("--nbd={address}"));
    added.start();
    let control = cluster.control_with(&[&flag("tls", &ca.control())]);
    let run = |line: &str| nbdctl_with(&control, &admin).args(line.split(' ')).output().unwrap();
    let kind = "certificate_lacks_address";
    wait_warnings(&control, &admin, kind, &["added lacks its address 127.0.0.4"]);
    assert!(run("volume create db --size=1MiB").status.success());
    let export = format!("export db - --nbd={address}");
    let error = String::from_utf8(run(&export).stderr).unwrap();
    assert!(error.contains("it lacks 127.0.0.4, and has localhost, 127.0.0.1"), "{error}");
    assert!(run(&format!("{export},127.0.0.1:{}", first.nbd_address().1)).status.success());

    ca.authority().add_machine(&["127.0.0.4".to_owned()]).unwrap();
    wait_warnings(&control, &admin, kind, &[]);
    assert!(run(&export).status.success());

    let (client, first) = (ca.client("web"), format!("127.0.0.1:{}", first.nbd_address().1));
    let get = |dir: &Path, path| answer(curl(dir).arg(url(&control, path)));
    let rest = r#""requires_tls":true,"api":[],"trust":null,"renewal_due":false"#;
    let expected = format!(r#"{{"nbd":["{first}","{address}"],{rest}}}"#);
    wait_for("both addresses", || {
        let (_, body) = get(&client, "/api/v1/cluster/addresses");
        (body == expected).then_some(()).ok_or(body)
    });
    assert_eq!(get(&client, "/api/v1/volumes").0, 403);
    assert_eq!(get(&ca.balancer(), "/api/v1/cluster/addresses").0, 403, "curl has no key there");
    let uri = format!("nbds://{first}/db?tls-certificates=DIR");
    wait_for("the commands of the console", || {
        let (_, page) = get(&admin, "/console/volumes/show?name=db");
        let parts = [&uri, &format!("{first},{address}"), "--tls DIR"];
        parts.iter().all(|part| page.contains(part)).then_some(()).ok_or(page)
    });
}
