//! What operators may do to the volume of a single writer.

use std::io::Write as _;
use std::time::{Duration, Instant};

use nbd_proto::{Command, encode_disconnect};
use nbd_testkit::http::Response;
use nbd_testkit::{ClientError, Cluster, NbdClient, ServerProcess, wait_until};
use serde_json::{Value, json};

use crate::control::api::{control, create, wait_for};

const ID: &str = "0000000000000000000000000000000a";

/// The writer timeout of the test that waits for it.
const TIMEOUT: Duration = Duration::from_secs(2);

struct Fixture {
    control: ServerProcess,
    cluster: Cluster,
}

impl Fixture {
    fn start(timeout: Duration) -> Self {
        let flag = format!("--writer-timeout={}s", timeout.as_secs());
        let mut cluster = Cluster::builder().replicas(1).auto_create(false).argument(&flag).start();
        cluster.wait_until_serving();
        let control = control(&cluster);
        wait_for(&control, "cluster/upgrade", |it| it["level"].as_u64() >= Some(4));
        Self { control, cluster }
    }

    fn connect(&self, export: &str) -> Result<NbdClient, ClientError> {
        NbdClient::connect(self.cluster.at(0).target().address(), export)
    }

    fn resume(&self, volume: &str) -> Result<NbdClient, ClientError> {
        self.connect(&format!("{volume}@single:{ID},resume"))
    }

    /// Creates a volume, and attaches its single writer.
    fn written(&self, volume: &str) -> NbdClient {
        create(&self.control, volume);
        let mut writer = self.connect(&format!("{volume}@single:{ID}")).unwrap();
        writer.write(0, &[1; 512]).unwrap();
        writer
    }

    /// Closes the socket without `NBD_CMD_DISC`, like a load balancer that restarts.
    fn lose(&self, volume: &str, writer: NbdClient) {
        drop(writer);
        wait_for(&self.control, &format!("volumes/{volume}"), |it| it["sessions"] == 0);
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Response {
        self.control.send(method, &format!("/api/v1/volumes/{path}"), &[], body)
    }

    fn snapshot(&self, volume: &str) {
        let taken = self.send("POST", &format!("{volume}/snapshots"), r#"{"name":"s"}"#);
        assert_eq!(taken.status, 201, "{taken:?}");
    }

    fn roll_back(&self, volume: &str) -> Response {
        self.send("POST", &format!("{volume}/rollback"), r#"{"snapshot":"s"}"#)
    }

    fn fence(&self, volume: &str) -> Value {
        self.send("POST", &format!("{volume}/fence"), "").json()
    }
}

#[track_caller]
fn assert_names_the_remedy(text: &str) {
    assert!(text.contains(ID) && text.contains("nbdctl volume fence"), "{text}");
}

#[track_caller]
fn assert_held(answer: &Response) {
    assert_eq!(answer.status, 409, "{answer:?}");
    assert_eq!(answer.json()["type"], "/problems/volume-attached");
    assert_names_the_remedy(answer.json()["detail"].as_str().unwrap());
}

#[track_caller]
fn refusal(attached: Result<NbdClient, ClientError>) -> String {
    match attached {
        Err(ClientError::Refused { message, .. }) => message,
        other => panic!("the attach is not refused: {other:?}"),
    }
}

/// Repeats a request while it is refused with 409, and returns the next status.
fn status_after_refusals(request: impl Fn() -> Response) -> u16 {
    let started = Instant::now();
    loop {
        let answer = request();
        if answer.status != 409 {
            return answer.status;
        }
        assert!(started.elapsed().as_secs() < 60, "the answer stays {answer:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_writer_between_two_connections_keeps_its_volume() {
    let fixture = Fixture::start(Duration::from_secs(3600));
    fixture.lose("v", fixture.written("v"));
    assert_held(&fixture.send("DELETE", "v", ""));
    fixture.snapshot("v");
    assert_held(&fixture.send("DELETE", "v?with_snapshots=true", ""));
    assert_held(&fixture.send("DELETE", "v?with_snapshots=true&when_unused=true", ""));
    assert_held(&fixture.roll_back("v"));
    let mut writer = fixture.resume("v").unwrap();
    assert_eq!(writer.read(0, 512).unwrap(), [1; 512]);
    fixture.lose("v", writer);
    assert_eq!(fixture.send("DELETE", "v?with_snapshots=true&force=true", "").status, 204);
}

#[test]
fn a_late_fence_that_names_its_writer_spares_the_successor() {
    let fixture = Fixture::start(Duration::from_secs(3600));
    let fence = |id: &str| fixture.send("POST", &format!("v/writers/{id}/fence"), "");
    fixture.lose("v", fixture.written("v"));
    let listed =
        json!({"id": ID, "waiting": false, "migratable": false, "held": true, "silent": false});
    assert_eq!(fixture.send("GET", "v/writers", "").json(), json!({"writers": [listed]}));
    assert_eq!(fence("a").status, 400);
    assert_eq!(fence(ID).json(), json!({"fenced": true, "writer_id": ID}));
    assert!(refusal(fixture.resume("v")).contains("lost its right"));
    let mut successor = fixture.connect(&format!("v@single:{}", "b".repeat(32))).unwrap();
    assert_eq!(fence(ID).json()["fenced"], false);
    successor.write(0, &[2; 512]).unwrap();
}

#[test]
fn a_silent_writer_yields_only_to_an_operator_or_a_single_writer() {
    let fixture = Fixture::start(TIMEOUT);
    for volume in ["kept", "taken", "back"] {
        fixture.lose(volume, fixture.written(volume));
    }
    // This writer falls silent last, so its deletion shows that all timeouts have ended.
    fixture.lose("gone", fixture.written("gone"));
    assert_eq!(status_after_refusals(|| fixture.send("DELETE", "gone", "")), 204);

    fixture.snapshot("back");
    assert_eq!(fixture.roll_back("back").status, 200);
    fixture.connect("taken@single").unwrap();

    // No request that fails may cost the writer its right.
    fixture.snapshot("kept");
    assert_eq!(fixture.send("DELETE", "kept", "").json()["type"], "/problems/volume-has-snapshots");
    let _reader = fixture.connect("kept@ro").unwrap();
    assert_eq!(fixture.roll_back("kept").status, 409);
    refusal(fixture.connect(&format!("kept@single:{},resume", "b".repeat(32))));
    assert_names_the_remedy(&refusal(fixture.connect("kept")));
    let splicing = fixture.cluster.balancer_with(&["--mode=splice"]);
    assert_names_the_remedy(&refusal(splicing.connect("kept")));
    fixture.resume("kept").unwrap().write(0, &[2; 512]).unwrap();
}

#[test]
fn a_rollback_that_meets_a_limit_leaves_a_silent_writer_its_volume() {
    let fixture = Fixture::start(TIMEOUT);
    create(&fixture.control, "v");
    let roll_back =
        |name: &str| fixture.send("POST", "v/rollback", &json!({"snapshot": name}).to_string());
    // Each rollback to the newest snapshot makes the chain of branches longer.
    let mut names = (0..100).map(|number| format!("s{number}"));
    let too_deep = names.find(|name| {
        let taken = fixture.send("POST", "v/snapshots", &json!({"name": name}).to_string());
        assert_eq!(taken.status, 201, "{taken:?}");
        roll_back(name).status != 200
    });
    let too_deep = too_deep.unwrap();
    let limit = roll_back(&too_deep).json()["type"].clone();
    assert_ne!(limit, "/problems/volume-attached");

    fixture.lose("v", fixture.connect(&format!("v@single:{ID}")).unwrap());
    wait_until("the writer timeout", || roll_back(&too_deep).json()["type"] == limit);
    assert_names_the_remedy(&refusal(fixture.connect("v")));
}

// Goal: the kernel sends `NBD_CMD_DISC` and closes its socket, although it is owed a reply.
#[test]
fn a_disconnect_during_a_read_frees_the_volume() {
    let mut fixture = Fixture::start(Duration::from_secs(3600));
    create(&fixture.control, "v");
    let mut balancer = fixture.cluster.balancer();
    let mut writer = balancer.connect(&format!("v@single:{ID}")).unwrap();
    fixture.cluster.at_mut(0).pause();
    writer.send(&Command::Read { offset: 0, len: 512, dont_fragment: false }, &[]).unwrap();
    // A flush needs no leader. Its reply shows that the read has begun.
    writer.flush().unwrap();
    // The load balancer finds the last requests together with the end of the connection.
    balancer.pause();
    writer.send(&Command::Write { offset: 0, len: 512 }, &[1; 512]).unwrap();
    let mut disconnect = Default::default();
    encode_disconnect(&mut disconnect, writer.attached().replies);
    writer.stream().write_all(&disconnect).unwrap();
    drop(writer);
    balancer.resume();
    fixture.cluster.at_mut(0).resume();
    wait_until("a plain attach", || fixture.connect("v").is_ok());
}

#[test]
fn a_fenced_writer_never_writes_again() {
    let fixture = Fixture::start(Duration::from_secs(3600));
    let mut living = fixture.written("living");
    let mut reader = fixture.connect("living@ro").unwrap();
    fixture.lose("absent", fixture.written("absent"));
    fixture.written("left").disconnect().unwrap();
    for volume in ["living", "absent", "left"] {
        assert_eq!(fixture.fence(volume), json!({"fenced": true, "writer_id": ID}), "{volume}");
        assert!(refusal(fixture.resume(volume)).contains("lost its right"), "{volume}");
        let mut shared = fixture.connect(volume).unwrap();
        assert_eq!(fixture.fence(volume), json!({"fenced": false, "writer_id": null}));
        shared.write(512, &[3; 512]).unwrap();
    }
    living.write(0, &[2; 512]).unwrap_err();
    assert_eq!(reader.read(0, 512).unwrap(), [1; 512]);

    create(&fixture.control, "no-id");
    let mut anonymous = fixture.connect("no-id@single").unwrap();
    assert_eq!(fixture.fence("no-id"), json!({"fenced": true, "writer_id": null}));
    anonymous.write(0, &[2; 512]).unwrap_err();
    assert_eq!(fixture.send("DELETE", "no-id", "").status, 204);
    assert_eq!(fixture.fence("no-id")["status"], 404);
}

#[test]
fn a_reader_can_tell_that_its_volume_was_rolled_back_or_replaced() {
    let fixture = Fixture::start(TIMEOUT);
    let balancer = fixture.cluster.balancer();
    let branch = || {
        let reader = balancer.connect("v@ro,branch").unwrap();
        reader.attached().export.description.clone().unwrap()
    };
    create(&fixture.control, "v");
    let first = branch();
    fixture.snapshot("v");
    assert_eq!(fixture.send("POST", "v/resize", r#"{"size":16777216}"#).status, 200);
    assert_eq!(branch(), first);
    assert_eq!(status_after_refusals(|| fixture.roll_back("v")), 200);
    let second = branch();
    assert_eq!(fixture.send("DELETE", "v?with_snapshots=true&force=true", "").status, 204);
    create(&fixture.control, "v");
    let third = branch();
    assert!(first != second && second != third && third != first, "{first}, {second}, {third}");
}
