//! Tests against a server that stores objects, and compares their versions as Kubernetes does.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use nbd_tls::Tls;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::certificates::files;
use super::{Args, SCRIPT_TIME, create_missing, empty, keep_certificates, with_files};
use crate::mock::{Call, Mock};

const CA: &str = "secrets/cinderblock-ca";
const DRIVER: &str = "secrets/cinderblock-tls-driver";
const NODE: &str = "secrets/cinderblock-tls-nbd-1";

/// The key of an object is the end of its path, such as `secrets/NAME`.
#[derive(Clone, Default)]
pub(crate) struct Objects(Arc<Mutex<BTreeMap<String, Value>>>);

impl Objects {
    pub(crate) fn set(&self, key: &str, object: Value) {
        self.0.lock().insert(key.to_owned(), object);
    }

    pub(crate) fn all(&self) -> BTreeMap<String, Value> {
        self.0.lock().clone()
    }

    pub(crate) fn serve(&self) -> Mock {
        let objects = self.clone();
        Mock::start(move |call| objects.answer(call))
    }

    fn answer(&self, call: &Call) -> (u16, Value) {
        let (method, path) = call.line.split_once(' ').unwrap();
        let (mut objects, mut new) = (self.0.lock(), call.body.clone());
        let mut key = path.rsplit("/namespaces/ns/").next().unwrap().to_owned();
        if method == "POST" {
            key = format!("{key}/{}", new["metadata"]["name"].as_str().unwrap());
        }
        let version =
            |it: &Value| it["metadata"]["resourceVersion"].as_str().unwrap_or("").to_owned();
        match (method, objects.get(&key)) {
            ("GET", Some(old)) => return (200, old.clone()),
            ("POST", None) => {}
            ("PUT", Some(old)) if version(&new).is_empty() || version(old) == version(&new) => {}
            (_, None) => return (404, json!({"message": "not found"})),
            _ => return (409, json!({"message": "conflict"})),
        }
        new["metadata"]["resourceVersion"] = format!("{}1", version(&new)).into();
        objects.insert(key, new.clone());
        (200, new)
    }
}

fn installed() -> Objects {
    let objects = Objects::default();
    objects.set("services/nbd", json!({"spec": {"clusterIPs": ["10.96.0.7"]}}));
    objects.set("configmaps/cinderblock-shards", json!({"metadata": {"resourceVersion": "1"}}));
    objects
}

fn args(nodes: u32) -> Args {
    Args {
        create_secrets: true,
        issue_certificates: true,
        nodes: (1..=nodes).map(|number| format!("nbd-{number}")).collect(),
        hosts: Vec::new(),
        cluster_name: "prod".to_owned(),
    }
}

fn round(mock: &Mock, nodes: u32) -> Result<(), String> {
    keep_certificates(&mock.api, "ns", &args(nodes), || None).map_err(|error| format!("{error:#}"))
}

/// Loads a Secret as its pod does, and checks that the stored CA knows the certificate.
fn certificate(objects: &Objects, name: &str) -> nbd_tls::Certificate {
    let (dir, all) = (tempfile::tempdir().unwrap(), objects.all());
    for (file, text) in files(&all[&format!("secrets/cinderblock-tls-{name}")]) {
        fs::write(dir.path().join(file), text).unwrap();
    }
    let open = if name == "driver" { Tls::open_client } else { Tls::open };
    let tls = open(dir.path()).unwrap();
    assert_eq!(tls.defect(), None);
    let certificate = tls.certificate().unwrap();
    assert!(files(&all[CA])["state.toml"].contains(&certificate.identity.serial));
    certificate
}

#[test]
fn the_token_and_the_sealing_key_are_created_once_and_after_those_of_a_script() {
    let (objects, plain) = (Objects::default(), Args { issue_certificates: false, ..args(0) });
    let mock = objects.serve();
    create_missing(&mock.api, "ns", &plain, "tokens", Duration::ZERO).unwrap();
    assert!(objects.all().is_empty());
    create_missing(&mock.api, "ns", &args(1), "tokens", Duration::ZERO).unwrap();
    let created = objects.all();
    let token = files(&created["secrets/tokens"]);
    assert_eq!(token["tokens"], format!("admin:kubernetes:{}\n", token["token"]));
    assert_eq!(files(&created["secrets/cinderblock-sealing"])["key"].len(), 64);
    create_missing(&mock.api, "ns", &plain, "tokens", SCRIPT_TIME).unwrap();
    assert_eq!(objects.all(), created);
}

#[test]
fn certificates_follow_the_nodes_and_the_address_and_otherwise_stay() {
    let objects = installed();
    let mock = objects.serve();
    round(&mock, 1).unwrap();
    let first = ["nbd-1", "driver"].map(|name| certificate(&objects, name));
    objects.0.lock().remove(DRIVER);
    objects.set("services/nbd", json!({"spec": {"clusterIPs": ["fd00::7"]}}));
    round(&mock, 2).unwrap();
    assert_eq!(["nbd-1", "driver"].map(|name| certificate(&objects, name)), first);
    assert_eq!(certificate(&objects, "nbd-2").identity.name, "nbd-2");
    let hosts = certificate(&objects, "balancer").hosts();
    assert!(hosts[0] == "nbd.ns.svc" && hosts.iter().any(|it| it == "fd00::7"), "{hosts:?}");
    assert!(hosts.iter().any(|it| it == "nbd-local.ns.svc"), "{hosts:?}");
    let before = objects.all();
    round(&mock, 1).unwrap();
    assert_eq!(objects.all(), before);
}

#[test]
fn a_kill_or_a_second_instance_at_any_step_leaves_one_ca() {
    let undisturbed = installed().serve();
    round(&undisturbed, 1).unwrap();
    let steps = undisturbed.calls.lock().len();
    for (step, is_killed) in (1..=steps).flat_map(|step| [(step, true), (step, false)]) {
        let objects = installed();
        let second = objects.serve();
        let (shared, api, mut calls) = (objects.clone(), second.api.clone(), 0);
        let first = Mock::start(move |call| {
            calls += 1;
            if is_killed && calls >= step {
                return (500, Value::Null);
            }
            if calls == step {
                keep_certificates(&api, "ns", &args(1), || None).unwrap();
            }
            shared.answer(call)
        });
        if let Err(error) = round(&first, 1) {
            assert!(error.contains(if is_killed { "500" } else { "409" }), "{step}: {error}");
        }
        round(&second, 1).unwrap();
        for name in ["nbd-1", "balancer", "control", "driver"] {
            assert_eq!(certificate(&objects, name).identity.name, name);
        }
        assert_eq!(files(&objects.all()[CA])["state.toml"].matches("serial =").count(), 4);
    }
}

#[test]
fn a_lost_ca_is_never_replaced() {
    let (objects, other) = (installed(), installed());
    let mock = objects.serve();
    round(&mock, 1).unwrap();
    round(&other.serve(), 1).unwrap();
    let refuses = || {
        let before = objects.all();
        assert!(round(&mock, 2).unwrap_err().contains("restore it from a backup"));
        assert_eq!(objects.all(), before);
    };
    let backup = objects.0.lock().remove(CA).unwrap();
    refuses();
    objects.0.lock().retain(|key, _| !key.starts_with("secrets/"));
    refuses();
    for wrong in [empty("cinderblock-ca"), other.all()[CA].clone()] {
        objects.set(CA, wrong);
        refuses();
    }
    objects.set(CA, backup);
    round(&mock, 2).unwrap();
}

#[test]
fn the_secrets_of_a_user_stay() {
    let (objects, own) = (installed(), empty("cinderblock-tls-nbd-1"));
    let mock = objects.serve();
    objects.set(NODE, own.clone());
    assert!(round(&mock, 1).unwrap_err().contains("tls: true"));
    assert!(!objects.all().contains_key(CA));

    objects.0.lock().remove(NODE);
    round(&mock, 1).unwrap();
    let edits = [("policy.toml", "http = 'require'"), ("http-cert.pem", "public")];
    let edited = with_files(objects.all()[NODE].clone(), edits);
    objects.set(NODE, edited.clone());
    round(&mock, 1).unwrap();
    assert_eq!(objects.all()[NODE], edited);

    objects.set(NODE, own.clone());
    assert!(round(&mock, 2).unwrap_err().contains("cinderblock-tls-nbd-1"));
    assert_eq!(objects.all()[NODE], own);
    assert_eq!(certificate(&objects, "nbd-2").identity.name, "nbd-2");
}
