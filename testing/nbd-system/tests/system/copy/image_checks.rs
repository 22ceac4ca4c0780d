//! Imports of images that are incomplete, need other files, or only look like images.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::Duration;

use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{require_tools, wait_until};

use crate::copy::support::{Fixture, random_file};

/// Starts a cluster. The file `disk` has 1 MiB of compressible data.
fn start() -> Fixture {
    let fixture = Fixture::managed("4MiB");
    let data: Vec<u8> = nbd_testkit::noise(1, 1 << 20).iter().map(|byte| byte % 16).collect();
    fs::write(fixture.path("disk"), data).unwrap();
    fixture
}

/// Checks that an import fails with `text`, before it creates the volume.
#[track_caller]
fn refuses(fixture: &Fixture, arguments: &str, text: &str) {
    let messages = fixture.shell(&format!("nbdctl import {arguments} refused --create"), 1);
    assert!(messages.contains(text), "{arguments}: {messages}");
    fixture.shell("nbdctl volume show refused", 2);
}

/// Checks that an import yields the content of `disk`, and returns its messages.
#[track_caller]
fn imports(fixture: &Fixture, arguments: &str) -> String {
    let check = "nbdctl export v - | cmp - disk; nbdctl volume rm v --force";
    fixture.shell(&format!("nbdctl import {arguments} v --create; {check}"), 0)
}

fn patch(fixture: &Fixture, name: &str, offset: u64, bytes: &[u8]) {
    let file = File::options().write(true).open(fixture.path(name)).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

#[test]
fn an_incomplete_table_or_backing_file_is_refused() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = start();
    fixture.shell("qemu-img convert -O qcow2 disk a; qemu-img create -f qcow2 -b a -F qcow2 b", 0);
    // The second cut removes the L2 table, so that qemu sees an empty disk.
    for len in ["-1", "256K"] {
        fixture.shell(&format!("truncate -s {len} a"), 0);
        for arguments in ["a", "a --format=qcow2", "b"] {
            refuses(&fixture, arguments, "a is incomplete");
        }
    }

    fixture.shell("qemu-img convert -c -O qcow2 disk c", 0);
    patch(&fixture, "c", 320 << 10, &[0xff; 4096]);
    let messages = fixture.shell("nbdctl import c c --create", 1);
    assert!(messages.contains("the image c is damaged"), "{messages}");

    patch(&fixture, "disk", 512, &[&b"EFI PART"[..], &[0; 24], &4095_u64.to_le_bytes()].concat());
    for arguments in ["disk", "- --size=1MiB < disk"] {
        assert!(imports(&fixture, arguments).contains("its partition table needs 2097152"));
    }
    fixture.shell("cp disk short.dmg; truncate -s 2M disk; cp disk whole.dmg", 0);
    refuses(&fixture, "short.dmg", "it has no footer");
    imports(&fixture, "whole.dmg");
}

#[test]
fn files_outside_the_directory_of_an_image_need_a_flag() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = start();
    let images = r#"mkdir d; cd d; ln -s ../disk link; cp ../disk .hidden; cp ../disk base,1
        overlay() { qemu-img create -u -f $1 -b "$2" -F $3 $4 1M; }
        overlay qcow2 ../disk raw relative
        overlay qcow "$PWD/../disk" raw absolute
        overlay qed link raw linked
        overlay qcow2 .hidden raw hidden
        overlay qcow2 relative qcow2 deep
        overlay qcow2 base,1 raw inside
        overlay qcow2 loop qcow2 new; mv new loop
        overlay qcow2 file:disk raw url
        qemu-img convert -O qcow2 -o data_file=../data ../disk external
        qemu-img convert -O vmdk -o subformat=monolithicFlat ../disk flat.vmdk
        sed 's,flat-flat.vmdk,../disk,' flat.vmdk > extent
        overlay vmdk extent vmdk child"#;
    fixture.shell(images, 0);
    for name in ["relative", "absolute", "linked", "hidden", "deep", "external", "extent", "child"]
    {
        refuses(&fixture, &format!("d/{name}"), "--allow-outside-files");
        imports(&fixture, &format!("d/{name} --allow-outside-files"));
    }
    refuses(&fixture, "d/relative --format=qcow2", "--allow-outside-files");
    refuses(&fixture, "d/loop", "is a loop");
    refuses(&fixture, "d/url", "needs the backing file file:disk");
    assert!(imports(&fixture, "d/inside").contains("/d/base,1"));
}

#[test]
fn a_header_that_a_guest_wrote_does_not_decide_the_format() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = start();
    let guest = "mv disk secret; qemu-img create -f qcow2 -b secret -F raw disk; cp disk short.raw
        truncate -s 4M disk; nbdctl import disk guest --create --format=raw";
    fixture.shell(guest, 0);
    for target in ["guest.img", "-"] {
        let messages = fixture.shell(&format!("nbdctl export -q guest {target}"), 0);
        assert!(messages.contains("looks like a qcow2 image"), "{messages}");
    }
    refuses(&fixture, "guest.img", "add --format raw");
    refuses(&fixture, "short.raw", "add --format raw");
    imports(&fixture, "guest.img --format=raw");
}

#[test]
fn an_image_that_holds_a_part_of_a_disk_is_refused() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = start();
    let images = "for it in vpc vhdx vdi parallels; do qemu-img convert -O $it disk $it; done
        echo '<File>parallels</File><Shot></Shot><Shot></Shot>' > DiskDescriptor.xml
        qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk a.vmdk
        sed s/parentCID=ffffffff/parentCID=12345678/ a.vmdk > vmdk
        sed 's/^RW/RW 8 ZERO\\nRW/' a.vmdk > skipped
        sed 's/^RW/\\nRW/' a.vmdk > doubled
        qemu-img convert -O vpc -o subformat=fixed disk fixed";
    fixture.shell(images, 0);
    // The disk type rises from 3 to 4, so the checksum after it falls by 1.
    let fields =
        u64::from_be_bytes(fs::read(fixture.path("vpc")).unwrap()[60..68].try_into().unwrap());
    patch(&fixture, "vpc", 60, &(fields + (1 << 32) - 1).to_be_bytes());
    patch(&fixture, "vhdx", (3 << 20) + (64 << 10) + 4, &[2]);
    patch(&fixture, "vdi", 0x4c, &[4]);
    for arguments in ["vpc", "vpc --format=vhd", "vhdx", "vdi", "vmdk", "parallels"] {
        refuses(&fixture, arguments, "merge the checkpoint first");
    }
    refuses(&fixture, "a-s001.vmdk", "import the descriptor");
    refuses(&fixture, "skipped", "unsupported extent: RW 8 ZERO");
    refuses(&fixture, "doubled", "has a blank line before the extent");
    let messages = fixture.shell("tail -c 8192 fixed | nbdctl import - v --create --size=1MiB", 1);
    assert!(messages.contains("is incomplete"), "{messages}");
    fixture.shell("nbdctl volume rm v -f; rm DiskDescriptor.xml; mkfifo DiskDescriptor.xml", 0);
    imports(&fixture, "parallels");
}

#[test]
fn an_import_waits_for_a_stalled_disk() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = start();
    random_file(&fixture.path("disk"), 2);
    fixture.shell("qemu-img convert -O qcow2 disk a", 0);
    // The import stops between opening the image and reading it.
    fixture.cluster.front().signal(Signal::STOP);
    let mut import = fixture.nbdctl(&["import", "a", "v", "--create"]);
    let import = import.current_dir(&fixture.directory).spawn().unwrap();
    wait_until("the journal", || fixture.path("state").exists());
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", import.id()));
    let qemu = children.unwrap().trim().parse().unwrap();
    send_signal(qemu, Signal::STOP);
    fixture.cluster.front().signal(Signal::CONT);
    // This is the length of the stall, and no wait for a condition.
    thread::sleep(Duration::from_secs(3));
    send_signal(qemu, Signal::CONT);
    let output = import.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

mod long {
    use super::*;

    /// Options of `qemu-img convert`, the image, and the file with its data.
    const IMAGES: [(&str, &str, &str); 19] = [
        ("qcow", "a", "a"),
        ("qcow2", "a", "a"),
        ("qcow2 -c", "a", "a"),
        ("qcow2 -c -o compression_type=zstd", "a", "a"),
        ("qcow2 -o compat=0.10,cluster_size=512", "a", "a"),
        ("qcow2 -o extended_l2=on", "a", "a"),
        ("qcow2 -o preallocation=metadata", "a", "a"),
        ("qcow2 -o data_file=data", "a", "data"),
        ("qed", "a", "a"),
        ("vdi", "a", "a"),
        ("vdi -o static=on", "a", "a"),
        ("vhdx -o block_size=1M", "a", "a"),
        ("vmdk", "a", "a"),
        ("vmdk -o subformat=streamOptimized", "a", "a"),
        ("vmdk -o subformat=monolithicFlat", "a", "a-flat"),
        ("vmdk -o subformat=twoGbMaxExtentSparse", "a", "a-s001"),
        ("vpc -o force_size=on", "a", "a"),
        ("vpc -o force_size=on,subformat=fixed", "a.vhd", "a.vhd"),
        ("parallels", "a", "a"),
    ];

    /// Checks that `image` is imported, but not after the file `cut` has lost data or tables.
    fn check_cuts(fixture: &Fixture, image: &str, cut: &str) {
        imports(fixture, image);
        let file = File::options().write(true).open(fixture.path(cut)).unwrap();
        let len = file.metadata().unwrap().len();
        for len in [len / 2, 70_000, 600, 100] {
            file.set_len(len).unwrap();
            refuses(fixture, image, &format!("{cut} is incomplete"));
        }
    }

    #[test]
    fn an_incomplete_image_of_any_format_is_refused() {
        require_tools!["qemu-img", "qemu-nbd"];
        let fixture = start();
        fixture.shell("cat disk disk > twice; mv twice disk", 0);
        for (options, image, cut) in IMAGES {
            println!("{options}");
            fixture.shell(&format!("qemu-img convert -O {options} disk {image}"), 0);
            check_cuts(&fixture, image, cut);
        }

        // Unlike qemu, VMware and VirtualBox put the header of a stream into a footer.
        fixture.shell("qemu-img convert -O vmdk -o subformat=streamOptimized disk a", 0);
        let image = fs::read(fixture.path("a")).unwrap();
        let footer = [&[0; 12][..], &[3], &[0; 499], &image[..512], &[0; 512]].concat();
        patch(&fixture, "a", image.len() as u64, &footer);
        patch(&fixture, "a", 56, &[0xff; 8]);
        check_cuts(&fixture, "a", "a");
    }

    // qemu cannot write these formats. It reads the whole images, which confirms their layout.
    #[test]
    fn an_incomplete_image_of_bochs_or_esxi_is_refused() {
        require_tools!["qemu-nbd"];
        let fixture = start();
        let disk = fs::read(fixture.path("disk")).unwrap();
        let write = |parts: &[(u64, &[u8])]| {
            fs::write(fixture.path("a"), "").unwrap();
            parts.iter().for_each(|(at, bytes)| patch(&fixture, "a", *at, bytes));
        };
        let u32s = |all: &[u32]| all.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>();
        let u64s = |all: &[u64]| all.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>();
        let check_extent = |kind: &str| {
            let text = format!(
                "version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"vmfs\"\nRW 2048 {kind} \"a\"\n"
            );
            fs::write(fixture.path("a.vmdk"), text).unwrap();
            check_cuts(&fixture, "a.vmdk", "a");
        };

        let header = u32s(&[0x2_0000, 512, 128, 256, 1 << 20, 0, 1 << 20]);
        let magic = b"Bochs Virtual HD Image";
        write(&[
            (0, magic),
            (32, b"Redolog"),
            (48, b"Growing"),
            (64, &header),
            (516, &[0xff; 1020]),
            (1536, &disk),
        ]);
        check_cuts(&fixture, "a", "a");

        let header = u32s(&[1, 3, 2048, 2048, 4, 1]);
        write(&[(0, b"COWD"), (4, &header), (2048, &[5]), (2560, &[40]), (40 * 512, &disk)]);
        check_extent("VMFSSPARSE");

        write(&[
            (0, &u64s(&[0xcafe_babe, 0x2_0000_0001, 2048, 8, 64])),
            (80, &u64s(&[1, 1, 0, 0, 0, 0, 2, 1, 3, 64, 0, 0, 0, 0, 72, 2048])),
            (512, &u64s(&[0xcafe_cafe])),
            (1024, &u64s(&[1 << 60])),
            (1536, &u64s(&(0..256).map(|grain| (3 << 60) | (grain << 48)).collect::<Vec<_>>())),
            (72 * 512, &disk),
        ]);
        check_extent("SESPARSE");
    }
}
