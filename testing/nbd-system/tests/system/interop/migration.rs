//! `nbdctl qemu-migrate`, and live migrations between two real libvirt daemons.

use std::fs::{self, File};

use nbd_testkit::{Cluster, ServerProcess, Snapshots, nbdctl, wait_until};

use crate::up::support::exits;

/// The output of `qemu-disk --libvirt`, which must exit with `code`.
#[track_caller]
fn disk(server: &ServerProcess, words: &[&str], code: i32) -> String {
    let command = ["qemu-disk", "--libvirt", "--nbd", &server.uri("")];
    String::from_utf8(exits(nbdctl().args(command).args(words), code).0).unwrap()
}

/// The export name of the first disk in `xml`.
fn export(xml: &str) -> &str {
    xml.split('\'').find(|value| value.contains("@single:")).unwrap()
}

fn domain(disks: &str) -> String {
    let other = "<disk  type=\"file\"><source file='/é&amp;' /></disk><!-- note -->";
    format!("\u{feff}<domain>\r\n<devices>{other}{disks}</devices></domain>\r\n")
}

#[track_caller]
fn qemu_migrate(cluster: &Cluster, input: impl AsRef<[u8]>, code: i32) -> (String, String) {
    let path = cluster.directory().join("input");
    fs::write(&path, input).unwrap();
    let (xml, errors) = exits(nbdctl().arg("qemu-migrate").stdin(File::open(path).unwrap()), code);
    assert_eq!(xml.is_empty(), code != 0);
    (String::from_utf8(xml).unwrap(), errors)
}

fn cluster_with_volumes() -> (Cluster, Snapshots) {
    let mut cluster = Cluster::start();
    cluster.wait_for_map();
    let api = Snapshots::of(&cluster);
    api.create_volume("a", 1 << 20);
    api.create_volume("b", 1 << 20);
    (cluster, api)
}

#[test]
fn qemu_migrate_changes_only_the_writer_ids() {
    let (cluster, api) = cluster_with_volumes();
    let node = cluster.node();
    let disks = ["a", "b"].map(|volume| disk(node, &[volume, "--migratable"], 0));
    wait_until("a released ID", || api.get("/volumes/a/writers")["writers"][0]["held"] == false);
    assert!(qemu_migrate(&cluster, domain(&disks[0]), 3).1.contains("start it first"));
    let sources = disks.each_ref().map(|disk| node.connect(export(disk)).unwrap());
    let mut expected = domain(&disks.concat());
    let (output, _) = qemu_migrate(&cluster, &expected, 0);
    let changed = output.split("<target").skip(1);
    for ((old, new), mut source) in disks.iter().zip(changed).zip(sources) {
        expected = expected.replace(export(old), export(new));
        assert!(export(new).ends_with(",resume"), "{new}");
        let mut target = node.connect(export(new)).unwrap();
        source.write(0, b"one").unwrap();
        target.write(0, b"two").unwrap();
        node.connect(export(old)).unwrap_err();
    }
    assert_eq!(output, expected);
    assert_eq!(qemu_migrate(&cluster, domain(""), 0).0, domain(""));
    node.connect(export(&disk(node, &["a", "--incoming"], 0))).unwrap().write(0, b"six").unwrap();
    // A machine that has lost a volume must not get it back through a migration.
    qemu_migrate(&cluster, output, 3);
}

#[test]
fn qemu_migrate_registers_nothing_for_bad_input() {
    let (cluster, api) = cluster_with_volumes();
    let node = cluster.node();
    let (good, fixed) = (disk(node, &["a", "--migratable"], 0), disk(node, &["b"], 0));
    let _sources = [&good, &fixed].map(|disk| node.connect(export(disk)).unwrap());
    let with_second = |from: &str, to: &str| domain(&(good.clone() + &fixed.replace(from, to)));
    qemu_migrate(&cluster, with_second("</disk>", ""), 64);
    qemu_migrate(&cluster, with_second("@single:", "@single:x"), 64);
    qemu_migrate(&cluster, with_second("<source", "<source tls='yes'"), 64);
    qemu_migrate(&cluster, with_second("b@", "missing@"), 2);
    qemu_migrate(&cluster, domain(&good) + &" ".repeat(4 << 20), 64);
    qemu_migrate(&cluster, b"\xff\xfe<\0", 64);
    disk(node, &["a@monday", "--incoming"], 64);
    disk(node, &["missing", "--incoming"], 2);
    assert_eq!(api.get("/volumes/a/writers")["writers"].as_array().unwrap().len(), 1);
    assert!(qemu_migrate(&cluster, domain(&fixed), 3).1.contains("--migratable"));
}

mod long {
    use nbd_system::libvirt::{Host, NEEDS, Phase, guest};
    use nbd_testkit::tools::skip;

    use super::*;

    const PHASES: [Phase; 3] = [Phase::Prepared, Phase::Copied, Phase::Switched];

    /// Runs `test` with a guest on the first host. The cluster's front is a load balancer.
    fn with_guest(replicas: usize, test: impl FnOnce(&mut Cluster, &Host, &Host)) {
        let Some([a, b]) = Host::pair().unwrap() else { return skip(file!(), NEEDS) };
        let mut cluster = Cluster::builder().replicas(replicas).start();
        cluster.wait_for_map();
        cluster.put_balancer_in_front();
        guest::install(cluster.front().connect("vm").unwrap()).unwrap();
        a.boot(&disk(cluster.front(), &["vm", "--migratable", "--reconnect-delay=2s"], 0)).unwrap();
        assert_runs(&cluster, &a);
        test(&mut cluster, &a, &b);
    }

    fn counter(cluster: &Cluster) -> u32 {
        guest::counter(&mut cluster.front().connect("vm@ro").unwrap()).unwrap()
    }

    #[track_caller]
    fn assert_runs(cluster: &Cluster, host: &Host) {
        // The first change may be from a write that was in flight.
        for _ in 0..2 {
            let before = counter(cluster);
            wait_until("the guest writes", || counter(cluster) != before);
        }
        assert_eq!(host.virsh("domstate vm").unwrap(), "running");
    }

    fn restart(host: &Host) {
        wait_until("the machine is off", || host.virsh("domstate vm").unwrap() == "shut off");
        host.virsh("start vm").unwrap();
    }

    #[test]
    fn a_guest_outlasts_50_migrations_of_which_a_third_are_cancelled() {
        with_guest(1, |cluster, a, b| {
            let (mut source, mut target) = (a, b);
            for round in 0..50 {
                let before = counter(cluster);
                source.prepare(&mut nbdctl()).unwrap();
                if round % 3 == 0 {
                    source.migrate_and_cancel(target).unwrap();
                } else {
                    source.migrate(target).unwrap();
                    (source, target) = (target, source);
                }
                assert_runs(cluster, source);
                assert!(counter(cluster) > before, "the guest has restarted in round {round}");
                assert_eq!(target.virsh("list --all --name").unwrap(), "");
            }
            let queue = cluster.control().get("/api/v1/volumes/vm/writers").json();
            assert_eq!(queue["writers"].as_array().unwrap().len(), 1, "{queue}");
        });
    }

    #[test]
    fn a_guest_at_the_local_socket_outlasts_each_load_balancer_and_migrates() {
        let Some([a, b]) = Host::pair().unwrap() else { return skip(file!(), NEEDS) };
        let (cluster, _) = cluster_with_volumes();
        guest::install(cluster.front().connect("vm").unwrap()).unwrap();
        let mut balancers = [(); 2].map(|()| cluster.balancer());
        let servers = balancers.each_ref().map(|it| format!("127.0.0.1:{}", it.nbd_address().1));
        let [config, socket] = ["nbdctl.toml", "nbd.sock"].map(|it| cluster.directory().join(it));
        fs::write(&config, format!("nbd = {servers:?}\n")).unwrap();
        let mut service = nbdctl();
        service.arg("service").arg(format!("--parent={}", std::process::id()));
        service.args(["nbd-socket", "--nbd", &servers.join(","), "--socket"]);
        let mut forwarder = service.arg(&socket).spawn().unwrap();
        wait_until("the socket", || socket.exists());
        let command = || {
            let mut command = nbdctl();
            command.arg("--config").arg(&config);
            command
        };
        let xml = exits(command().args(["qemu-disk", "vm", "--libvirt", "--migratable"]), 0).0;
        let xml = String::from_utf8(xml).unwrap();
        assert!(xml.contains("transport='unix'"), "{xml}");
        a.boot(&xml).unwrap();
        for (balancer, (source, target)) in balancers.iter_mut().zip([(&a, &b), (&b, &a)]) {
            assert_runs(&cluster, source);
            balancer.pause();
            assert_runs(&cluster, source);
            balancer.resume();
            source.prepare(&mut command()).unwrap();
            source.migrate_and_cancel(target).unwrap();
            source.prepare(&mut command()).unwrap();
            let migration = source.migrate_with(target, Phase::Copied, || balancer.kill_9());
            migration.unwrap().finish().unwrap();
            assert_runs(&cluster, target);
            balancer.start();
        }
        forwarder.kill().unwrap();
        forwarder.wait().unwrap();
    }

    #[test]
    fn no_write_of_a_continued_old_qemu_arrives() {
        with_guest(1, |cluster, a, b| {
            a.prepare(&mut nbdctl()).unwrap();
            let migration = a.migrate_with(b, Phase::Switched, || {
                assert_runs(cluster, b);
                b.virsh("suspend vm").unwrap();
                let last = counter(cluster);
                a.monitor("cont").unwrap();
                wait_until("an error", || a.monitor("query-status").unwrap().contains("io-error"));
                assert_eq!(counter(cluster), last);
                b.virsh("resume vm").unwrap();
            });
            migration.unwrap().finish().unwrap();
            assert_runs(cluster, b);
        });
    }

    #[test]
    fn the_leader_is_killed_at_each_phase() {
        with_guest(3, |cluster, a, b| {
            for (phase, (source, target)) in PHASES.into_iter().zip([(a, b), (b, a), (a, b)]) {
                source.prepare(&mut nbdctl()).unwrap();
                let leader = cluster.wait_leader();
                let kill = || cluster.at_mut(leader).kill_9();
                source.migrate_with(target, phase, kill).unwrap().finish().unwrap();
                assert_runs(cluster, target);
                cluster.at_mut(leader).start();
            }
        });
    }

    #[test]
    fn the_source_is_killed_at_each_phase() {
        with_guest(1, |cluster, a, b| {
            for (phase, (source, target)) in PHASES.into_iter().zip([(a, b), (a, b), (b, a)]) {
                source.prepare(&mut nbdctl()).unwrap();
                let migration = source.migrate_with(target, phase, || source.kill_qemu().unwrap());
                let result = migration.unwrap().finish();
                if phase == Phase::Prepared {
                    result.unwrap_err();
                    restart(source);
                    assert_runs(cluster, source);
                } else {
                    result.unwrap();
                    assert_runs(cluster, target);
                }
            }
        });
    }

    #[test]
    fn the_target_is_killed_at_each_phase() {
        with_guest(1, |cluster, a, b| {
            let old = a.virsh("dumpxml vm").unwrap();
            for phase in [Phase::Prepared, Phase::Copied] {
                a.prepare(&mut nbdctl()).unwrap();
                a.migrate_with(b, phase, || b.kill_qemu().unwrap()).unwrap().finish().unwrap_err();
                assert_runs(cluster, a);
            }
            a.prepare(&mut nbdctl()).unwrap();
            let migration = a.migrate_with(b, Phase::Switched, || {
                assert_runs(cluster, b);
                b.kill_qemu().unwrap();
            });
            migration.unwrap().finish().unwrap();
            cluster.front().connect(export(&old)).unwrap_err();
            restart(b);
            assert_runs(cluster, b);
        });
    }
}
