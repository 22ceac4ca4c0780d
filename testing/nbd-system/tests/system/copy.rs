//! `nbdctl import`, `export` and `attach`, against real clusters.

mod archives;
mod containers;
mod formats;
mod image_checks;
mod library;
mod managed;
pub(crate) mod support;

use std::fs;
use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::{Ext4Image, require_tools, tools};

use self::support::{
    Fixture, nbdctl, random_file, sparse_file, status, transferred, unused_api_url,
};

#[test]
fn a_file_system_round_trips() {
    require_tools!["mke2fs", "e2fsck", "debugfs", "nbdcopy", "qemu-io"];
    let fixture = Fixture::new("64MiB", 1);
    let (content, image) = (fixture.path("content"), fixture.path("image"));
    fs::create_dir(&content).unwrap();
    random_file(&content.join("blob"), 5);
    let image = Ext4Image::create(&image, 48 << 20, &content);
    let file = image.path().to_str().unwrap();
    let messages = fixture.runs(&["import", file, "vol1", "--verify"]);
    assert!(transferred(&messages) < 16 << 20, "holes are not sent: {messages}");
    let mut expected = fs::read(file).unwrap();
    expected.resize(64 << 20, 0);
    assert!(fixture.read_volume("vol1") == expected);

    // A client changes a block past the end of the file system.
    let uri = fixture.node().uri("vol1");
    let mut change = Command::new(tools::tool("qemu-io").unwrap());
    assert!(status(change.args(["-f", "raw", "-c", "write -P 7 60M 4k"]).arg(uri)));
    expected[60 << 20..(60 << 20) + 4096].fill(7);
    let out = fixture.path("out");
    fixture.runs(&["export", "vol1", out.to_str().unwrap(), "--verify"]);
    assert!(fs::read(&out).unwrap() == expected);
    assert!(out.metadata().unwrap().blocks() * 512 < 16 << 20, "the image stays sparse");
    let leftovers: Vec<_> = fs::read_dir(fixture.directory.path()).unwrap().collect();
    assert!(
        leftovers.iter().all(|entry| {
            !entry.as_ref().unwrap().file_name().to_string_lossy().contains(".part")
        })
    );
    Ext4Image::at(&out).check();
    assert_eq!(Ext4Image::at(&out).read_file("/blob"), fs::read(content.join("blob")).unwrap());

    let there = fixture.fails(&["export", "vol1", out.to_str().unwrap()]);
    assert!(there.contains("--overwrite"), "{there}");
    let holds = fixture.fails(&["import", file, "vol1"]);
    assert!(holds.contains("holds data") && holds.contains("--overwrite"), "{holds}");
    fixture.runs(&["import", file, "vol1", "--overwrite"]);
    expected[60 << 20..(60 << 20) + 4096].fill(0);
    assert!(fixture.read_volume("vol1") == expected, "the rest of the volume is zeroed");
}

#[test]
fn a_large_sparse_file_takes_seconds() {
    require_tools!["qemu-img"];
    let fixture = Fixture::new("100GiB", 1);
    let (file, out) = (fixture.path("sparse"), fixture.path("out"));
    sparse_file(&file, 100 << 30);
    let started_at = Instant::now();
    let messages = fixture.runs(&["import", file.to_str().unwrap(), "vol1"]);
    fixture.runs(&["export", "vol1", out.to_str().unwrap()]);
    assert!(
        started_at.elapsed() < Duration::from_secs(60),
        "{:?}: {messages}",
        started_at.elapsed()
    );
    assert!(transferred(&messages) <= 64 << 20, "{messages}");
    let mut client = fixture.node().connect("vol1").unwrap();
    let zeroes: u64 = (0..100)
        .flat_map(|gib| client.block_status(gib << 30, 1 << 30).unwrap())
        .map(|extent| if extent.zero { extent.len } else { 0 })
        .sum();
    assert!(zeroes > (100 << 30) - (64 << 20), "the volume has holes");
    assert!(out.metadata().unwrap().blocks() * 512 < 64 << 20, "the file has holes");
    let mut compare = Command::new(tools::tool("qemu-img").unwrap());
    assert!(status(compare.args(["compare", "-f", "raw", "-F", "raw"]).arg(&file).arg(&out)));
}

#[test]
fn qcow2_round_trips() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = Fixture::new("64MiB", 1);
    let (raw, qcow2, out) =
        (fixture.path("raw"), fixture.path("in.qcow2"), fixture.path("out.qcow2"));
    sparse_file(&raw, 64 << 20);
    let qemu_img = tools::tool("qemu-img").unwrap();
    let convert = ["convert", "-f", "raw", "-O", "qcow2"];
    assert!(status(Command::new(&qemu_img).args(convert).arg(&raw).arg(&qcow2)));
    let messages = fixture.runs(&["import", qcow2.to_str().unwrap(), "vol1", "--verify"]);
    assert!(messages.contains("qcow2"), "{messages}");
    fixture.runs(&["export", "vol1", out.to_str().unwrap(), "--format=qcow2", "--verify"]);
    let compare = ["compare", "-f", "raw", "-F", "qcow2"];
    assert!(status(Command::new(&qemu_img).args(compare).arg(&raw).arg(&out)));
    assert!(out.metadata().unwrap().len() < 16 << 20, "the image stays sparse");
    let no_image = fixture.fails(&["import", raw.to_str().unwrap(), "vol2", "--format=qcow2"]);
    assert!(no_image.contains("as qcow2"), "{no_image}");
    let mut bare = fixture.nbdctl(&["import", qcow2.to_str().unwrap(), "vol2", "--format=vmdk"]);
    let output = bare.env("PATH", "").output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && messages.contains("install"), "{messages}");
}

#[test]
fn copies_fail_with_the_codes_of_the_other_commands() {
    let fixture = Fixture::new("1MiB", 1);
    let file = fixture.path("image");
    random_file(&file, 1);
    let code = |arguments: &[&str]| {
        let output = fixture.nbdctl(arguments).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    let file = file.to_str().unwrap();
    let api = format!("--server=http://127.0.0.1:{}", nbd_testkit::free_port());
    let (no_api, messages) = code(&["import", file, "vol1", "--create", &api]);
    assert!(no_api == 4 && messages.contains("connection refused"), "{messages}");
    let (there, messages) = code(&["export", "vol1", file]);
    assert!(there == 3 && messages.contains("--overwrite"), "{messages}");
    let (pipe, messages) = code(&["import", "-", "vol1", "--format=qcow2"]);
    assert!(pipe == 64 && messages.contains("raw images only"), "{messages}");
    let mut alone = Command::new(nbd_testkit::binary("nbdctl"));
    alone.args(["export", "vol1", "-", "--retry-for=1s"]).env("NBDCTL_SERVER", unused_api_url());
    alone.arg(format!("--nbd=127.0.0.1:{}", nbd_testkit::free_port()));
    assert_eq!(alone.output().unwrap().status.code(), Some(4));
}

#[test]
fn an_interrupted_pipe_does_not_offer_to_resume() {
    let fixture = Fixture::new("8MiB", 1);
    let mut child = fixture.nbdctl(&["import", "-", "vol1"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(&[1; 2 << 20]).unwrap();
    thread::sleep(Duration::from_millis(300));
    let interrupt = Command::new("kill").args(["-INT", &child.id().to_string()]).status();
    assert!(interrupt.unwrap().success());
    let output = child.wait_with_output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{messages}");
    assert!(messages.contains("interrupted") && messages.contains("--overwrite"), "{messages}");
    assert!(!messages.contains("to resume"), "{messages}");
}

#[test]
fn an_image_that_does_not_fit_is_refused() {
    let fixture = Fixture::new("1MiB", 1);
    let file = fixture.path("image");
    fs::File::create(&file).unwrap().set_len((2 << 20) + 1).unwrap();
    let reason = fixture.fails(&["import", file.to_str().unwrap(), "vol1"]);
    for word in ["has 2MiB (2097153B),", "only 1MiB", "--create"] {
        assert!(reason.contains(word), "{word:?} is not in {reason}");
    }
    let reason = fixture.feeds(&["import", "-", "vol1"], &vec![0; 2 << 20], 1);
    assert!(reason.contains("which has 1MiB"), "{reason}");
}

#[test]
fn pipes_carry_raw_images() {
    require_tools!["nbdcopy"];
    let fixture = Fixture::new("8MiB", 1);
    let file = fixture.path("image");
    random_file(&file, 3);
    let mut expected = fs::read(&file).unwrap();
    expected.splice(1 << 20..1 << 20, vec![0; 1 << 20]);
    let mut child =
        fixture.nbdctl(&["import", "-", "vol1", "--verify"]).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(&expected).unwrap();
    let output = child.wait_with_output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{messages}");
    assert_eq!(transferred(&messages), 3 << 20, "zeroes are not sent");
    expected.resize(8 << 20, 0);
    assert!(fixture.read_volume("vol1") == expected);
    let output = fixture.nbdctl(&["export", "vol1", "-", "--quiet"]).output().unwrap();
    assert!(output.status.success() && output.stdout == expected && output.stderr.is_empty());
}

#[test]
fn a_terminal_gets_a_bar_and_others_get_lines() {
    require_tools!["script"];
    let fixture = Fixture::new("64MiB", 1);
    let file = fixture.path("image");
    random_file(&file, 64);
    let started_at = Instant::now();
    let messages = fixture.runs(&["import", file.to_str().unwrap(), "vol1"]);
    let progress_lines_max = started_at.elapsed().as_secs() / 5;
    let lines: Vec<&str> = messages.lines().collect();
    let [first, progress @ .., last] = &lines[..] else { panic!("{messages}") };
    assert!(!messages.contains('\r') && progress.len() as u64 <= progress_lines_max, "{messages}");
    assert!(first.contains("no control API") && last.starts_with("imported"), "{messages}");
    let command = fixture.nbdctl(&["import", file.to_str().unwrap(), "vol2"]);
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    let mut script = Command::new(tools::tool("script").unwrap());
    script
        .args(["-qec", &line.join(" "), "/dev/null"])
        .env("XDG_STATE_HOME", fixture.path("state"));
    script.env("NBDCTL_SERVER", &fixture.api).stdin(Stdio::null()).stdout(Stdio::piped());
    let running = script.spawn().unwrap();
    fixture.wait_for_transfer();
    fixture.freeze_server();
    let output = running.wait_with_output().unwrap();
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{shown}");
    assert!(shown.contains("\r\u{1b}[2K[") && shown.contains("of 64MiB"), "{shown:?}");
}

#[test]
fn an_unresponsive_server_times_out() {
    let fixture = Fixture::new("1MiB", 1);
    let file = fixture.path("image");
    random_file(&file, 1);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("--nbd={}", silent.local_addr().unwrap());
    let mut command = nbdctl(fixture.directory.path(), fixture.node(), &[]);
    let started_at = Instant::now();
    let arguments = ["import", file.to_str().unwrap(), "vol1", "--retry-for=1s", &address];
    let program = command.get_program().to_owned();
    command = Command::new(program);
    command.args(arguments).env("XDG_STATE_HOME", fixture.path("state"));
    let output = command.env("NBDCTL_SERVER", unused_api_url()).output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(4), "{messages}");
    assert!(
        messages.contains("did not answer") && started_at.elapsed().as_secs() < 30,
        "{messages}"
    );
}

#[test]
fn attach_prints_its_command() {
    let fixture = Fixture::new("1MiB", 1);
    let output =
        fixture.nbdctl(&["attach", "a volume", "--device=/dev/nbd7", "--print"]).output().unwrap();
    assert!(output.status.success());
    let line = String::from_utf8(output.stdout).unwrap();
    let port = fixture.node().nbd_address().1;
    assert_eq!(
        line,
        format!(
            "nbd-client 127.0.0.1 {port} /dev/nbd7 -name 'a volume' -block-size 512 \
             -connections 4 -timeout 600 -persist\n"
        )
    );
    if !std::path::Path::new("/sys/module/nbd").exists() {
        let output = fixture.nbdctl(&["attach", "vol1"]).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8(output.stdout).unwrap().starts_with("nbd-client 127.0.0.1"));
        assert!(String::from_utf8(output.stderr).unwrap().contains("cannot run here"));
    }
}

mod long {
    use super::*;

    #[test]
    fn a_killed_import_resumes() {
        require_tools!["nbdcopy"];
        let fixture = Fixture::new("256MiB", 1);
        let file = fixture.path("image");
        random_file(&file, 256);
        let arguments = ["import", file.to_str().unwrap(), "vol1"];
        let done = fixture.interrupted(&arguments, &fixture.path("state/cinderblock"), 0);
        let messages = fixture.runs(&arguments);
        assert!(messages.contains("resuming"), "{messages}");
        assert_eq!(transferred(&messages), (256 << 20) - done, "only the remainder is copied");
        assert!(fixture.read_volume("vol1") == fs::read(&file).unwrap());
        // The import is complete, so another run is a new import and must not overwrite the data.
        assert!(fixture.fails(&arguments).contains("holds data"));
    }

    #[test]
    fn an_import_of_a_changed_file_starts_over() {
        require_tools!["nbdcopy"];
        let fixture = Fixture::new("256MiB", 1);
        let file = fixture.path("image");
        random_file(&file, 256);
        let arguments = ["import", file.to_str().unwrap(), "vol1"];
        fixture.interrupted(&arguments, &fixture.path("state/cinderblock"), 0);
        let changed = fs::OpenOptions::new().write(true).open(&file).unwrap();
        changed.write_all_at(b"changed", 100).unwrap();
        let messages = fixture.runs(&arguments);
        assert!(messages.contains("starting over") && messages.contains("changed"), "{messages}");
        assert_eq!(transferred(&messages), 256 << 20);
        assert!(fixture.read_volume("vol1") == fs::read(&file).unwrap());
    }

    #[test]
    fn an_import_resumes_only_in_the_same_volume() {
        require_tools!["nbdcopy", "qemu-io"];
        let fixture = Fixture::new("300MiB", 1);
        let (file, state) = (fixture.path("image"), fixture.path("state/cinderblock"));
        random_file(&file, 256);
        // The image starts with a hole.
        let image = fs::read(&file).unwrap();
        let sparse = fs::File::create(&file).unwrap();
        sparse.set_len(260 << 20).unwrap();
        sparse.write_all_at(&image, 4 << 20).unwrap();
        let arguments = ["import", file.to_str().unwrap(), "vol1"];
        // Interrupt after the hole and some data.
        fixture.interrupted(&arguments, &state, 8 << 20);
        let entries = fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().path());
        let journal = entries.into_iter().find(|path| path.extension().unwrap() == "json").unwrap();
        let kept = fs::read(&journal).unwrap();
        let mut record: serde_json::Value = serde_json::from_slice(&kept).unwrap();
        assert!(!record["samples"].as_array().unwrap().is_empty(), "the first data is a sample");

        // Without samples, the origin of the volume's data is unknown.
        record["samples"] = serde_json::json!([]);
        fs::write(&journal, serde_json::to_vec(&record).unwrap()).unwrap();
        let refused = |arguments: &[&str]| {
            let output = fixture.nbdctl(arguments).output().unwrap();
            let messages = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(3), "{messages}");
            assert!(
                messages.contains("starting over") && messages.contains("holds data"),
                "{messages}"
            );
        };
        refused(&arguments);

        // With samples, data in a hole of the image shows that the volume has changed.
        fs::write(&journal, kept).unwrap();
        let uri = fixture.node().uri("vol1");
        let mut change = Command::new(tools::tool("qemu-io").unwrap());
        assert!(status(change.args(["-f", "raw", "-c", "write -P 7 1M 4k"]).arg(uri)));
        refused(&arguments);
        fixture.runs(&["import", file.to_str().unwrap(), "vol1", "--overwrite"]);
        let mut expected = fs::read(&file).unwrap();
        expected.resize(300 << 20, 0);
        assert!(fixture.read_volume("vol1") == expected);
    }

    #[test]
    fn a_killed_export_resumes() {
        let fixture = Fixture::new("256MiB", 1);
        let (file, out) = (fixture.path("image"), fixture.path("out/image"));
        fs::create_dir(out.parent().unwrap()).unwrap();
        random_file(&file, 256);
        fixture.runs(&["import", file.to_str().unwrap(), "vol1"]);
        // Kill the export as soon as the partial file exists.
        let arguments = ["export", "vol1", out.to_str().unwrap()];
        let mut child = fixture.nbdctl(&arguments).stderr(Stdio::null()).spawn().unwrap();
        let started_at = Instant::now();
        let part = fixture.path("out/image.part");
        while !part.exists() {
            assert!(started_at.elapsed() < support::DEADLINE);
            thread::sleep(Duration::from_millis(1));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!out.exists(), "a partial image must not have the final name");
        fixture.runs(&arguments);
        assert!(fs::read(&out).unwrap() == fs::read(&file).unwrap());
        assert_eq!(fs::read_dir(out.parent().unwrap()).unwrap().count(), 1, "no temporary files");
    }

    #[test]
    fn an_import_through_a_balancer_outlives_the_leader() {
        require_tools!["nbdcopy"];
        let mut fixture = Fixture::new("256MiB", 3);
        fixture.cluster.put_balancer_in_front();
        let file = fixture.path("image");
        random_file(&file, 256);
        let leader = fixture.cluster.wait_leader();
        let applied =
            || fixture.cluster.at(leader).metric("raft_applied{shard=\"0\"}").unwrap_or(0.0);
        let before = applied();
        let mut child =
            fixture.nbdctl(&["import", file.to_str().unwrap(), "vol1"]).spawn().unwrap();
        nbd_testkit::wait_until("the first writes of the import", || applied() > before + 40.0);
        assert!(child.try_wait().unwrap().is_none(), "the import has ended before the kill");
        fixture.cluster.at_mut(leader).kill_9();
        assert!(child.wait().unwrap().success());
        assert!(fixture.read_volume("vol1") == fs::read(&file).unwrap());
    }
}
