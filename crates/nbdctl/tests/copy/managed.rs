//! Copies with a control API, which can distinguish volumes of the same name.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Output, Stdio};

use nbd_testkit::{require_tools, tools};

use crate::support::{Bench, carried, random_file};

/// Waits for a copy that must fail, and returns its standard error.
#[track_caller]
fn fails(child: Child) -> String {
    let Output { status, stderr, .. } = child.wait_with_output().unwrap();
    let said = String::from_utf8(stderr).unwrap();
    assert!(!status.success(), "{said}");
    said
}

fn replace(bench: &Bench, volume: &str) {
    bench.manages(&["volume", "rm", volume, "--force", "--yes"]);
    bench.manages(&["volume", "create", volume, "--size=64MiB"]);
}

// Goal: a misspelled name is an error, and does not produce an empty backup.
#[test]
fn only_what_is_to_be_created_is_created() {
    let bench = Bench::managed("8MiB");
    let (file, out) = (bench.path("image"), bench.path("out"));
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
        let said = bench.refuses(arguments, 2);
        assert!(said.contains("there is no volume \"vm-1\""), "{said}");
    }
    assert!(!bench.path("out").exists());
    assert_eq!(bench.manages(&["volume", "list", "--output=json"]).trim(), "[]");

    // One image goes into volumes of both shards, and a repeated import finds its own volume.
    for name in ["vm1", "vm2", "vm3", "vm4", "vm5", "Gerät 6"] {
        bench.runs(&["import", file, name, "--create"]);
    }
    bench.runs(&["import", file, "vm7", "--create", "--size=8MiB"]);
    let held = bench.refuses(&["import", file, "vm1", "--create"], 3);
    assert!(held.contains("--overwrite"), "{held}");
    let small = bench.refuses(&["import", file, "vm8", "--create", "--size=1MiB"], 3);
    assert!(small.contains("only 1048576"), "{small}");
    let listed = bench.manages(&["volume", "list", "--output=json"]);
    assert!(listed.matches("\"name\"").count() == 7, "{listed}");
    assert!(!listed.contains("vm8"), "a rejected import creates no volume: {listed}");

    // The backup disk is not mounted.
    let missing = bench.path("backup/vm1.img");
    let said = bench.refuses(&["export", "vm1", missing.to_str().unwrap()], 1);
    assert!(said.contains("No such file or directory"), "{said}");
    assert!(!bench.path("backup").exists());

    // The file extension does not match the format.
    let odd = bench.path("Kopie von vm1.QCOW2");
    let output = bench.nbdctl(&["export", "vm1", odd.to_str().unwrap(), "--quiet"]).output();
    let said = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(said.contains("--format qcow2"), "{said}");
    assert!(fs::read(&odd).unwrap() == fs::read(file).unwrap());

    // A system service may have no state directory.
    let mut service = bench.nbdctl(&["import", file, "vm9", "--create"]);
    let output = service.env_remove("XDG_STATE_HOME").env_remove("HOME").output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && said.contains("start again"), "{said}");
    let mut service = bench.nbdctl(&["import", file, "vm10", "--create"]);
    let output = service.env("XDG_STATE_HOME", "/proc/none").output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && said.contains("start again"), "{said}");
    let copy = bench.path("copy");
    for name in ["vm9", "vm10"] {
        bench.runs(&["export", name, copy.to_str().unwrap(), "--overwrite"]);
        assert!(fs::read(&copy).unwrap() == fs::read(file).unwrap());
    }
}

// Goal: a copy whose volume is replaced by an empty one of the same name and size fails.
#[test]
fn a_copy_ends_with_its_volume() {
    let bench = Bench::managed("64MiB");
    bench.manages(&["volume", "create", "vol1", "--size=64MiB"]);
    let mut import = bench.nbdctl(&["import", "-", "vol1"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    let piece = vec![7; 1 << 20];
    for _ in 0..32 {
        input.write_all(&piece).unwrap();
    }
    replace(&bench, "vol1");
    for _ in 0..32 {
        // The import may have exited already.
        let _ = input.write_all(&piece);
    }
    drop(input);
    let said = fails(import);
    assert!(said.contains("was deleted"), "{said}");

    let file = bench.path("image");
    random_file(&file, 64);
    bench.runs(&["import", file.to_str().unwrap(), "vol2", "--create"]);
    for deleted in [false, true] {
        let mut export = bench.nbdctl(&["export", "vol2", "-"]).spawn().unwrap();
        let mut output = export.stdout.take().unwrap();
        output.read_exact(&mut [0; 4096]).unwrap();
        if deleted {
            bench.manages(&["volume", "rm", "vol2", "--force", "--yes"]);
        } else {
            replace(&bench, "vol2");
        }
        let mut rest = Vec::new();
        output.read_to_end(&mut rest).unwrap();
        let said = fails(export);
        assert!(rest.len() < 64 << 20 && said.contains("was deleted"), "{said}");
        if !deleted {
            bench.runs(&["import", file.to_str().unwrap(), "vol2"]);
        }
    }
    let left = bench.manages(&["volume", "list", "--output=json"]);
    assert!(!left.contains("vol2"), "reconnecting must not recreate the volume: {left}");
}

// Goal: after a resumed import, the volume equals the image, despite writes in the meantime.
#[test]
fn an_import_that_goes_on_mends_the_volume() {
    require_tools!["nbdcopy", "qemu-io"];
    let bench = Bench::managed("256MiB");
    let file = bench.path("image");
    random_file(&file, 256);
    // A hole at 2 MiB.
    let image = fs::OpenOptions::new().write(true).open(&file).unwrap();
    let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&image, flags, 2 << 20, 1 << 20).unwrap();
    let arguments = ["import", file.to_str().unwrap(), "vol1", "--create"];
    bench.interrupted(&arguments, &bench.path("state/cinderblock"), 8 << 20);
    let mut change = Command::new(tools::tool("qemu-io").unwrap());
    change.args(["-f", "raw"]);
    for at in ["0", "2M", "5M"] {
        change.args(["-c", &format!("write -P 7 {at} 512")]);
    }
    change.arg(bench.cluster.front().uri("vol1")).stdout(Stdio::null());
    assert!(change.status().unwrap().success());
    let said = bench.runs(&arguments);
    assert!(said.contains("resuming") && said.contains("that had changed in the volume"), "{said}");
    assert!(carried(&said) < 255 << 20, "{said}");
    assert!(bench.judged("vol1") == fs::read(&file).unwrap());
}

// Goal: of two concurrent imports into one volume, at most one succeeds.
#[test]
fn two_imports_do_not_share_a_volume() {
    require_tools!["nbdcopy"];
    let bench = Bench::managed("8MiB");
    let images = [1, 2].map(|number: u8| {
        let path = bench.path(&format!("image{number}"));
        fs::write(&path, vec![number; 8 << 20]).unwrap();
        path
    });
    for round in 0..6 {
        let name = format!("vol{round}");
        bench.manages(&["volume", "create", &name, "--size=8MiB"]);
        let start = |number: usize| {
            let image = images[number].to_str().unwrap();
            bench.nbdctl(&["import", image, &name]).spawn().unwrap()
        };
        let ended = [start(0), start(1)].map(|import| import.wait_with_output().unwrap());
        let succeeded: Vec<usize> = (0..2).filter(|it| ended[*it].status.success()).collect();
        assert!(succeeded.len() <= 1, "{ended:?}");
        for number in succeeded {
            assert!(bench.judged(&name) == fs::read(&images[number]).unwrap());
        }
    }
    // A later import with `--overwrite` takes over the volume.
    bench.manages(&["volume", "create", "late", "--size=8MiB"]);
    let mut first = bench.nbdctl(&["import", "-", "late"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = first.stdin.take().unwrap();
    input.write_all(&vec![9; 2 << 20]).unwrap();
    bench.wait_data("late");
    let image = images[0].to_str().unwrap();
    let held = bench.refuses(&["import", image, "late"], 3);
    assert!(held.contains("holds data"), "{held}");
    bench.runs(&["import", image, "late", "--overwrite"]);
    drop(input);
    assert!(fails(first).contains("another import"));
    assert!(bench.judged("late") == fs::read(&images[0]).unwrap());
}
