//! Runs the duties against one server that plays Kubernetes, the control API and a driver.

mod api;
mod claims;
mod failover;
mod machines;
mod updates;

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_api::device::machine_mark;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::installation::Installation;
use crate::mock::{Call, Mock};

const MACHINES: &str = "GET /api/v1/nodes";
const PODS: &str = "spec.nodeName=a";
const WAITING: &str = "status.phase=Pending";
const CLAIM: &str = "/persistentvolumeclaims/db-data";
const PERSISTENT_VOLUME: &str = "/persistentvolumes/pv";
const WRITERS: &str = "GET /api/v1/volumes/vol/writers";
const FENCE: &str = "POST /api/v1/volumes/vol/writers/";
const DELETE: &str = "DELETE /api/v1/namespaces/app/pods/db";

/// The longest key that a request contains selects the answers. The last answer is repeated.
type Answers = BTreeMap<&'static str, Vec<(u16, Value)>>;

struct World {
    mock: Mock,
    answers: Arc<Mutex<Answers>>,
}

impl World {
    /// The pod `db` on machine `a` writes to the volume `vol`.
    fn new(ready: [bool; 3]) -> Self {
        let answers = Arc::new(Mutex::new(Answers::new()));
        let shared = Arc::clone(&answers);
        let mock = Mock::start(move |call| {
            let mut answers = shared.lock();
            let matching = answers.iter_mut().filter(|(key, _)| call.line.contains(**key));
            match matching.max_by_key(|(key, _)| key.len()) {
                Some((_, queue)) if queue.len() > 1 => queue.remove(0),
                Some((_, queue)) => queue[0].clone(),
                None => (500, json!({"message": "unexpected"})),
            }
        });
        let world = Self { mock, answers };
        world.set(MACHINES, machines(ready));
        world.set(PODS, list(&[pod("a")]));
        world.set(WAITING, list(&[]));
        world.set(CLAIM, json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}));
        let csi = json!({"driver": "ours", "volumeHandle": "vol"});
        world.set(
            PERSISTENT_VOLUME,
            json!({"spec": {"csi": csi, "accessModes": ["ReadWriteOnce"]}}),
        );
        world.set(WRITERS, json!({"writers": [writer("a")]}));
        world.set(FENCE, json!({"fenced": true}));
        world.set(DELETE, json!({}));
        world.set("/events", json!({}));
        world.set("/secrets/tokens", json!({"data": {"token": "YWJj"}}));
        world
    }

    fn site(&self) -> Installation {
        Installation {
            api: self.mock.api.clone(),
            namespace: "storage".into(),
            driver_name: "ours".into(),
            server: format!("127.0.0.1:{}", self.mock.port).parse().unwrap(),
            token_secret: "tokens".into(),
            tls: None,
            deletes_pods: true,
        }
    }

    fn set(&self, key: &'static str, body: Value) {
        self.answers.lock().insert(key, vec![(200, body)]);
    }

    fn then(&self, key: &str, body: Value) {
        self.answers.lock().get_mut(key).unwrap().push((200, body));
    }

    fn refuse(&self, key: &'static str, status: u16) {
        self.answers.lock().insert(key, vec![(status, json!({"message": "refused"}))]);
    }

    fn edit(&self, key: &str, pointer: &str, value: Value) {
        *self.answers.lock().get_mut(key).unwrap()[0].1.pointer_mut(pointer).unwrap() = value;
    }

    fn calls(&self, part: &str) -> Vec<Call> {
        self.mock.calls.lock().iter().filter(|call| call.line.contains(part)).cloned().collect()
    }

    /// All requests that change something, other than events.
    fn changes(&self) -> Vec<String> {
        let lines = self.calls("").into_iter().map(|call| call.line);
        lines.filter(|line| !line.starts_with("GET") && !line.ends_with("/events")).collect()
    }

    #[track_caller]
    fn assert_only_event(&self, reason: &str, part: &str) {
        assert!(self.changes().is_empty(), "{part}: {:?}", self.changes());
        let events = self.calls("/events");
        assert_eq!(events.len(), 1, "{part}: {events:?}");
        assert_eq!(events[0].body["reason"], reason);
        assert!(events[0].body["message"].as_str().unwrap().contains(part), "{part}: {events:?}");
    }
}

fn list(items: &[Value]) -> Value {
    json!({"metadata": {"continue": ""}, "items": items})
}

fn status(is_ready: bool) -> Value {
    let status = if is_ready { "True" } else { "Unknown" };
    let ready =
        json!({"type": "Ready", "status": status, "lastTransitionTime": "2020-01-01T00:00:00Z"});
    json!({"phase": "Running", "hostIP": "127.0.0.1", "conditions": [ready]})
}

fn machines(ready: [bool; 3]) -> Value {
    list(&Vec::from_iter(["a", "b", "c"].into_iter().zip(ready).map(|(name, is_ready)| {
        json!({"metadata": {"name": name, "uid": name}, "spec": {}, "status": status(is_ready)})
    })))
}

fn pod(machine: &str) -> Value {
    json!({
        "metadata": {
            "name": "db",
            "namespace": "app",
            "uid": "first",
            "deletionGracePeriodSeconds": null,
            "ownerReferences": [{"kind": "StatefulSet", "controller": true}],
        },
        "spec": {"nodeName": machine, "volumes": [
            {"name": "data", "persistentVolumeClaim": {"claimName": "db-data"}},
            {"name": "token", "projected": {}},
        ]},
        "status": status(true),
    })
}

fn writer(machine: &str) -> Value {
    let id = format!("{}01", machine_mark(machine));
    json!({"id": id, "waiting": false, "migratable": false, "held": true, "silent": false})
}
