//! The queue of writers: `,migratable` and `,incoming`, and the fence that names a writer.

use nbd_model::writer::{NO_FOLLOWERS, TAKEN_OVER};
use nbd_testkit::{Snapshots, nbdctl, wait_for};

use super::*;
use crate::up::support::exits;

/// A cluster with the volume `v`.
struct Site {
    control: ServerProcess,
    balancer: ServerProcess,
    cluster: Cluster,
}

fn export(id: u8, mode: &str) -> String {
    format!("v@single:{id:032x},{mode}")
}

impl Site {
    fn start(replicas: usize, timeout: Duration) -> Self {
        let mut cluster = cluster(replicas, timeout);
        cluster.wait_for_map();
        let site = Self { control: cluster.control(), balancer: cluster.balancer(), cluster };
        site.run("volume create v --size 1MiB", 0);
        site
    }

    #[track_caller]
    fn run(&self, line: &str, code: i32) {
        let server = format!("127.0.0.1:{}", self.control.http_address().1);
        exits(nbdctl().env("NBDCTL_SERVER", server).args(line.split(' ')), code);
    }

    #[track_caller]
    fn attach(&self, id: u8, mode: &str) -> NbdClient {
        self.balancer.connect(&export(id, mode)).unwrap()
    }

    /// The holder `id`, and the writer with the next ID, which waits.
    fn pair(&self, id: u8) -> [NbdClient; 2] {
        let source = wait_admitted(&self.balancer.target(), &export(id, "migratable"));
        [source, self.attach(id + 1, "incoming")]
    }

    #[track_caller]
    fn assert_refused(&self, id: u8, mode: &str, reason: &str) {
        assert_forbidden(&self.balancer.target(), &export(id, mode), reason);
    }

    /// Waits until exactly the writers `ids` have `flag`, in this order.
    fn wait_writers(&self, flag: &str, ids: &[u8]) {
        let ids: Vec<_> = ids.iter().map(|id| json!(format!("{id:032x}"))).collect();
        wait_for(&format!("{ids:?} to be {flag}"), || {
            let reply = self.control.get("/api/v1/volumes/v/writers").json();
            let writers = reply["writers"].as_array().ok_or_else(|| reply.to_string())?;
            let found = writers.iter().filter(|it| it[flag] == true).map(|it| &it["id"]);
            found.eq(&ids).then_some(()).ok_or_else(|| reply.to_string())
        });
    }

    fn fence(&self, id: u8) -> bool {
        let path = format!("/api/v1/volumes/v/writers/{id:032x}/fence");
        self.control.send("POST", &path, &[], "").json()["fenced"].as_bool().unwrap()
    }
}

#[test]
fn only_a_mutation_takes_the_volume_in_both_modes() {
    let mut site = Site::start(1, NEVER);
    let mutations: [fn(&mut NbdClient); 3] = [
        |it| it.write(0, &[0; 4096]).unwrap(),
        |it| it.trim(0, 1 << 20).unwrap(),
        |it| it.write_zeroes(0, 4096, false).unwrap(),
    ];
    for (first, mode) in [(10, "--mode=replay"), (20, "--mode=splice")] {
        site.balancer = site.cluster.balancer_with(&[mode]);
        for (id, mutate) in (first..).step_by(2).zip(mutations) {
            let [mut source, mut target] = site.pair(id);
            assert!(!target.attached().export.flags.contains(TransmissionFlags::READ_ONLY));
            target.read(0, 512).unwrap();
            target.flush().unwrap();
            target.block_status(0, 4096).unwrap();
            target = site.attach(id + 1, "resume");
            source.write(0, &[id; 512]).unwrap();
            assert_eq!(target.read(0, 512).unwrap(), [id; 512]);
            assert!(sessions(&site.control).iter().any(|it| it["waiting"] == true));

            mutate(&mut target);
            // The log refuses writes at once. The leader closes the connection a moment later.
            wait_until("the source's end", || {
                source.read(0, 512).inspect(|data| assert_eq!(*data, [0; 512])).is_err()
            });
            site.assert_refused(id, "resume", TAKEN_OVER);
            assert_eq!(target.read(0, 512).unwrap(), [0; 512]);
            target.disconnect().unwrap();
            site.wait_writers("held", &[]);
        }
    }
    wait_until("an event", || site.control.get("/api/v1/events").body.contains("taken_over"));
}

#[test]
fn a_take_over_ends_earlier_writers_and_keeps_later_ones() {
    let site = Site::start(1, NEVER);
    let earlier = site.pair(1);
    let mut later = [3, 4, 5, 6, 7, 8].map(|id| site.attach(id, "incoming"));
    assert_eq!(refusal(&site.balancer.target(), &export(9, "incoming")).0, ERR_PLATFORM);
    later[0].write(0, b"new").unwrap();
    for mut writer in earlier {
        writer.write(0, b"old").unwrap_err();
    }
    site.wait_writers("waiting", &[4, 5, 6, 7, 8]);
    assert_eq!(later[5].read(0, 3).unwrap(), b"new");
}

#[test]
fn an_incoming_writer_needs_a_volume_and_the_consent_of_its_writer() {
    let site = Site::start(1, NEVER);
    let front = site.balancer.target();
    for mode in ["migratable", "incoming"] {
        assert_eq!(refusal(&front, &format!("no-{}", export(1, mode))).0, ERR_UNKNOWN);
        for bad in [export(0, mode), export(1, &format!("{mode},resume"))] {
            assert_eq!(refusal(&front, &bad).0, ERR_INVALID, "{bad}");
        }
    }
    assert_eq!(list_exports(front.address()).unwrap(), ["v"]);
    for (other, reason) in [("v", "for writing"), (A, NO_FOLLOWERS), ("v@single", NO_FOLLOWERS)] {
        let mut writer = wait_admitted(&front, other);
        site.assert_refused(3, "incoming", reason);
        writer.write(0, b"one").unwrap();
        writer.disconnect().unwrap();
    }
}

#[test]
fn a_target_that_dies_before_its_first_write_blocks_nobody() {
    let site = Site::start(1, TIMEOUT);
    let [mut source, target] = site.pair(1);
    drop(target);
    site.wait_writers("silent", &[2]);
    source.write(0, b"one").unwrap();
    source.disconnect().unwrap();
    wait_admitted(&site.balancer.target(), A).write(0, b"two").unwrap();
    site.assert_refused(2, "resume", "lost its right");
}

#[test]
fn an_incoming_writer_does_not_end_a_silent_source() {
    let site = Site::start(1, TIMEOUT);
    drop(site.pair(1));
    site.wait_writers("silent", &[1, 2]);
    let _target = site.attach(3, "incoming");
    site.attach(1, "resume").write(0, b"one").unwrap();
}

#[test]
fn a_dead_source_needs_no_timeout_and_stays_out_when_the_target_dies() {
    let site = Site::start(1, NEVER);
    let [source, mut target] = site.pair(1);
    drop(source);
    target.write(0, b"two").unwrap();
    drop(target);
    site.assert_refused(1, "resume", TAKEN_OVER);
    site.assert_refused(1, "migratable", TAKEN_OVER);
    site.attach(2, "resume").write(0, b"two").unwrap();
}

#[test]
fn a_take_over_outlasts_the_leader_and_the_load_balancer() {
    let mut site = Site::start(3, NEVER);
    let write = Command::Write { offset: 0, len: 3 };
    let [mut first, mut second] = site.pair(1);
    let mut third = site.attach(3, "incoming");
    let leader = site.cluster.wait_leader();
    second.send(&write, b"two").unwrap();
    site.cluster.at_mut(leader).kill_9();
    second.receive().unwrap().1.unwrap();
    first.write(0, b"one").unwrap_err();
    assert_eq!(third.read(0, 3).unwrap(), b"two");

    third.send(&write, b"six").unwrap();
    site.balancer.kill_9();
    site.balancer.start();
    site.attach(3, "resume").write(0, b"six").unwrap();
    site.assert_refused(2, "resume", TAKEN_OVER);
}

#[test]
fn a_first_write_from_a_replaced_connection_takes_nothing() {
    let site = Site::start(1, NEVER);
    let [mut source, _] = site.pair(1);
    let mut frozen = site.cluster.balancer();
    let mut old = frozen.connect(&export(2, "resume")).unwrap();
    frozen.pause();
    old.send(&Command::Write { offset: 0, len: 3 }, b"old").unwrap();
    let mut new = site.attach(2, "resume");
    frozen.resume();
    old.receive().unwrap_err();
    assert_eq!(new.read(0, 3).unwrap(), [0; 3]);
    source.write(0, b"one").unwrap();
}

#[test]
fn a_waiting_connection_passes_to_the_next_load_balancer() {
    let (site, endpoint) = (Site::start(1, NEVER), Endpoint::new());
    let [mut source, _] = site.pair(1);
    let mut before = endpoint.start(&site.cluster, &[]);
    let mut target = endpoint.connect(&export(2, "resume"));
    let _after = endpoint.spawn(&site.cluster, &[]);
    before.wait_success();
    source.write(0, b"one").unwrap();
    target.write(0, b"two").unwrap();
    source.write(0, b"one").unwrap_err();
}

#[test]
fn a_fence_a_rollback_and_a_deletion_end_all_writers() {
    let site = Site::start(1, NEVER);
    let api = Snapshots::of(&site.cluster);
    api.create("v", "monday");
    site.run("cluster set --keep-deleted 1h", 0);
    let assert_ends = |id, event: &dyn Fn()| {
        let writers = site.pair(id);
        event();
        for (id, mut writer) in (id..).zip(writers) {
            writer.write(0, b"old").unwrap_err();
            site.assert_refused(id, "resume", "lost its right");
        }
    };
    assert_ends(1, &|| site.run("volume fence v", 0));
    assert_ends(3, &|| api.roll_back("v", "monday"));
    assert_ends(5, &|| {
        api.delete_volume("v");
        site.run("volume undelete v", 0);
    });
}

#[test]
fn a_delayed_handshake_does_not_outlast_a_rollback() {
    let site = Site::start(1, NEVER);
    let (api, front) = (Snapshots::of(&site.cluster), site.balancer.target());
    wait_until("format level 7", || {
        Handshake::new(&front).ask(option::INFO, &export(1, "place")) == ACK
    });
    api.create("v", "monday");
    let mut delayed = Handshake::new(&front);
    assert_eq!(delayed.ask(option::INFO, A), ACK);
    let _device = site.balancer.connect(A).unwrap();
    api.roll_back("v", "monday");
    assert_eq!(delayed.ask(option::GO, A), ERR_PLATFORM);
    assert_forbidden(&front, A_RESUMES, "lost its right");
}

#[test]
fn a_waiting_writer_counts_as_a_client_and_outlasts_other_changes() {
    let site = Site::start(1, NEVER);
    let [source, mut target] = site.pair(1);
    source.disconnect().unwrap();
    site.wait_writers("migratable", &[2]);
    site.run("volume rm v --yes", 3);
    site.run("volume rename v w", 3);
    site.run("snapshot create v monday", 0);
    site.run("volume rollback v monday --yes", 3);
    site.run("volume clone v copy", 0);
    assert_eq!(site.control.get("/api/v1/volumes/copy/writers").json(), json!({"writers": []}));
    site.run("volume set v --iops 100", 0);
    site.run("volume grow v +1MiB", 0);
    site.wait_writers("waiting", &[2]);
    target.write(1 << 20, b"two").unwrap();
    site.wait_writers("waiting", &[]);
}

#[test]
fn a_named_fence_never_hits_another_writer() {
    let site = Site::start(1, NEVER);
    let [mut first, mut second] = site.pair(1);
    assert!(site.fence(2));
    second.write(0, b"two").unwrap_err();
    site.assert_refused(2, "resume", "lost its right");
    first.write(0, b"one").unwrap();

    let mut third = site.attach(3, "incoming");
    site.run(&format!("volume fence v --writer {:032x}", 1), 0);
    first.write(0, b"one").unwrap_err();
    third.write(0, b"six").unwrap();

    assert!(site.fence(3));
    let mut successor = site.balancer.connect(A).unwrap();
    assert_eq!([1, 2, 3, 4].map(|id| site.fence(id)), [false; 4]);
    for bad in ["", "a", &"0".repeat(32)] {
        site.run(&format!("volume fence v --writer={bad}"), 64);
    }
    assert_eq!(site.control.send("POST", "/api/v1/volumes/v/writers/a/fence", &[], "").status, 400);
    assert_eq!(site.control.get("/api/v1/volumes/missing/writers").status, 404);
    successor.write(0, b"ten").unwrap();
}

#[test]
fn a_full_queue_drops_its_oldest_silent_waiting_writer() {
    let site = Site::start(1, TIMEOUT);
    let [source, _living] = site.pair(1);
    drop((source, [3, 4, 5, 6, 7, 8].map(|id| site.attach(id, "incoming"))));
    site.wait_writers("silent", &[1, 3, 4, 5, 6, 7, 8]);
    let _target = site.attach(9, "incoming");
    site.wait_writers("held", &[1, 2, 4, 5, 6, 7, 8, 9]);
    site.assert_refused(3, "resume", "lost its right");
    site.attach(1, "resume").write(0, b"one").unwrap();
}

mod long {
    use nbd_proto::constants::option_reply::ERR_UNSUP;
    use nbd_system::upgrade::Release;
    use nbd_testkit::{binary, require_tools, tools};

    use super::*;

    #[test]
    fn a_queue_needs_its_format_level_and_an_old_load_balancer_serves_only_the_holder() {
        require_tools!["zstd"];
        let release = Release::named("a80df317");
        let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
            return tools::skip(file!(), "needs earlier releases, which run on x86-64");
        };
        let builder = Cluster::builder().replicas(1).argument("--log-segment-bytes=4MiB");
        let mut cluster = builder.prepare();
        let [old_node, old_balancer] = ["nbd-replica", "nbd-lb"].map(|name| {
            let program = cluster.directory().join(name);
            release.unpack_program(&program);
            program
        });
        cluster.at_mut(0).set_program(old_node);
        cluster.at_mut(0).start();
        cluster.wait_for_map();
        let mut site = Site { control: cluster.control(), balancer: cluster.balancer(), cluster };
        site.run("volume create v --size 1MiB", 0);
        let assert_level_too_low = |site: &Site| {
            for mode in ["migratable", "incoming"] {
                let (error, text) = refusal(&site.balancer.target(), &export(1, mode));
                assert!(error == ERR_UNSUP && text.contains("nbdctl cluster upgrade"), "{text}");
            }
        };
        assert_level_too_low(&site);
        site.cluster.at_mut(0).terminate();
        site.cluster.at_mut(0).set_program(binary("nbd-replica"));
        site.cluster.at_mut(0).start();
        assert_level_too_low(&site);
        site.run("cluster upgrade", 0);

        let [_, mut target] = site.pair(1);
        let mut old = site.cluster.prepare_balancer(&[]);
        old.set_program(old_balancer);
        old.start();
        for mode in ["migratable", "incoming"] {
            assert_eq!(refusal(&old.target(), &export(3, mode)).0, ERR_INVALID);
        }
        assert_eq!(refusal(&old.target(), &export(2, "resume")).0, ERR_PLATFORM);
        let mut source = old.connect(&export(1, "resume")).unwrap();
        source.write(0, b"one").unwrap();
        target.write(0, b"two").unwrap();
        source.write(0, b"one").unwrap_err();
        assert_forbidden(&old.target(), &export(1, "resume"), "lost its right");
        assert_eq!(old.connect(&export(2, "resume")).unwrap().read(0, 3).unwrap(), b"two");
    }
}
