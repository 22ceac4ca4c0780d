//! `nbdctl` with the addresses of several machines, of which some fail.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use nbd_testkit::{
    Cluster, ServerProcess, binary, free_port, nbdctl, require_tools, tools, wait_until,
    without_settings,
};

use crate::up::support::exits;

/// Much more than a pipe and the buffers of a copy hold.
const IMAGE_BYTES: usize = 48 << 20;

/// A cluster with three load balancers and control APIs, which a configuration file lists.
struct Site {
    balancers: [ServerProcess; 3],
    controls: [ServerProcess; 3],
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::start();
        let balancers = [(); 3].map(|()| cluster.balancer());
        let controls = [(); 3].map(|()| cluster.control());
        let nbd = balancers.each_ref().map(|it| format!("127.0.0.1:{}", it.nbd_address().1));
        let server = controls.each_ref().map(|it| format!("127.0.0.1:{}", it.http_address().1));
        let config = format!("server = {server:?}\nnbd = {nbd:?}\n");
        fs::write(cluster.directory().join("nbdctl.toml"), config).unwrap();
        wait_until("the latest format level", || {
            let upgrade = controls[0].get("/api/v1/cluster/upgrade").json();
            upgrade["level"].is_number() && upgrade["level"] == upgrade["target_level"]
        });
        Self { balancers, controls, cluster }
    }

    fn command(&self, line: &str) -> Command {
        let (mut command, directory) = (nbdctl(), self.cluster.directory());
        command.current_dir(directory).env("XDG_STATE_HOME", directory);
        command.arg("--config=nbdctl.toml").args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> Vec<u8> {
        exits(&mut self.command(line), 0).0
    }

    fn kill(&mut self, machine: usize) {
        self.balancers[machine].kill_9();
        self.controls[machine].kill_9();
    }

    /// Like a machine without power, it refuses no connection and sends nothing.
    fn freeze(&mut self, machine: usize) {
        self.balancers[machine].pause();
        self.controls[machine].pause();
    }
}

fn image(bytes: usize) -> Vec<u8> {
    let mut image = Vec::from_iter(1..=251).repeat(bytes.div_ceil(251));
    image.truncate(bytes);
    image
}

#[test]
fn commands_pass_over_a_dead_and_a_frozen_machine() {
    let (mut site, image) = (Site::start(), image(1 << 20));
    fs::write(site.cluster.directory().join("disk.img"), &image).unwrap();
    site.kill(0);
    site.freeze(1);
    for line in [
        "import disk.img db --create",
        "snapshot create db@monday",
        "volume clone db@monday copy --copy",
        "repo init repo --key-file=key",
        "backup repo copy --key-file=key",
        "restore repo copy --as=restored --key-file=key",
    ] {
        site.run(line);
    }
    assert!(site.run("export restored -") == image);
    let disk = String::from_utf8(site.run("qemu-disk db")).unwrap();
    assert!(disk.contains(&format!("port={},", site.balancers[2].nbd_address().1)), "{disk}");
    site.kill(1);
    site.kill(2);
    exits(&mut site.command("volume list"), 4);
    exits(&mut site.command("export db -"), 4);
}

#[test]
fn running_copies_move_to_the_next_machine() {
    let (mut site, image) = (Site::start(), image(IMAGE_BYTES));
    site.run(&format!("volume create db --size={IMAGE_BYTES}"));
    let mut import = site.command("import - db").stdin(Stdio::piped()).spawn().unwrap();
    let (start, rest) = image.split_at(IMAGE_BYTES / 2);
    import.stdin.as_mut().unwrap().write_all(start).unwrap();
    site.freeze(0);
    import.stdin.take().unwrap().write_all(rest).unwrap();
    let imported = import.wait_with_output().unwrap();
    assert!(imported.status.success(), "{imported:?}");

    // The frozen load balancer still has writes of the import, which must not arrive now.
    let newer = vec![7; 1 << 20];
    let mut client = site.balancers[2].connect("db").unwrap();
    client.write(start.len() as u64, &newer).unwrap();
    site.balancers[0].resume();
    wait_until("the end of its clients", || {
        site.balancers[0].metric("nbd_connections") == Some(0.0)
    });

    let mut export = site.command("export db -").spawn().unwrap();
    let mut first = [0; 512];
    export.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
    site.kill(0);
    site.kill(1);
    let exported = export.wait_with_output().unwrap();
    assert!(exported.status.success(), "{}", String::from_utf8_lossy(&exported.stderr));
    assert!(
        [&first[..], &exported.stdout].concat() == [start, &newer, &rest[newer.len()..]].concat()
    );
}

#[test]
fn a_spare_address_of_another_cluster_is_refused() {
    let (site, other) = (Site::start(), Cluster::builder().default_size("1MiB").start());
    drop(other.front().connect("db").unwrap());
    site.run("volume create db --size=1MiB");
    fs::write(site.cluster.directory().join("disk.img"), image(4096)).unwrap();
    let nbd =
        format!("--nbd=127.0.0.1:{},127.0.0.1:{}", free_port(), other.front().nbd_address().1);
    for line in ["export db -", "import disk.img db --allow-clients"] {
        let (_, error) = exits(site.command(line).arg(&nbd), 3);
        assert!(error.contains("serves another cluster"), "{error}");
    }
    assert!(other.front().connect("db").unwrap().read(0, 4096).unwrap() == [0; 4096]);
}

/// The load balancer is not at the default address, so the export must learn of it.
const SECURED_MACHINE: &str = r#"
ip link set lo up && ip address add 10.9.0.1/32 dev lo
echo 'name = "prod"
nodes = [{ name = "a", nbd = "10.9.0.1:11001", grpc = "10.9.0.1:11002", http = "10.9.0.1:11003" }]
shards = [{ replicas = ["a"] }]' > c.toml
"$0" ca init --cluster c.toml --policy require
"$0" ca issue admin local
"$0" service nbd-replica --cluster c.toml --tls tls/a --node a --data-dir a \
    --log-segment-bytes 4MiB &
"$0" service nbd-lb --cluster c.toml --tls tls/balancer --nbd 0.0.0.0:10900 &
"$0" service nbd-control --cluster c.toml --tls tls/control --http 0.0.0.0:8090 &
"$0" health --wait --tls tls/local
"$0" health --wait || echo "refused with $?"
export NBDCTL_MACHINE_CONFIG=machine.toml XDG_CONFIG_HOME=$PWD
printf 'server = "10.9.0.1:8090"\ntls = "tls/local"\n' > machine.toml
until "$0" balancer list | grep ' up '; do sleep 0.1; done
"$0" volume create db --size 1MiB
echo "exported $("$0" export db - | wc -c)"
"#;

// Method: namespaces give the test the default ports, and end all its processes.
#[test]
fn a_secured_machine_needs_no_flags() {
    require_tools!["unshare", "ip"];
    let isolated = || {
        let mut command = without_settings("unshare");
        command.args(["--net", "--pid", "--mount-proc", "--fork", "--kill-child"]);
        command
    };
    if !isolated().arg("true").status().unwrap().success() {
        return tools::skip(file!(), "needs the right to create namespaces");
    }
    let (directory, mut script) = (tempfile::tempdir().unwrap(), isolated());
    script.args(["timeout", "90", "sh", "-ec", SECURED_MACHINE]).arg(binary("nbdctl"));
    let output = script.current_dir(&directory).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    for expected in ["refused with 5", "10.9.0.1:10900", "exported 1048576"] {
        assert!(printed.contains(expected), "{output:?}");
    }
}
