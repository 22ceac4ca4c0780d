//! Copies with a control API, which can distinguish volumes of the same name.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Output, Stdio};

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{require_tools, tools};

use crate::copy::support::{Fixture, exits, random_file, transferred, unused_api_url};

/// Waits for a copy that must fail, and returns its standard error.
#[track_caller]
fn fails(child: Child) -> String {
    let Output { status, stderr, .. } = child.wait_with_output().unwrap();
    let messages = String::from_utf8(stderr).unwrap();
    assert!(!status.success(), "{messages}");
    messages
}

fn replace(fixture: &Fixture, volume: &str) {
    fixture.run_api_command(&["volume", "rm", volume, "--force", "--yes"]);
    fixture.run_api_command(&["volume", "create", volume, "--size=64MiB"]);
}

// Goal: a misspelled name is an error, and does not produce an empty backup.
#[test]
fn volumes_are_created_only_on_request() {
    let fixture = Fixture::managed("8MiB");
    let (file, out) = (fixture.path("image"), fixture.path("out"));
    random_file(&file, 4);
    let (file, out) = (file.to_str().unwrap(), out.to_str().unwrap());
    for arguments in [
        &["export", "vm-1", out][..],
        &["export", "vm-1", "-"],
        &["import", file, "vm-1"],
        &["import", "-", "vm-1"],
        &["attach", "vm-1"],
        &["attach", "vm-1", "--print"],
    ] {
        let messages = fixture.refuses(arguments, 2);
        assert!(messages.contains("there is no volume \"vm-1\""), "{messages}");
    }
    assert!(!fixture.path("out").exists());
    assert_eq!(fixture.run_api_command(&["volume", "list", "--output=json"]).trim(), "[]");

    // One image goes into volumes of both shards, and a repeated import finds its own volume.
    for name in ["vm1", "vm2", "vm3", "vm4", "vm5", "Gerät 6"] {
        fixture.runs(&["import", file, name, "--create"]);
    }
    fixture.runs(&["import", file, "vm7", "--create", "--size=8MiB"]);
    let held = fixture.refuses(&["import", file, "vm1", "--create"], 3);
    assert!(held.contains("--overwrite"), "{held}");
    let small = fixture.refuses(&["import", file, "vm8", "--create", "--size=1MiB"], 3);
    assert!(small.contains("only 1MiB"), "{small}");
    let listed = fixture.run_api_command(&["volume", "list", "--output=json"]);
    assert!(listed.matches("\"name\"").count() == 7, "{listed}");
    assert!(!listed.contains("vm8"), "a rejected import creates no volume: {listed}");

    // The backup disk is not mounted.
    let missing = fixture.path("backup/vm1.img");
    let messages = fixture.refuses(&["export", "vm1", missing.to_str().unwrap()], 1);
    assert!(messages.contains("No such file or directory\n"), "{messages}");
    assert!(!fixture.path("backup").exists());

    // The file extension does not match the format.
    let odd = fixture.path("Kopie von vm1.QCOW2");
    let output = fixture.nbdctl(&["export", "vm1", odd.to_str().unwrap(), "--quiet"]).output();
    let messages = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(messages.contains("--format qcow2"), "{messages}");
    assert!(fs::read(&odd).unwrap() == fs::read(file).unwrap());

    // A system service may have no state directory.
    let mut service = fixture.nbdctl(&["import", file, "vm9", "--create"]);
    let output = service.env_remove("XDG_STATE_HOME").env_remove("HOME").output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && messages.contains("start again"), "{messages}");
    let mut service = fixture.nbdctl(&["import", file, "vm10", "--create"]);
    let output = service.env("XDG_STATE_HOME", "/proc/none").output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && messages.contains("start again"), "{messages}");
    let copy = fixture.path("copy");
    for name in ["vm9", "vm10"] {
        fixture.runs(&["export", name, copy.to_str().unwrap(), "--overwrite"]);
        assert!(fs::read(&copy).unwrap() == fs::read(file).unwrap());
    }
}

#[test]
fn an_import_without_a_token_creates_no_volume() {
    let fixture = Fixture::managed("1MiB");
    fixture.run_api_command(&["volume", "create", "vm1"]);
    let (tokens, file) = (fixture.path("tokens"), fixture.path("image"));
    fs::write(&tokens, "admin:ops:s3cret\n").unwrap();
    random_file(&file, 1);
    let file = file.to_str().unwrap();
    let token_flag = format!("--token-file={}", tokens.display());
    let guarded = fixture.cluster.control_with(&[token_flag.as_str()]);
    let (host, port) = guarded.http_address();
    let server = format!("--server=http://{host}:{port}");
    let messages = fixture.refuses(&["import", file, "vm-1", &server], 2);
    assert!(messages.contains("there is no volume \"vm-1\""), "{messages}");
    let listed = fixture.run_api_command(&["volume", "list", "--output=json"]);
    assert!(!listed.contains("vm-1"), "{listed}");
    // NBD needs no token, so an existing volume is still accepted.
    fixture.runs(&["import", file, "vm1", &server]);
}

/// Deletes or replaces `vol1` during a copy. The copy must fail once `resume` lets it continue,
/// and must neither create nor change a volume.
fn delete_during(fixture: &Fixture, copy: Child, is_replaced: bool, resume: impl FnOnce()) {
    // The copy must not reconnect between the deletion and the creation.
    send_signal(copy.id(), Signal::STOP);
    if is_replaced {
        replace(fixture, "vol1");
    } else {
        fixture.run_api_command(&["volume", "rm", "vol1", "--force", "--yes"]);
    }
    send_signal(copy.id(), Signal::CONT);
    resume();
    let messages = fails(copy);
    assert!(messages.contains("was deleted"), "{messages}");
    let listed = fixture.run_api_command(&["volume", "list", "--output=json"]);
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
    assert_eq!(listed.len(), usize::from(is_replaced), "{listed:?}");
    assert!(listed.iter().all(|volume| volume["allocated"] == 0), "{listed:?}");
}

#[test]
fn an_export_without_a_control_api_notices_a_deletion() {
    let fixture = Fixture::managed("64MiB");
    for is_replaced in [false, true] {
        // The volume has more pieces than an export reads ahead.
        let mut client = fixture.cluster.front().connect("vol1").unwrap();
        for mib in 1..40 {
            client.write(mib << 20, &[7; 4096]).unwrap();
        }
        let mut export = fixture.nbdctl(&["export", "vol1", "-", "--server", &unused_api_url()]);
        let mut export = export.spawn().unwrap();
        let mut output = export.stdout.take().unwrap();
        // After this many reads, the export has opened all its connections.
        output.read_exact(&mut vec![0; 12 << 20]).unwrap();
        delete_during(&fixture, export, is_replaced, || {
            output.read_to_end(&mut Vec::new()).unwrap();
        });
    }
}

#[test]
fn an_import_without_a_control_api_notices_a_deletion() {
    let fixture = Fixture::managed("64MiB");
    for is_replaced in [false, true] {
        fixture.run_api_command(&["volume", "create", "vol1"]);
        let mut import = fixture.nbdctl(&["import", "-", "vol1", "--server", &unused_api_url()]);
        let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
        let mut input = import.stdin.take().unwrap();
        input.write_all(&vec![7; 2 << 20]).unwrap();
        fixture.wait_data("vol1");
        delete_during(&fixture, import, is_replaced, || drop(input));
    }
}

#[test]
fn attach_uses_a_block_size_that_divides_the_volume() {
    let fixture = Fixture::managed("8MiB");
    fixture.run_api_command(&["volume", "create", "even"]);
    let output = fixture.nbdctl(&["attach", "even", "--block-size=4KiB", "--print"]).output();
    let line = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(line.contains(" -block-size 4096 "), "{line}");
    fixture.run_api_command(&["volume", "create", "odd", "--size=1025KiB"]);
    let messages = fixture.refuses(&["attach", "odd", "--block-size=4096", "--print"], 64);
    assert!(messages.contains("has 1025KiB, which is not a multiple"), "{messages}");
}

#[test]
fn a_wrong_nbd_address_creates_no_volume() {
    let fixture = Fixture::managed("8MiB");
    let file = fixture.path("image");
    random_file(&file, 1);
    for image in [file.to_str().unwrap(), "-"] {
        let mut import = Command::new(nbd_testkit::binary("nbdctl"));
        import.args(["import", image, "vol1", "--create", "--size=1MiB", "--server", &fixture.api]);
        import.arg(format!("--nbd=127.0.0.1:{}", nbd_testkit::free_port()));
        import.env("XDG_STATE_HOME", fixture.path("state")).stdin(fs::File::open(&file).unwrap());
        let messages = exits(&mut import, 4);
        assert_eq!(fixture.run_api_command(&["volume", "list", "--output=json"]).trim(), "[]");
        assert!(messages.contains("--nbd"), "{messages}");
    }
}

#[test]
fn the_nbd_address_of_another_cluster_gives_no_empty_backup() {
    let (fixture, other) = (Fixture::managed("1MiB"), Fixture::new("1MiB", 1));
    fixture.run_api_command(&["volume", "create", "vol1"]);
    let messages = other.refuses(&["export", "vol1", "-", "--server", &fixture.api], 2);
    assert!(messages.contains("another cluster") && messages.contains("--nbd"), "{messages}");
}

#[test]
fn mistakes_in_arguments_are_named() {
    let fixture = Fixture::managed("1MiB");
    fixture.run_api_command(&["volume", "create", "vol1"]);
    let uri = fixture.cluster.front().uri("vol1");
    for (arguments, code, text) in [
        (["import", "vol1", "disk.img"], 1, "open vol1: No such file"),
        (["import", "/dev/stdin", "vol1"], 1, "use - for standard input"),
        (["export", "vol1", "."], 1, "- for standard output"),
        (["export", "vol1", "backup/"], 1, "backup/ names a directory"),
        (["export", &uri, "-"], 2, "only the name of the volume"),
    ] {
        let mut command = fixture.nbdctl(&arguments);
        let messages = exits(command.current_dir(&fixture.directory).stdin(Stdio::piped()), code);
        assert!(messages.contains(text), "{arguments:?}: {messages}");
    }
}

// Goal: a script with an unset variable shows which volume it has copied.
#[test]
fn the_summary_names_the_volume_behind_an_empty_name() {
    let fixture = Fixture::managed("1MiB");
    let file = fixture.path("image");
    random_file(&file, 1);
    let file = file.to_str().unwrap();
    let messages = fixture.runs(&["import", file, "", "--create"]);
    assert!(messages.contains(" into default: "), "{messages}");
    let messages = fixture.runs(&["export", "", file, "--overwrite"]);
    assert!(messages.contains("exported default to "), "{messages}");
}

mod long {
    use super::*;

    // Goal: a copy whose volume is replaced by an empty one of the same name and size fails.
    #[test]
    fn a_copy_fails_when_its_volume_is_deleted() {
        let fixture = Fixture::managed("64MiB");
        fixture.run_api_command(&["volume", "create", "vol1", "--size=64MiB"]);
        let mut import =
            fixture.nbdctl(&["import", "-", "vol1"]).stdin(Stdio::piped()).spawn().unwrap();
        let mut input = import.stdin.take().unwrap();
        let piece = vec![7; 1 << 20];
        for _ in 0..32 {
            input.write_all(&piece).unwrap();
        }
        replace(&fixture, "vol1");
        for _ in 0..32 {
            // The import may have exited already.
            let _ = input.write_all(&piece);
        }
        drop(input);
        let messages = fails(import);
        assert!(messages.contains("was deleted"), "{messages}");

        let file = fixture.path("image");
        random_file(&file, 64);
        fixture.runs(&["import", file.to_str().unwrap(), "vol2", "--create"]);
        for deleted in [false, true] {
            let mut export = fixture.nbdctl(&["export", "vol2", "-"]).spawn().unwrap();
            let mut output = export.stdout.take().unwrap();
            output.read_exact(&mut [0; 4096]).unwrap();
            if deleted {
                fixture.run_api_command(&["volume", "rm", "vol2", "--force", "--yes"]);
            } else {
                replace(&fixture, "vol2");
            }
            let mut rest = Vec::new();
            output.read_to_end(&mut rest).unwrap();
            let messages = fails(export);
            assert!(rest.len() < 64 << 20 && messages.contains("was deleted"), "{messages}");
            if !deleted {
                fixture.runs(&["import", file.to_str().unwrap(), "vol2"]);
            }
        }
        let left = fixture.run_api_command(&["volume", "list", "--output=json"]);
        assert!(!left.contains("vol2"), "reconnecting must not recreate the volume: {left}");
    }

    // Goal: after a resumed import, the volume equals the image, despite writes in the meantime.
    #[test]
    fn a_resumed_import_recopies_changed_data() {
        require_tools!["nbdcopy", "qemu-io"];
        let fixture = Fixture::managed("256MiB");
        let file = fixture.path("image");
        random_file(&file, 256);
        // A hole at 2 MiB.
        let image = fs::OpenOptions::new().write(true).open(&file).unwrap();
        let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&image, flags, 2 << 20, 1 << 20).unwrap();
        let arguments = ["import", file.to_str().unwrap(), "vol1", "--create", "--allow-clients"];
        fixture.interrupted(&arguments, &fixture.path("state/cinderblock"), 8 << 20);
        let mut change = Command::new(tools::tool("qemu-io").unwrap());
        change.args(["-f", "raw"]);
        for at in ["0", "2M", "5M"] {
            change.args(["-c", &format!("write -P 7 {at} 512")]);
        }
        change.arg(fixture.cluster.front().uri("vol1")).stdout(Stdio::null());
        assert!(change.status().unwrap().success());
        let messages = fixture.runs(&arguments);
        assert!(
            messages.contains("resuming") && messages.contains("that had changed in the volume"),
            "{messages}"
        );
        assert!(transferred(&messages) < 255 << 20, "{messages}");
        assert!(fixture.read_volume("vol1") == fs::read(&file).unwrap());
    }

    // Goal: of two concurrent imports into one volume, at most one succeeds.
    #[test]
    fn two_imports_do_not_share_a_volume() {
        require_tools!["nbdcopy"];
        let fixture = Fixture::managed("8MiB");
        let images = [1, 2].map(|number: u8| {
            let path = fixture.path(&format!("image{number}"));
            fs::write(&path, vec![number; 8 << 20]).unwrap();
            path
        });
        for round in 0..6 {
            let name = format!("vol{round}");
            fixture.run_api_command(&["volume", "create", &name, "--size=8MiB"]);
            let start = |number: usize| {
                let image = images[number].to_str().unwrap();
                fixture.nbdctl(&["import", image, &name]).spawn().unwrap()
            };
            let ended = [start(0), start(1)].map(|import| import.wait_with_output().unwrap());
            let succeeded: Vec<usize> = (0..2).filter(|it| ended[*it].status.success()).collect();
            assert!(succeeded.len() <= 1, "{ended:?}");
            for number in succeeded {
                assert!(fixture.read_volume(&name) == fs::read(&images[number]).unwrap());
            }
        }
        // A later import with `--overwrite` takes over the volume.
        fixture.run_api_command(&["volume", "create", "late", "--size=8MiB"]);
        let mut first =
            fixture.nbdctl(&["import", "-", "late"]).stdin(Stdio::piped()).spawn().unwrap();
        let mut input = first.stdin.take().unwrap();
        input.write_all(&vec![9; 2 << 20]).unwrap();
        fixture.wait_data("late");
        let image = images[0].to_str().unwrap();
        let held = fixture.refuses(&["import", image, "late"], 3);
        assert!(held.contains("holds data"), "{held}");
        fixture.runs(&["import", image, "late", "--overwrite"]);
        drop(input);
        assert!(fails(first).contains("another import"));
        assert!(fixture.read_volume("late") == fs::read(&images[0]).unwrap());
    }
}
