//! `nbdctl probe`, and `nbdctl` as a multi-call binary.

use std::os::unix::fs::symlink;
use std::process::{Command, Output};

use nbd_attach::direct_read::Reader;

use crate::balancer::balance::process::{Stack, nbdctl};

fn probe(url: &str) -> Output {
    nbdctl().args(["probe", url]).output().unwrap()
}

#[test]
fn probe_reports_the_status_by_exit_code() {
    let stack = Stack::start(1, &[]);
    let at = stack.balance.http();
    let healthy = probe(&format!("http://{at}/health"));
    assert_eq!(healthy.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&healthy.stdout).contains("\"status\":\"ok\""), "{healthy:?}");
    let absent = probe(&format!("http://{at}/nothing"));
    assert_eq!(absent.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&absent.stderr).contains("404"), "{absent:?}");
    drop(stack);
    assert_eq!(probe(&format!("http://{at}/health")).status.code(), Some(1), "server is down");
    assert_eq!(probe("nowhere").status.code(), Some(64));
    let asks = nbdctl().args(["--server=http://x", "probe", "http://x"]).output().unwrap();
    assert_eq!(asks.status.code(), Some(64), "API flags are rejected");
}

// Goal: the services run through links to `nbdctl`, as in the container image.
#[test]
fn links_run_the_named_service() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["nbd-replica", "nbd-lb", "nbd-control", "nbd-attach", "nbd-csi", "nbd-docker"] {
        let link = directory.path().join(name);
        symlink(nbd_testkit::binary("nbdctl"), &link).unwrap();
        let output = Command::new(&link).arg("--version").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && printed.starts_with(&format!("{name} ")), "{printed}");
    }
    let output = nbdctl().arg("--version").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("nbdctl "));
}

// Goal: the device manager reads idle devices with its own program, whatever its file name is.
#[test]
fn the_child_of_the_device_manager_reads_a_block() {
    // `/tmp` can be a file system without `O_DIRECT`.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (program, file) = (&nbd_testkit::binary("nbdctl"), directory.path().join("disk"));
    let (file, reader) = (file.to_str().unwrap(), Reader::default());
    let error = reader.read(program, file).unwrap_err().to_string();
    assert!(error.contains("disk") && error.contains("No such file"), "{error}");
    std::fs::write(file, [1; 8192]).unwrap();
    for name in ["nbdctl", "nbd-attach", "exe"] {
        let link = directory.path().join(name);
        symlink(program, &link).unwrap();
        Reader::default().read(&link, file).unwrap();
    }

    // The first child serves all further reads, even beside one that waits.
    let (missing, pipe) = (directory.path().join("missing"), format!("{file}.pipe"));
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| reader.read(&missing, &pipe));
        (0..100).for_each(|_| reader.read(&missing, file).unwrap());
        assert!(!waiting.is_finished());
        std::fs::write(&pipe, []).unwrap();
    });

    // A child that has ended gets a successor.
    let reader = Reader::default();
    reader.read("/bin/false".as_ref(), file).unwrap_err();
    reader.read(program, file).unwrap();
}

// Goal: `nbdctl service NAME` differs from a link in nothing. Flags that `nbdctl` also has, such as
// `--help` and `--token-file`, go to the service.
#[test]
fn the_service_command_behaves_like_a_link() {
    let directory = tempfile::tempdir().unwrap();
    let variables =
        [("NBD_SHARDS", r#"[["localhost"]]"#), ("NBD_NODE", "localhost"), ("NBD_DATA_DIR", "d")];
    for name in ["nbd-replica", "nbd-lb", "nbd-control"] {
        let link = directory.path().join(name);
        symlink(nbd_testkit::binary("nbdctl"), &link).unwrap();
        for (flags, code) in [
            (&["--help"][..], 0),
            (&["-h"], 0),
            (&["--version"], 0),
            (&["--check-config"], 0),
            (&["--check-config", "--token-file", "missing"], 64),
            (&["--cluster", "missing"], 64),
            (&["--json"], 64),
            (&["--", "--help"], 64),
        ] {
            let run = |command: &mut Command| {
                command.current_dir(&directory).env_clear().envs(variables);
                command.args(flags).output().unwrap()
            };
            let output = run(nbdctl().args(["service", name]));
            assert_eq!(output.status.code(), Some(code), "{name} {flags:?}: {output:?}");
            assert_eq!(output, run(&mut Command::new(&link)), "{name} {flags:?}");
        }
    }
}

#[test]
fn the_service_command_lists_the_services() {
    for (word, code) in [("--help", 0), ("nbd-server", 64)] {
        let output = nbdctl().args(["service", word]).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains("nbd-replica") && printed.contains("nbd-control"), "{printed}");
    }
}

// Goal: scripts find the version in the second word, and `-V` prints nothing after it.
#[test]
fn the_version_is_the_second_word() {
    let print = |flag| String::from_utf8(nbdctl().arg(flag).output().unwrap().stdout).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(print("-V"), format!("nbdctl {version}\n"));
    assert_eq!(print("--version").split_whitespace().nth(1), Some(version));
}
