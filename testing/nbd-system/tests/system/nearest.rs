//! The server that a device, a copy or a virtual machine chooses.
//!
//! All processes use loopback, and `NBD_MACHINE` puts them on different machines.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use nbd_attach::{Migration, Preference, Target, WriterId};
use nbd_service::exit::USAGE;
use nbd_testkit::{Cluster, ServerProcess, nbdctl, wait_until};
use tokio::runtime::Runtime;

use crate::up::support::exits;

/// So long that a slow machine cannot change the choice.
const WAIT: Duration = Duration::from_secs(60);

/// A cluster with the volume `db`. Each node has a machine and a zone with its name.
struct Site {
    control: ServerProcess,
    cluster: Cluster,
}

impl Site {
    fn start(nodes: &[&str]) -> Self {
        let mut cluster = Cluster::builder().shards(&[nodes]).prepare();
        for node in cluster.nodes() {
            let name = node.name().to_owned();
            node.set_environment("NBD_MACHINE", &name);
            node.spawn();
        }
        cluster.nodes().iter_mut().for_each(|node| node.wait_ready());
        let site = Self { control: cluster.control(), cluster };
        wait_until("the latest format level", || {
            let upgrade = site.control.get("/api/v1/cluster/upgrade").json();
            upgrade["level"].is_number() && upgrade["level"] == upgrade["target_level"]
        });
        let node: &ServerProcess = site.cluster.node();
        exits(&mut site.command("volume create db --size=1MiB", &[node]), 0);
        site
    }

    fn balancer(&self, machine: &str, zone: &str) -> ServerProcess {
        let mut balancer = self.cluster.prepare_balancer(&[]);
        balancer.set_environment("NBD_MACHINE", machine);
        balancer.set_environment("NBD_ZONE", zone);
        balancer.start();
        wait_until("its map", || balancer.metric("cluster_map_version") > Some(0.0));
        balancer
    }

    fn command(&self, line: &str, servers: &[&ServerProcess]) -> Command {
        let (mut command, directory) = (nbdctl(), self.cluster.directory());
        command.current_dir(directory).env("XDG_STATE_HOME", directory).args(line.split(' '));
        command.env("NBDCTL_SERVER", format!("127.0.0.1:{}", self.control.http_address().1));
        command.env("NBDCTL_NBD", Vec::from_iter(servers.iter().copied().map(address)).join(","));
        command.env("NBD_NEAREST_WAIT", format!("{}s", WAIT.as_secs()));
        command
    }

    /// The position of the server that `qemu-disk` prints.
    fn choice(&self, servers: &[&ServerProcess], variables: &[(&str, &str)]) -> usize {
        let mut command = self.command("qemu-disk db --retry-for=60s", servers);
        let disk = String::from_utf8(exits(command.envs(variables.iter().copied()), 0).0).unwrap();
        let mut ports = servers.iter().map(|it| format!("port={},", it.nbd_address().1));
        ports.position(|port| disk.contains(&port)).unwrap()
    }
}

fn address(server: &ServerProcess) -> String {
    format!("127.0.0.1:{}", server.nbd_address().1)
}

fn metric(server: &ServerProcess, name: &str) -> f64 {
    server.metric(&format!("{name}{{shard=\"0\"}}")).unwrap_or(0.0)
}

#[test]
fn the_own_machine_comes_before_the_leaders_and_before_the_zones() {
    let mut site = Site::start(&["a"]);
    let places = [("w", ""), ("x", "a"), ("y", "east"), ("a", ""), ("z", "")];
    let balancers = places.map(|(machine, zone)| site.balancer(machine, zone));
    let servers = balancers.each_ref();
    let (_, error) =
        exits(site.command("export db -", &servers).env("NBD_NEAREST_WAIT", "no"), USAGE.into());
    assert!(error.contains("NBD_NEAREST_WAIT"), "{error}");

    site.control.kill_9();
    let client = [("NBD_MACHINE", "z"), ("NBD_ZONE", "east")];
    for best in 1..servers.len() {
        assert_eq!(site.choice(&servers[..=best], &client), best);
    }
    let node: &ServerProcess = site.cluster.node();
    assert_eq!(site.choice(&[servers[0], node], &client), 1);
    // A slow server can lose its turn, but the last one is asked only after a second.
    assert_ne!(site.choice(&servers, &[client[0], ("NBD_NEAREST_WAIT", "0s")]), 4);
}

#[test]
fn the_choice_follows_the_leader() {
    let mut site = Site::start(&["a", "b", "c"]);
    let balancers = [0, 1, 2].map(|index| site.balancer(site.cluster.at(index).name(), ""));
    let follows =
        |site: &Site| site.choice(&balancers.each_ref(), &[]) == site.cluster.wait_leader();
    wait_until("the machine of the first leader", || follows(&site));
    let leader = site.cluster.wait_leader();
    site.cluster.at_mut(leader).kill_9();
    wait_until("the machine of the next leader", || follows(&site));
}

#[test]
fn copies_move_their_data_through_the_leaders_machine() {
    let (site, image) = (Site::start(&["a"]), vec![7_u8; 1 << 20]);
    let (far, mut near) = (site.balancer("x", ""), site.balancer("a", ""));
    fs::write(site.cluster.directory().join("disk.img"), &image).unwrap();
    for line in [
        "import disk.img db",
        "export db copy.img",
        "repo init repo --key-file=key",
        "backup repo db --key-file=key",
        "restore repo db --as=restored --key-file=key",
    ] {
        exits(&mut site.command(line, &[&far, &near]), 0);
    }
    wait_until("the data of both writers", || metric(&near, "nbd_received_bytes_total") > 2e6);
    assert_eq!(metric(&far, "nbd_received_bytes_total"), 0.0);

    near.pause();
    let mut export = site.command("export restored -", &[&far, &near]);
    assert!(exits(export.env_remove("NBD_NEAREST_WAIT"), 0).0 == image);
    near.resume();
}

#[test]
fn a_device_opens_its_only_session_at_the_nearest_server_of_its_cluster() {
    let (site, other) = (Site::start(&["a"]), Site::start(&["a"]));
    let (far, near) = (site.balancer("x", ""), site.balancer("a", ""));
    // Without a name, it has the machine of this test.
    let foreign = other.balancer("", "");
    let preference =
        Preference { wait: WAIT.into(), zone: None, local_server: Some(address(&foreign)) };
    let target = Target {
        volume: "db".to_owned(),
        writer_id: WriterId::random(),
        read_only: false,
        snapshot: None,
        servers: vec![address(&far), address(&near)],
        follows_cluster: false,
        tls: None,
        migration: Migration::Off,
        preference,
    };
    let runtime = Runtime::new().unwrap();
    let _session = runtime.block_on(target.first_session(None, WAIT, WAIT)).unwrap();
    assert_eq!([&far, &near, &foreign].map(|it| metric(it, "nbd_sessions")), [0.0, 1.0, 0.0]);

    let locality = |name: &str| {
        let (server, export) = (address(&near), name.parse().unwrap());
        runtime.block_on(nbd_client::describe(&server, None, &export, WAIT)).unwrap().locality
    };
    assert!(locality("db").is_some() && locality("missing").is_none());
}

/// A proxy for `server` that greets at once, but answers a second late, as during an election.
fn slow_to_answer(server: &ServerProcess) -> String {
    let (listener, server) = (TcpListener::bind("127.0.0.1:0").unwrap(), address(server));
    let proxy = listener.local_addr().unwrap().to_string();
    let forward = |from: &TcpStream, to: &TcpStream, delay: Duration| {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        thread::spawn(move || {
            thread::sleep(delay);
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        });
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&server) else { return };
            forward(&server, &client, Duration::ZERO);
            forward(&client, &server, Duration::from_secs(1));
        }
    });
    proxy
}

#[test]
fn a_copy_reads_a_snapshot_in_the_cluster_that_has_confirmed_it() {
    let (site, other) = (Site::start(&["a"]), Site::start(&["a"]));
    let node: &ServerProcess = site.cluster.node();
    let foreign: &ServerProcess = other.cluster.node();
    let image = vec![7_u8; 1 << 20];
    fs::write(site.cluster.directory().join("disk.img"), &image).unwrap();
    exits(&mut site.command("import disk.img db", &[node]), 0);
    exits(&mut site.command("snapshot create db monday", &[node]), 0);
    exits(&mut other.command("snapshot create db monday", &[foreign]), 0);

    let mut export = site.command("export db@monday -", &[node]);
    export.env("NBDCTL_NBD", format!("{},{}", slow_to_answer(node), address(foreign)));
    assert!(exits(&mut export, 0).0 == image, "the data is from the other cluster");
}
