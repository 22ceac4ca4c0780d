//! The files of backup and imaging programs, which an import must not take for raw disks.

use std::fs;

use nbd_testkit::{noise, require_tools};

use crate::copy::support::Fixture;

/// The start of a file in each format, and the program that reads it.
const HEADERS: [(&[u8], &str); 19] = [
    (b"VMA\0\0\0\0\x01", "vma extract"),
    (&[47, 127, 65, 237, 145, 253, 15, 205], "proxmox-backup-client"),
    (b"partclone-image\x000.3.23", "partclone.restore"),
    (b"\0ntfsclone-image\x0a\x01", "ntfsclone --restore-image"),
    (b"PaRtImAgE-VoLuMe", "partimage restore"),
    (b"FsA0\x12\x34\x56\x78\xff\xff\x4e\0\0\0", "fsarchiver restfs"),
    (b"rbd diff v1\n", "rbd import-diff"),
    (b"rbd image v2\n", "rbd import"),
    (b"EVF\t\r\n\xff\0", "ewfexport"),
    (b"EVF2\r\n\x81\0", "ewfexport"),
    (b"shdw\0\0\0\x01\0\0\x02\0", "diskutil"),
    (b"sprs\0\0\0\x03", "diskutil"),
    (b"\xbe\xba\xfe\xca\0\0\0\0\x01\0\0\0\x02\0\0\0", "qemu-img convert"),
    (b"\x0d\0\0\0\x01\0\0\0\x03\0\0\0md5\0", "Veeam's `extract`"),
    (b"\xce\x24\xb9\xa2\x20\0\0\0", "with Acronis"),
    (b"MSWIM\0\0\0", "wimlib-imagex"),
    (b"\0\0\0\0\0\0\0\0\xac\xcb\xba\xf5\x02\0\0\0", "zfs receive"),
    (b"btrfs-stream\0\x01\0\0\0", "btrfs receive"),
    (b"xFSdump0", "xfsrestore"),
];

fn with_header(header: &[u8]) -> Vec<u8> {
    [header, &noise(1, 8192)[header.len()..]].concat()
}

#[test]
fn containers_are_refused_with_the_program_that_reads_them() {
    let fixture = Fixture::managed("1MiB");
    let refusal = |name: &str, content: &[u8]| {
        fs::write(fixture.path(name), content).unwrap();
        fixture.shell(&format!("nbdctl import {name} refused --create"), 1)
    };
    for (header, program) in HEADERS {
        let of_file = refusal("disk.img", &with_header(header));
        let of_pipe = fixture.shell("nbdctl import - refused --create --size 1MiB < disk.img", 1);
        assert!(of_file.contains(program) && of_pipe.contains(program), "{of_file}{of_pipe}");
    }
    let with_footer = [&noise(1, 8180)[..], b"MACRIUM_FILE"].concat();
    assert!(refusal("disk.img", &with_footer).contains("with Reflect"));
    assert!(refusal("Job.VBK", &noise(1, 8192)).contains("Veeam"));
    assert!(!fixture.run_api_command(&["volume", "list"]).contains("refused"));

    fs::write(fixture.path("a.vma"), with_header(HEADERS[0].0)).unwrap();
    fixture.shell("nbdctl import a.vma file --create --format raw", 0);
    fixture.shell("nbdctl import - pipe --create --size 8KiB --format raw < a.vma", 0);
    fixture.shell("for v in file pipe; do nbdctl export $v - | cmp - a.vma; done", 0);
}

#[test]
fn a_disk_that_resembles_a_container_is_imported() {
    let fixture = Fixture::managed("1MiB");
    let mut partitioned = with_header(b"partclone-image");
    partitioned[446..512].fill(0);
    partitioned[446..462].copy_from_slice(&[0, 0, 0, 0, 0x83, 0, 0, 0, 1, 0, 0, 0, 15, 0, 0, 0]);
    partitioned[510..512].copy_from_slice(&[0x55, 0xaa]);
    let short = [b"VMA\0", b"shdw", b"EVF\t", b"FsA0", b"\xbe\xba\xfe\xca"];
    let disks = short.into_iter().map(|magic| ("img", with_header(magic)));
    for (number, (extension, disk)) in disks.chain([("vbk", partitioned)]).enumerate() {
        fs::write(fixture.path(&format!("disk.{extension}")), disk).unwrap();
        fixture.shell(&format!("nbdctl import disk.{extension} v{number} --create"), 0);
    }
}

#[test]
fn the_hint_for_a_packed_container_imports_its_disk() {
    require_tools!["gzip"];
    let fixture = Fixture::managed("1MiB");
    fs::write(fixture.path("vm 1.vma"), with_header(HEADERS[0].0)).unwrap();
    fs::write(fixture.path("disk"), noise(2, 8192)).unwrap();
    let messages = fixture.shell("gzip 'vm 1.vma'; nbdctl import 'vm 1.vma.gz' db --create", 1);
    let hint = messages.lines().find_map(|it| it.strip_prefix("hint: make a raw image first: "));
    // Only Proxmox ships `vma`. It creates the directory itself.
    let vma = r#"vma() { test -s "$2" && mkdir "$3" && cp disk "$3/disk-drive-scsi0.raw"; }"#;
    fixture.shell(&format!("{vma}\n{}", hint.expect(&messages)), 0);
    fixture.shell("nbdctl export db - | cmp - disk", 0);
}
