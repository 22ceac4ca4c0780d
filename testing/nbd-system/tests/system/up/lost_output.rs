//! Services whose output cannot be written, or whose terminal is closed.

use std::fs::File;
use std::process::{Child, Command, Stdio};

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{NbdClient, free_port, http, nbdctl, wait_until};
use tempfile::TempDir;

use crate::up::support::{SMALL_LOG, Up, command, exits, replica_ports, wait};

/// A process that is killed on drop, and its HTTP port.
struct Service {
    child: Child,
    http: u16,
}

impl Service {
    fn start(command: &mut Command, http: u16, output: fn() -> Stdio) -> Self {
        let child = command.env("RUST_LOG", "info").stdout(output()).stderr(output()).spawn();
        Self { child: child.unwrap(), http }
    }

    /// Waits until the service is ready and has counted a dropped line.
    #[track_caller]
    fn wait_for_dropped_lines(&mut self) {
        wait_until("a ready service that has dropped lines", || {
            assert_eq!(self.child.try_wait().unwrap(), None, "the service has ended");
            let get = |path| http::get(("127.0.0.1", self.http), path).ok();
            let metrics = get("/metrics").map(|page| page.body).unwrap_or_default();
            let count = |line: &str| {
                line.strip_prefix("process_log_lines_dropped_total ")?.parse::<u64>().ok()
            };
            metrics.lines().find_map(count).is_some_and(|count| count > 0)
                && get("/readyz").is_some_and(|page| page.status == 200)
        });
    }

    #[track_caller]
    fn stop(mut self, signal: Signal) {
        send_signal(self.child.id(), signal);
        assert_eq!(wait(&mut self.child).code(), Some(0));
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn full_disk() -> Stdio {
    File::options().write(true).open("/dev/full").unwrap().into()
}

fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

/// A directory whose `cluster.toml` has one node, with this HTTP port.
fn directory_with_cluster_file(http: u16) -> TempDir {
    let (directory, nbd, grpc) = (TempDir::new().unwrap(), free_port(), free_port());
    let cluster = format!(
        "name = 'test'\n[[nodes]]\nname = 'a'\nnbd = '127.0.0.1:{nbd}'\n\
         grpc = '127.0.0.1:{grpc}'\nhttp = '127.0.0.1:{http}'\n[[shards]]\nreplicas = ['a']\n"
    );
    std::fs::write(directory.path().join("cluster.toml"), cluster).unwrap();
    directory
}

/// Runs `program` with a shell command before it.
fn after_shell_command(first: &str, program: &Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{first}; exec \"$@\""), "sh"]).arg(program.get_program());
    shell.args(program.get_args()).stdin(Stdio::null());
    shell
}

/// Runs `program` with SIGHUP enabled, even if the tests run under `nohup`.
fn as_in_a_terminal(program: &Command) -> Command {
    let mut env = Command::new("env");
    env.arg("--default-signal=HUP").arg(program.get_program()).args(program.get_args());
    for (removed, _) in program.get_envs().filter(|(_, value)| value.is_none()) {
        env.env_remove(removed);
    }
    env.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    env
}

#[test]
fn services_run_without_their_output_and_survive_sighup() {
    for output in [full_disk, closed_pipe] {
        let [http, lb_nbd, front_nbd] = [(); 3].map(|()| free_port());
        let directory = directory_with_cluster_file(http);
        let start = |line: String, http| {
            Service::start(nbdctl().args(line.split(' ')).current_dir(&directory), http, output)
        };
        let start_on_free_port = |line: String| {
            let http = free_port();
            start(format!("{line} --http=127.0.0.1:{http}"), http)
        };
        let (file, log) = ("--cluster=cluster.toml", SMALL_LOG.join(" "));
        let mut services = [
            start(format!("service nbd-replica {file} --node=a --data-dir=a {log}"), http),
            start_on_free_port(format!("service nbd-lb {file} --nbd=127.0.0.1:{lb_nbd}")),
            start_on_free_port(format!("service nbd-control {file}")),
            start_on_free_port(format!(
                "balance --nbd=127.0.0.1:{front_nbd} --backends=127.0.0.1:{lb_nbd}"
            )),
        ];
        services.iter_mut().for_each(Service::wait_for_dropped_lines);
        let mut client = NbdClient::connect(("127.0.0.1", front_nbd), "vol1").unwrap();
        services.iter().for_each(|service| send_signal(service.child.id(), Signal::HUP));
        client.write(0, &[7; 4096]).unwrap();
        client.disconnect().unwrap();
        services.iter_mut().for_each(Service::wait_for_dropped_lines);
        services.into_iter().rev().for_each(|service| service.stop(Signal::TERM));
    }
}

#[test]
fn a_log_file_at_its_size_limit_ends_no_service() {
    let http = free_port();
    let mut control = nbdctl();
    control.args(["service", "nbd-control", &format!("--http=127.0.0.1:{http}")]);
    let directory = directory_with_cluster_file(free_port());
    let mut limited = after_shell_command("ulimit -f 0", control.arg("--cluster=cluster.toml"));
    let file = || tempfile::tempfile().unwrap().into();
    let mut service = Service::start(limited.current_dir(&directory), http, file);
    service.wait_for_dropped_lines();
    service.stop(Signal::TERM);
}

#[test]
fn exit_codes_do_not_depend_on_standard_error() {
    for line in ["service nbd-lb --cluster=/nonexistent", "probe nowhere", "up --shards=x"] {
        let status = nbdctl().args(line.split(' ')).stderr(full_disk()).status().unwrap();
        assert_eq!(status.code(), Some(64), "{line}");
    }
}

#[test]
fn up_stops_cleanly_when_its_terminal_is_closed() {
    for flags in [&["--replicas=1"][..], &["--replicas=1", "--processes"]] {
        let (directory, nbd, http) = (TempDir::new().unwrap(), free_port(), free_port());
        let mut up = command(directory.path(), nbd, http);
        up.args(SMALL_LOG).args(flags).arg(format!("--ports={}", replica_ports()));
        let printed = Up::spawn(&mut as_in_a_terminal(&up), nbd, http).stop(Signal::HUP);
        assert!(printed.contains("Stopping."), "{printed}");
    }
}

#[test]
fn up_keeps_running_under_nohup_and_without_its_output() {
    let (directory, nbd, http) = (TempDir::new().unwrap(), free_port(), free_port());
    let mut up = command(directory.path(), nbd, http);
    up.args(SMALL_LOG).args(["--replicas=1", &format!("--ports={}", replica_ports())]);
    let mut up = Service::start(&mut after_shell_command("trap '' HUP", &up), http, full_disk);
    up.wait_for_dropped_lines();
    send_signal(up.child.id(), Signal::HUP);
    for volume in ["vol1", "vol2", "vol3"] {
        let mut client = NbdClient::connect(("127.0.0.1", nbd), volume).unwrap();
        client.write(0, &[7; 4096]).unwrap();
    }
    up.wait_for_dropped_lines();
    up.stop(Signal::TERM);
}

#[test]
fn a_configuration_check_reports_a_full_output() {
    let directory = directory_with_cluster_file(free_port());
    for line in [
        "service nbd-replica --cluster=cluster.toml --node=a --data-dir=a",
        "service nbd-lb --cluster=cluster.toml",
        "service nbd-control --cluster=cluster.toml",
        "balance --nbd=127.0.0.1:2 --http=127.0.0.1:3 --backends=127.0.0.1:1",
    ] {
        let mut check = nbdctl();
        check.args(line.split(' ')).arg("--check-config").current_dir(&directory);
        let (_, messages) = exits(check.stdout(full_disk()), 1);
        assert!(messages.starts_with("error: print the configuration: "), "{line}: {messages}");
    }
}
