//! The commands that `nbdctl up` prints work as they are written.

use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{free_port, nbdctl, require_tools, tools, wait_until};
use tempfile::TempDir;

use crate::up::support::{SMALL_LOG, Up, replica_ports, wait};

/// An attach needs a kernel device, so it only checks the volume.
const SUDO: &str = r#"sudo() { "$@" --print; }; "#;

/// Stands in for a virtual machine, and has the same parser for the value of `-blockdev`.
const QEMU: &str = r#"bash -c 'exec qemu-io --image-opts "$2"' qemu"#;

/// Starts one replica, with the load balancer and the control API on `host`.
fn start(data: &Path, host: &str, nbd: u16, arguments: &[&str]) -> Up {
    let (mut command, http) = (nbdctl(), free_port());
    command.args(["up", "--replicas=1", "--data-dir"]).arg(data).args(SMALL_LOG).args(arguments);
    for (flag, port) in [("nbd", nbd), ("http", http), ("api", free_port())] {
        command.arg(format!("--{flag}={host}:{port}"));
    }
    if !data.join("cluster.toml").exists() {
        command.arg(format!("--ports={}", replica_ports()));
    }
    Up::spawn(&mut command, nbd, http)
}

/// Runs `line` in a shell that refuses unquoted brackets, as zsh does.
fn shell(line: &str) -> Command {
    let line = line.replace("qemu-system-x86_64 -m 1G", QEMU);
    let mut command = Command::new("bash");
    command.args(["-O", "failglob", "-c", &format!("{SUDO}{line}")]);
    command.env("no_proxy", "*").stdin(Stdio::null());
    command
}

#[test]
fn the_commands_of_the_welcome_work_with_ipv4_and_ipv6() {
    require_tools!["bash", "nbdinfo", "qemu-io"];
    for host in ["127.0.0.1", "[::1]"] {
        if TcpListener::bind(format!("{host}:0")).is_err() {
            tools::skip(file!(), &format!("needs the address {host}"));
            continue;
        }
        let directory = TempDir::new().unwrap();
        let up = start(directory.path(), host, free_port(), &[]);
        let indented = up.welcome.lines().filter_map(|line| line.strip_prefix("  "));
        let commands: Vec<&str> = indented.filter(|line| !line.starts_with("http:")).collect();
        assert_eq!(commands.len(), 7, "{}", up.welcome);
        for line in commands {
            let output = shell(line).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
        }
    }
}

#[test]
fn the_disk_of_the_qemu_command_survives_a_restart() {
    require_tools!["bash", "qemu-io"];
    let (directory, nbd) = (TempDir::new().unwrap(), free_port());
    let up = start(directory.path(), "127.0.0.1", nbd, &[]);
    let line = |part: &str| up.welcome.lines().find(|line| line.contains(part)).unwrap();
    assert!(shell(line("volume create")).output().unwrap().status.success());
    let mut command = shell(line("qemu-disk"));
    let mut qemu = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut input = qemu.stdin.take().unwrap();
    input.write_all(b"write -P 1 0 512\n").unwrap();
    let mut client = up.connect("vol1@ro");
    wait_until("the first write", || client.read(0, 512).unwrap() == [1; 512]);
    up.kill_9();
    input.write_all(b"write -P 2 0 512\n").unwrap();
    drop(input);
    let up = start(directory.path(), "127.0.0.1", nbd, &[]);
    assert!(wait(&mut qemu).success());
    assert_eq!(up.connect("vol1@ro").read(0, 512).unwrap(), [2; 512]);
}

#[test]
fn the_restart_command_quotes_brackets() {
    require_tools!["bash"];
    let directory = TempDir::new().unwrap();
    let up = start(&directory.path().join("disk[1]"), "127.0.0.1", free_port(), &["--processes"]);
    send_signal(up.pid("nbd-1-1"), Signal::KILL);
    let errors = up.wait_error("--data-dir");
    let line = errors.lines().find(|line| line.contains("--data-dir")).unwrap();
    let output = shell(&format!("echo {line}")).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("disk[1]"), "{output:?}");
}
