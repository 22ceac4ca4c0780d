//! The cluster ID keeps copies and empty clusters away from the clients of the real cluster.

use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use nbd_model::{ShardId, shard_of};
use nbd_testkit::{
    Cluster, ClusterBuilder, NodeProcess, ServerProcess, list_exports, nbdctl, wait_until,
};

use crate::up::support::exits;

fn builder() -> ClusterBuilder {
    Cluster::builder().argument("--log-segment-bytes=4MiB").argument("--health-deadline=200ms")
}

fn control(cluster: &Cluster) -> ServerProcess {
    cluster.control_with(&["--deadline=1s"])
}

fn ask(control: &ServerProcess, arguments: &str) -> Command {
    let (host, port) = control.http_address();
    let mut command = nbdctl();
    command.args(arguments.split(' ')).arg(format!("--server=http://{host}:{port}"));
    command
}

fn succeeds(control: &ServerProcess, arguments: &str) -> bool {
    ask(control, arguments).output().unwrap().status.success()
}

fn line(command: &mut Command) -> String {
    String::from_utf8(exits(command, 0).0).unwrap().trim_end().to_owned()
}

fn id_of(control: &ServerProcess) -> String {
    wait_until("a cluster ID", || succeeds(control, "cluster id"));
    line(&mut ask(control, "cluster id"))
}

fn set_id(node: &NodeProcess, id: &str) -> Command {
    let mut command = nbdctl();
    command.args(["cluster", "set-id", "--id", id, "--data-dir"]).arg(node.data_directory());
    command
}

fn edit(cluster: &Cluster, change: impl FnOnce(String) -> String) {
    let text = fs::read_to_string(cluster.cluster_file()).unwrap();
    fs::write(cluster.cluster_file(), change(text)).unwrap();
}

fn pin(cluster: &Cluster, id: &str) {
    edit(cluster, |text| format!("cluster_id = \"{id}\"\n{text}"));
}

/// Gives a node the gRPC address of another node, in the file of `cluster`.
fn misdirect(cluster: &Cluster, from: &NodeProcess, to: &NodeProcess) {
    let port = |node: &NodeProcess| format!(":{}\"", node.grpc_address().1);
    edit(cluster, |text| text.replace(&port(from), &port(to)));
}

fn copy_directory(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-aT").arg(from).arg(to).status();
    assert!(copied.unwrap().success());
}

fn wait_in_health(server: &ServerProcess, text: &str) {
    wait_until(text, || {
        let health = nbd_testkit::http::get(server.http_address(), "/health");
        health.is_ok_and(|health| health.body.contains(text))
    });
}

fn first_block(server: &ServerProcess) -> u8 {
    server.connect("v").unwrap().read(0, 4096).unwrap()[0]
}

fn write(server: &ServerProcess, fill: u8) {
    server.connect("v").unwrap().write(0, &[fill; 4096]).unwrap();
}

#[test]
fn a_restored_copy_and_its_original_refuse_each_other() {
    let builder = builder().replicas(3);
    let (mut original, mut copy) = (builder.clone().start(), builder.prepare());
    let original_id = id_of(&control(&original));
    // The copies end at different entries, and no checkpoint covers the entry with the ID.
    for index in 0..3 {
        if index < 2 {
            write(original.at(2), index + 1);
        }
        original.at_mut(index.into()).kill_9();
    }
    for index in 0..3 {
        copy_directory(original.at(index).data_directory(), copy.at(index).data_directory());
        original.at_mut(index).spawn();
    }
    original.wait_until_serving();

    let id = line(nbdctl().args(["cluster", "new-id"]));
    exits(&mut set_id(original.at(0), &id), 3);
    exits(&mut set_id(copy.at(1), &original_id), 3);
    exits(&mut set_id(copy.at(0), "12ab"), 64);
    exits(&mut set_id(copy.at(0), &id), 0);
    let assert_refuses = |node: &mut NodeProcess, advice: &str| {
        node.spawn();
        assert_eq!(node.wait_exit().code(), Some(1));
        assert!(node.stderr().contains(advice), "{}", node.tail());
    };
    assert_refuses(copy.at_mut(0), &format!("set cluster_id = \"{id}\""));
    pin(&copy, &id);
    assert_refuses(copy.at_mut(1), "run `nbdctl cluster set-id`");
    (0..3).for_each(|index| _ = exits(&mut set_id(copy.at(index), &id), 0));

    // The copy's file has the address of an original node.
    misdirect(&copy, copy.at(2), original.at(2));
    (0..2).for_each(|index| copy.at_mut(index).spawn());
    wait_in_health(original.at(2), &format!("the caller has the cluster ID {id}"));
    let (copy_control, copy_balancer) = (control(&copy), copy.balancer());
    assert_eq!((id_of(&copy_control), first_block(&copy_balancer)), (id.clone(), 2));
    write(&copy_balancer, 3);
    let (_, printed) = exits(&mut ask(&copy_control, "health"), 1);
    assert!(printed.contains(&format!("has the cluster ID {original_id} instead")), "{printed}");

    // The original's file has the address of a copied node, and no ID.
    misdirect(&original, original.at(0), copy.at(0));
    let (original_control, original_balancer) = (control(&original), original.balancer());
    assert_eq!((id_of(&original_control), first_block(&original_balancer)), (original_id, 2));
    wait_until("a new volume", || succeeds(&original_control, "volume create w --size 1MiB"));
    assert_eq!(list_exports(copy_balancer.nbd_address()).unwrap(), ["v"]);

    // An empty node joins the copy, and keeps the copy's ID although the log has another one.
    misdirect(&copy, original.at(2), copy.at(2));
    (0..2).for_each(|index| copy.at_mut(index).restart());
    copy.at_mut(2).wipe();
    copy.at_mut(2).start();
    copy.at_mut(2).restart();
    assert_eq!(first_block(copy.at(2)), 3);
    wait_until("the deletion", || succeeds(&copy_control, "volume rm v --force --yes"));
    assert_eq!(first_block(&original_balancer), 2);
}

#[test]
fn a_single_writer_does_not_resume_on_a_restored_copy() {
    const WRITER: &str = "v@single:0000000000000000000000000000000a";
    let builder = builder().replicas(3);
    let (mut original, mut copy) = (builder.clone().start(), builder.prepare());
    wait_until("single writers", || original.at(0).connect(WRITER).is_ok());
    original.wait_until_equal();
    let id = line(nbdctl().args(["cluster", "new-id"]));
    for index in 0..3 {
        original.at_mut(index).kill_9();
        copy_directory(original.at(index).data_directory(), copy.at(index).data_directory());
        exits(&mut set_id(copy.at(index), &id), 0);
    }
    pin(&copy, &id);
    let marker = copy.at(0).data_directory().join("restored");
    let marked = fs::read(&marker).unwrap();
    (0..2).for_each(|index| copy.at_mut(index).spawn());
    copy.at_mut(0).wait_ready();
    let resumes = |copy: &Cluster| copy.at(0).connect(&format!("{WRITER},resume")).is_ok();
    assert!(!resumes(&copy));

    // The copy's own writers are not affected by a node that starts late, by a repeated command, or
    // by the marker that a crash or an earlier release leaves.
    drop(copy.at(0).connect(WRITER).unwrap());
    copy.at_mut(2).start();
    copy.at_mut(0).kill_9();
    exits(&mut set_id(copy.at(0), &id), 0);
    fs::write(marker, marked).unwrap();
    copy.at_mut(0).start();
    copy.wait_until_equal();
    assert!(resumes(&copy));
}

// Goal: a recovery keeps the ID, and supersedes only the replicas that have this ID.
#[test]
fn a_recovered_copy_does_not_supersede_its_original() {
    let builder = builder().replicas(3);
    let (mut original, mut copy) = (builder.clone().start(), builder.prepare());
    let original_id = id_of(&control(&original));
    write(original.at(0), 1);
    original.wait_until_equal();
    (0..3).for_each(|index| original.at_mut(index).kill_9());
    copy_directory(original.at(0).data_directory(), copy.at(0).data_directory());
    let recover = |cluster: &Cluster, index: usize| {
        let mut command = nbdctl();
        command.args(["recover", "--yes", "--cluster"]).arg(cluster.cluster_file());
        exits(command.arg("--data-dir").arg(cluster.at(index).data_directory()), 0);
    };
    let id = line(nbdctl().args(["cluster", "new-id"]));
    exits(&mut set_id(copy.at(0), &id), 0);
    pin(&copy, &id);
    recover(&copy, 0);
    copy.at_mut(0).start();
    assert_eq!((id_of(&control(&copy)), first_block(copy.at(0))), (id, 1));

    misdirect(&original, original.at(0), copy.at(0));
    (1..3).for_each(|index| original.at_mut(index).spawn());
    wait_in_health(copy.at(0), &format!("the caller has the cluster ID {original_id}"));
    original.wait_until_serving();
    write(original.at(1), 2);
    assert_eq!((first_block(original.at(2)), first_block(copy.at(0))), (2, 1));

    (1..3).for_each(|index| original.at_mut(index).kill_9());
    misdirect(&original, copy.at(0), original.at(0));
    recover(&original, 1);
    original.at_mut(1).start();
    assert_eq!(id_of(&control(&original)), original_id);
    original.at_mut(2).spawn();
    wait_in_health(original.at(2), "was recovered without");
}

#[test]
fn nodes_without_their_disks_serve_no_client_of_a_load_balancer() {
    // The volume is in shard 1, which takes its ID from shard 0.
    let two = 2.try_into().unwrap();
    let mut names = (0..).map(|number| format!("v{number}"));
    let name = names.find(|name| shard_of(name.as_bytes(), two) == ShardId(1)).unwrap();
    let mut cluster = builder().shards(&[&["nbd-1-1"], &["nbd-2-1"]]).start();
    let (control, balancer) = (control(&cluster), cluster.balancer());
    let id = id_of(&control);
    let (_, errors) = exits(&mut ask(&control, "health"), 0);
    assert!(!errors.contains("cluster_id"), "only a terminal gets advice: {errors}");
    let summary = control.get("/api/v1/cluster").json();
    let advice = summary["id_advice"].as_str().unwrap();
    assert!(advice.contains(&format!("cluster_id = \"{id}\"")), "{advice}");
    wait_in_health(cluster.at(1), &id);
    wait_in_health(&balancer, &id);
    wait_until("shard 0 to see the ID everywhere", || {
        cluster.at(0).stderr().contains("all shards have the cluster ID")
    });
    let mut client = balancer.connect(&name).unwrap();
    client.write(0, &[7; 4096]).unwrap();

    let disk = |node: &NodeProcess| node.data_directory().with_extension("disk");
    let unmount = |node: &mut NodeProcess| {
        node.kill_9();
        fs::rename(node.data_directory(), disk(node)).unwrap();
        node.spawn();
    };
    unmount(cluster.at_mut(1));
    wait_in_health(cluster.at(1), "formed again on empty disks");
    let started_later = self::control(&cluster);
    let (_, printed) = exits(&mut ask(&started_later, &format!("volume show {name}")), 4);
    assert!(printed.contains("the node's replica has none"), "{printed}");
    let (_, printed) = exits(&mut ask(&started_later, "health"), 4);
    assert!(!printed.contains("cluster_id ="), "the key would approve the empty shard: {printed}");
    unmount(cluster.at_mut(0));
    let reading = thread::spawn(move || client.read(0, 4096).unwrap());
    wait_in_health(&balancer, &format!("the caller has the cluster ID {id}, but the node has"));
    assert_eq!(balancer.get("/health").status, 503);
    assert!(balancer.metric("cluster_id_conflicts_total") > Some(0.0));
    let (printed, _) = exits(&mut ask(&control, "health"), 4);
    assert!(String::from_utf8(printed).unwrap().contains("cluster ID"));

    pin(&cluster, &id);
    for node in cluster.nodes() {
        node.kill_9();
        node.wipe();
        node.spawn();
        wait_in_health(node, "cluster_id forbids a new cluster");
    }
    assert!(!reading.is_finished(), "the client must wait");

    for node in cluster.nodes() {
        node.kill_9();
        node.wipe();
        fs::rename(disk(node), node.data_directory()).unwrap();
        node.spawn();
    }
    assert_eq!(reading.join().unwrap(), [7; 4096]);
    wait_until("a healthy cluster", || succeeds(&control, "health"));
}

#[test]
fn a_process_of_the_original_never_adopts_the_id_of_a_copy() {
    let (mut original, mut copy) = (builder().start(), builder().prepare());
    write(original.at(0), 1);
    original.at_mut(0).kill_9();
    copy_directory(original.at(0).data_directory(), copy.at(0).data_directory());
    let id = line(nbdctl().args(["cluster", "new-id"]));
    exits(&mut set_id(copy.at(0), &id), 0);
    pin(&copy, &id);
    copy.at_mut(0).start();

    // Only the wrong address answers.
    misdirect(&original, original.at(0), copy.at(0));
    let control = control(&original);
    assert!(!succeeds(&control, "volume rm v --force --yes"), "the copy has lost its volume");
    wait_in_health(copy.at(0), "the caller has no ID");
    assert_eq!(list_exports(copy.at(0).nbd_address()).unwrap(), ["v"]);
}

#[test]
fn a_shard_takes_the_id_only_from_a_majority_of_shard_0() {
    let other = builder().start();
    wait_until("an ID", || other.at(0).stderr().contains("all shards have the cluster ID"));
    let first = ["nbd-1-1", "nbd-1-2", "nbd-1-3"];
    let mut cluster = builder().shards(&[&first, &["nbd-2-1"]]).prepare();
    // Shard 1 starts first, and its file has an address of another cluster with the same name.
    let correct = fs::read_to_string(cluster.cluster_file()).unwrap();
    misdirect(&cluster, cluster.at(0), other.at(0));
    cluster.at_mut(3).spawn();
    wait_until("a leader", || {
        cluster.at(3).health().is_some_and(|it| it.shards[0].role == "leader")
    });
    edit(&cluster, |_| correct);
    (0..3).for_each(|index| cluster.at_mut(index).spawn());

    wait_in_health(cluster.at(3), &id_of(&control(&cluster)));
    assert!(!cluster.at(3).stderr().contains("formed again"), "{}", cluster.at(3).tail());
}

#[test]
fn the_id_is_shown_only_when_all_shards_have_it() {
    let mut cluster = builder().shards(&[&["nbd-1-1"], &["nbd-2-1"]]).prepare();
    cluster.at_mut(0).spawn();
    wait_in_health(cluster.at(0), "\"cluster_id\"");
    let control = control(&cluster);
    exits(&mut ask(&control, "cluster id"), 4);
    let mut balancer = cluster.prepare_balancer(&[]);
    balancer.spawn();
    wait_until("the ID of shard 0", || balancer.stderr().contains("cluster ID found"));
    wait_in_health(&balancer, "unavailable");
    let health = balancer.get("/health").body;
    assert!(!health.contains("\"cluster_id\""), "{health}");
    cluster.at_mut(1).spawn();
    let id = id_of(&control);
    wait_in_health(cluster.at(1), &id);
    wait_in_health(&balancer, &id);
}

#[test]
fn a_new_id_can_be_undone_only_until_the_node_has_run() {
    let mut cluster = builder().start();
    let (original_id, id) = (id_of(&control(&cluster)), line(nbdctl().args(["cluster", "new-id"])));
    cluster.at_mut(0).kill_9();
    for next in [&id, &original_id, &id] {
        exits(&mut set_id(cluster.at(0), next), 0);
    }
    pin(&cluster, &id);
    cluster.at_mut(0).start();
    cluster.at_mut(0).kill_9();
    assert!(exits(&mut set_id(cluster.at(0), &original_id), 3).1.contains("has run as a copy"));
}
