//! Clones, rollback and flatten, on three replicas.

use nbd_testkit::http::Response;
use nbd_testkit::{Cluster, NbdClient, ServerProcess};
use serde_json::{Value, json};

use crate::control::api::{control, create, get, wait_for};

const MIB: usize = 1 << 20;

/// The size of the volumes that [`create`] makes.
const SIZE: usize = 8 * MIB;

struct Fixture {
    control: ServerProcess,
    balancer: ServerProcess,
    cluster: Cluster,
}

/// A client that knows what its volume must contain.
struct Writer {
    client: NbdClient,
    content: Vec<u8>,
}

impl Writer {
    /// Writes bytes that differ for each `seed` and each block.
    fn write(&mut self, offset: usize, len: usize, seed: u8) {
        let part = &mut self.content[offset..offset + len];
        for (number, block) in (1..=251).cycle().zip(part.chunks_mut(4096)) {
            block.fill(seed);
            block[0] = number;
        }
        self.client.write(offset as u64, part).unwrap();
    }

    fn trim(&mut self, offset: usize, len: usize) {
        self.content[offset..offset + len].fill(0);
        self.client.trim(offset as u64, len as u64).unwrap();
    }

    /// Ends the session, and returns the volume's content.
    fn leave(self, fixture: &Fixture, name: &str) -> Vec<u8> {
        self.client.disconnect().unwrap();
        fixture.wait_until_detached(name);
        self.content
    }
}

impl Fixture {
    fn start() -> Self {
        let builder = Cluster::builder().replicas(3).auto_create(false);
        let mut cluster = builder.argument("--flatten-bytes-per-second=1MiB").start();
        cluster.wait_until_serving();
        Self { control: control(&cluster), balancer: cluster.balancer(), cluster }
    }

    fn post(&self, path: &str, key: Option<&str>, body: &Value) -> Response {
        let headers: Vec<_> = key.map(|key| ("Idempotency-Key", key)).into_iter().collect();
        self.control.send("POST", &format!("/api/v1/{path}"), &headers, &body.to_string())
    }

    #[track_caller]
    fn expect(&self, status: u16, path: &str, body: &Value) -> Value {
        let answer = self.post(path, None, body);
        assert_eq!(answer.status, status, "{path} {body}: {answer:?}");
        answer.json()
    }

    /// Takes a snapshot, and returns its path.
    #[track_caller]
    fn snapshot(&self, volume: &str, name: &str) -> String {
        let taken =
            self.expect(201, &format!("volumes/{volume}/snapshots"), &json!({"name": name}));
        format!("snapshots/{}", taken["id"].as_str().unwrap())
    }

    #[track_caller]
    fn clone_volume(&self, source: &str, name: &str) -> Value {
        self.expect(201, "volumes", &json!({"name": name, "source": source}))
    }

    #[track_caller]
    fn delete(&self, status: u16, path: &str) {
        let answer = self.control.send("DELETE", &format!("/api/v1/{path}"), &[], "");
        assert_eq!(answer.status, status, "{path}: {answer:?}");
    }

    fn attach(&self, name: &str, content: &[u8]) -> Writer {
        Writer { client: self.balancer.connect(name).unwrap(), content: content.to_vec() }
    }

    fn wait_until_detached(&self, name: &str) {
        wait_for(&self.control, &format!("volumes/{name}"), |volume| volume["sessions"] == 0);
    }

    #[track_caller]
    fn assert_content(&self, name: &str, expected: &[u8]) {
        let mut client = self.balancer.connect(name).unwrap();
        assert_eq!(client.size(), expected.len() as u64, "{name}");
        for (offset, part) in (0..).step_by(MIB).zip(expected.chunks(MIB)) {
            assert!(client.read(offset, part.len()).unwrap() == part, "{name} differs at {offset}");
        }
        client.disconnect().unwrap();
        self.wait_until_detached(name);
    }

    /// Creates a volume with `len` bytes of data and the snapshot `first`. Returns the content and
    /// the path of that snapshot.
    fn base(&self, name: &str, len: usize) -> (Vec<u8>, String) {
        create(&self.control, name);
        let mut writer = self.attach(name, &vec![0; SIZE]);
        writer.write(0, len, 1);
        (writer.leave(self, name), self.snapshot(name, "first"))
    }
}

#[test]
fn volumes_are_cloned_rolled_back_and_flattened() {
    let mut fixture = Fixture::start();
    clones_are_independent(&fixture);
    a_retry_finds_its_clone_without_the_source(&fixture);
    a_rollback_can_be_undone(&fixture);
    only_a_forced_rollback_disconnects_clients(&fixture);
    bad_requests_change_nothing(&fixture);
    a_deleted_parent_is_freed_by_a_flatten(&fixture);
    a_flatten_survives_writes_and_a_new_leader(&mut fixture);
    fixture.cluster.wait_until_equal();
}

fn clones_are_independent(fixture: &Fixture) {
    let (first, snapshot) = fixture.base("base", MIB);
    let mut base = fixture.attach("base", &first);
    base.write(4096, 8192, 2);
    let request = json!({"name": "old", "source": "base@first", "labels": {"a": "b"}});
    let [once, twice] = [(); 2].map(|()| fixture.post("volumes", Some("k"), &request));
    assert_eq!((once.status, twice.status, once.json()), (201, 200, twice.json()));
    assert_eq!((&once.json()["size"], &once.json()["labels"]), (&json!(SIZE), &request["labels"]));
    let other = fixture.post("volumes", Some("k"), &json!({"name": "old", "source": "base"}));
    assert_eq!(other.json()["type"], "/problems/key-reused", "{other:?}");
    let shown = get(&fixture.control, "volumes/old");
    let (parent, allocated) = (&shown["parent"], &shown["allocated"]);
    assert_eq!(
        json!([parent["volume"], parent["snapshot"], allocated]),
        json!(["base", "first", 0])
    );

    fixture.clone_volume("base", "live");
    assert_eq!(get(&fixture.control, "volumes/live")["parent"]["snapshot"], Value::Null);
    let live = base.content.clone();
    base.write(0, 3 * 4096, 3);
    let mut old = fixture.attach("old", &first);
    old.write(512, 1024, 4);
    old.write(MIB - 4096, 8192, 5);
    old.trim(128 << 10, 68 << 10);
    fixture.assert_content("old", &old.leave(fixture, "old"));
    fixture.assert_content("base", &base.leave(fixture, "base"));
    fixture.assert_content("live", &live);
    fixture.delete(409, &snapshot);
}

fn a_retry_finds_its_clone_without_the_source(fixture: &Fixture) {
    let clone = |source: &str| {
        fixture.post("volumes", Some("o"), &json!({"name": "orphan", "source": source})).status
    };
    create(&fixture.control, "gone");
    fixture.snapshot("gone", "s");
    assert_eq!(clone("gone@s"), 201);
    fixture.delete(204, "volumes/gone?with_snapshots=true&when_unused=true");
    assert_eq!(clone("gone@s"), 200);
    assert_eq!(clone("never@s"), 422, "the key belongs to another source");
    create(&fixture.control, "gone");
    assert_eq!(clone("gone@s"), 200, "the new volume has no such snapshot");
    fixture.snapshot("gone", "s");
    assert_eq!(clone("gone@s"), 200, "the new volume has one");
}

fn a_rollback_can_be_undone(fixture: &Fixture) {
    let (first, _) = fixture.base("db", MIB);
    fixture.expect(200, "volumes/db/resize", &json!({"size": SIZE + MIB}));
    let mut writer = fixture.attach("db", &[first.clone(), vec![0; MIB]].concat());
    writer.write(8192, 4096, 2);
    writer.write(SIZE, 4096, 3);
    let later = writer.leave(fixture, "db");
    let back = || fixture.post("volumes/db/rollback", Some("r"), &json!({"snapshot": "first"}));
    let done = back().json();
    assert_eq!((&done["size"], &done["repeated"]), (&json!(SIZE), &json!(false)), "{done}");
    assert!(done["saved_as"].as_str().unwrap().starts_with("before-rollback-"), "{done}");
    fixture.assert_content("db", &first);

    // The retry must keep what was written after the rollback, even with a client attached.
    let mut writer = fixture.attach("db", &first);
    writer.write(0, 512, 4);
    let retry = back().json();
    assert_eq!((&retry["repeated"], &retry["saved_as"]), (&json!(true), &done["saved_as"]));
    fixture.assert_content("db", &writer.leave(fixture, "db"));

    let undo = json!({"snapshot": done["saved_as"], "discard_current": true});
    assert_eq!(fixture.expect(200, "volumes/db/rollback", &undo)["saved_as"], Value::Null);
    let late = back().json();
    assert_eq!((&late["repeated"], &late["saved_as"]), (&json!(true), &done["saved_as"]));
    fixture.assert_content("db", &later);
    let snapshots = get(&fixture.control, "volumes/db/snapshots");
    assert_eq!(snapshots["items"].as_array().map(Vec::len), Some(2), "{snapshots}");
}

fn only_a_forced_rollback_disconnects_clients(fixture: &Fixture) {
    let (first, _) = fixture.base("busy", 4096);
    let export = format!("busy@single:{}", "1".repeat(32));
    let mut writer = fixture.attach(&export, &first);
    let refused = fixture.expect(409, "volumes/busy/rollback", &json!({"snapshot": "first"}));
    assert_eq!(refused["type"], "/problems/volume-attached");
    assert_eq!(refused["errors"][0]["field"], "/force");
    writer.write(0, 4096, 2);
    fixture.expect(200, "volumes/busy/rollback", &json!({"snapshot": "first", "force": true}));
    assert!(writer.client.write(0, &[3; 4096]).is_err());
    assert!(fixture.balancer.connect(&format!("{export},resume")).is_err(), "its cache is stale");
    fixture.assert_content("busy", &first);
}

fn bad_requests_change_nothing(fixture: &Fixture) {
    let before = get(&fixture.control, "volumes")["items"].as_array().map(Vec::len);
    let rollback = "volumes/base/rollback";
    for (path, body, status, text) in [
        ("volumes", json!({"name": "x", "source": "no"}), 404, "no volume \"no\""),
        ("volumes", json!({"name": "x", "source": "base@no"}), 404, "no snapshot \"no\""),
        ("volumes", json!({"name": "x", "source": "base@"}), 422, "/source"),
        ("volumes", json!({"name": "x", "source": ""}), 422, "/source"),
        ("volumes", json!({"name": "x", "source": 7}), 422, "/source"),
        ("volumes", json!({"name": "x", "source": "base", "size": SIZE}), 422, "/size"),
        ("volumes", json!({"name": "x@y", "source": "base"}), 422, "@"),
        ("volumes", json!({"name": "db", "source": "base"}), 409, "exists"),
        (rollback, json!({}), 422, "/snapshot: is required"),
        (rollback, json!({"snapshot": "no"}), 404, "no snapshot \"no\""),
        (rollback, json!({"snapshot": "first", "force": 1}), 422, "/force"),
        (rollback, json!({"snapshot": "first", "keep": true}), 400, "/keep"),
        ("volumes/no/rollback", json!({"snapshot": "first"}), 404, "no volume"),
        ("volumes/no/flatten", json!({}), 404, "no volume"),
    ] {
        let problem = fixture.expect(status, path, &body);
        assert!(problem["detail"].as_str().unwrap().contains(text), "{body}: {problem}");
    }
    assert_eq!(get(&fixture.control, "volumes")["items"].as_array().map(Vec::len), before);
    assert_eq!(fixture.expect(202, "volumes/base/flatten", &json!({}))["state"], "done");

    create(&fixture.control, "chain1");
    for length in 1..16 {
        fixture.clone_volume(&format!("chain{length}"), &format!("chain{}", length + 1));
    }
    let problem = fixture.expect(409, "volumes", &json!({"name": "x", "source": "chain16"}));
    assert!(problem["detail"].as_str().unwrap().contains("nbdctl volume flatten"), "{problem}");
    fixture.expect(202, "volumes/chain16/flatten", &json!({}));
    wait_for(&fixture.control, "operations/flatten-chain16", |it| it["state"] == "done");
    fixture.clone_volume("chain16", "chain17");
}

fn a_deleted_parent_is_freed_by_a_flatten(fixture: &Fixture) {
    let (first, snapshot) = fixture.base("own", 128 << 10);
    let request = json!({"snapshot": "first", "discard_current": true});
    fixture.expect(200, "volumes/own/rollback", &request);
    assert_eq!(get(&fixture.control, "volumes/own")["parent"]["snapshot"], "first");
    fixture.delete(204, &snapshot);
    wait_for(&fixture.control, "volumes/own", |volume| volume["parent"].is_null());
    fixture.assert_content("own", &first);
}

fn a_flatten_survives_writes_and_a_new_leader(fixture: &mut Fixture) {
    let (first, _) = fixture.base("image", 4 * MIB);
    fixture.clone_volume("image@first", "vm");
    let mut writer = fixture.attach("vm", &first);
    writer.write(3 * MIB + 512, 512, 2);
    let begun = fixture.post("volumes/vm/flatten", None, &json!({}));
    assert_eq!(begun.header("location"), Some("/api/v1/operations/flatten-vm"), "{begun:?}");
    let path = "operations/flatten-vm";
    let running = wait_for(&fixture.control, path, |it| it["progress"]["done"].as_u64() > Some(0));
    assert_eq!(running["progress"]["total"], 4 * MIB - (64 << 10), "one chunk is written");
    assert_eq!(get(&fixture.control, "operations")["items"][0]["id"], "flatten-vm");
    let leader = fixture.cluster.wait_leader();
    fixture.cluster.at_mut(leader).kill_9();

    // Change chunks on both sides of the copy's position, until the flatten has ended.
    for round in 0.. {
        writer.write(round * 331 % 1024 * 4096, 4096, 3);
        writer.trim(round * 173 % 1024 * 4096, 4096);
        let answer = fixture.control.get(&format!("/api/v1/{path}"));
        if answer.status == 200 && answer.json()["state"] == "done" {
            break;
        }
        assert!(round < 10_000, "{answer:?}");
    }
    let content = writer.leave(fixture, "vm");
    fixture.delete(204, "volumes/image?with_snapshots=true");
    fixture.assert_content("vm", &content);

    // Each replica has made its own copy, and must keep it over a restart.
    fixture.cluster.at_mut(leader).start();
    fixture.cluster.wait_until_equal();
    let leader = fixture.cluster.wait_leader();
    fixture.cluster.at_mut(leader).restart();
    fixture.assert_content("vm", &content);
}
