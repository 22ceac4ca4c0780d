//! Imports of all image formats, with realistic file names.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nbd_testkit::{is_zero, require_tools, tools};

use crate::copy::support::{Fixture, random_file, status};

/// Format names and options for qemu-img.
const FORMATS: [(&str, &str); 13] = [
    ("qcow", ""),
    ("qcow2", ""),
    ("qcow2", "compat=0.10"),
    ("qed", ""),
    ("vdi", ""),
    ("vdi", "static=on"),
    ("vhdx", ""),
    ("vmdk", ""),
    ("vmdk", "subformat=streamOptimized"),
    ("vmdk", "subformat=monolithicFlat"),
    ("vpc", "force_size=on"),
    ("vpc", "force_size=on,subformat=fixed"),
    ("parallels", ""),
];

/// Compression commands that write to standard output.
const PACKERS: [&[&str]; 9] = [
    &["gzip", "-c"],
    &["bzip2", "-c"],
    &["xz", "-0", "-c"],
    &["xz", "-0", "--format=lzma", "-c"],
    &["zstd", "-c"],
    &["lz4", "-c"],
    &["lz4", "-l", "-c"],
    &["lzip", "-c"],
    &["zip", "-q", "-"],
];

fn convert(raw: &Path, format: &str, options: &str, to: &Path) -> bool {
    let mut command = Command::new(tools::tool("qemu-img").unwrap());
    command.args(["convert", "-f", "raw", "-O", format]);
    if !options.is_empty() {
        command.args(["-o", options]);
    }
    status(command.arg(raw).arg(to).stderr(Stdio::null()))
}

#[test]
fn an_exported_vmdk_refers_to_its_final_name() {
    require_tools!["qemu-img", "qemu-nbd"];
    let fixture = Fixture::new("1MiB", 1);
    fixture.node().connect("vol1").unwrap().write(0, b"data").unwrap();
    let image = fixture.path("disk.vmdk");
    fixture.runs(&["export", "vol1", image.to_str().unwrap(), "--format=vmdk", "--verify"]);
    let content = fs::read(&image).unwrap();
    assert!(String::from_utf8_lossy(&content).contains("SPARSE \"disk.vmdk\""));
}

#[test]
fn an_empty_image_needs_the_format_raw() {
    let fixture = Fixture::new("1MiB", 1);
    let file = fixture.path("empty");
    fs::write(&file, b"").unwrap();
    let mut client = fixture.node().connect("vol1").unwrap();
    for image in [file.to_str().unwrap(), "-"] {
        client.write(0, b"data").unwrap();
        let messages = fixture.refuses(&["import", image, "vol1", "--overwrite"], 1);
        assert!(messages.contains("is empty") && messages.contains("--format raw"), "{messages}");
        assert_eq!(client.read(0, 4).unwrap(), b"data");
        fixture.runs(&["import", image, "vol1", "--overwrite", "--format=raw"]);
        assert_eq!(client.read(0, 4).unwrap(), [0; 4]);
    }
}

#[test]
fn an_unknown_format_is_a_usage_error() {
    let fixture = Fixture::new("1MiB", 1);
    let file = fixture.path("image");
    let file = file.to_str().unwrap();
    for arguments in [
        ["import", file, "vol1", "--format=qcow3"],
        ["export", "vol1", file, "--format=json"],
        ["export", "vol1", file, "--format=dmg"],
    ] {
        let messages = fixture.refuses(&arguments, 64);
        assert!(messages.contains("raw, qcow2"), "{messages}");
    }
}

// Goal: a footer is found wherever it lies among the pieces of 1 MiB in which a stream is read.
#[test]
fn a_footer_is_found_across_pieces_of_a_stream() {
    const MIB: usize = 1 << 20;
    let fixture = Fixture::new("2MiB", 1);
    let image = |data: usize, magic: &[u8], footer: usize| {
        [&vec![7; data], magic, &vec![1; footer - magic.len()]].concat()
    };
    for (data, footer) in [(MIB - 511, 512), (MIB - 4, 512), (MIB, 512), (MIB, 511), (4096, 511)] {
        let volume = format!("vhd-{data}-{footer}");
        fixture.feeds(&["import", "-", &volume, "--verify"], &image(data, b"conectix", footer), 0);
        let end = fixture.node().connect(&volume).unwrap().read(data as u64 - 1024, 2048).unwrap();
        assert!(end == [[7; 1024], [0; 1024]].concat(), "{volume}");
    }
    let messages = fixture.feeds(&["import", "-", "dmg"], &image(MIB - 100, b"koly", 512), 1);
    assert!(messages.contains("a dmg image"), "{messages}");
    let raw = image(MIB - 100, b"none", 512);
    fixture.feeds(&["import", "-", "raw", "--verify"], &raw, 0);
    assert!(fixture.node().connect("raw").unwrap().read(0, raw.len()).unwrap() == raw);
}

mod long {
    use super::*;

    #[test]
    fn formats_are_detected_from_the_content() {
        require_tools!["qemu-img", "qemu-nbd", "nbdcopy"];
        let fixture = Fixture::managed("8MiB");
        let raw = fixture.path("raw image");
        random_file(&raw, 3);
        let mut expected = fs::read(&raw).unwrap();
        expected.resize(8 << 20, 0);
        fs::write(&raw, &expected).unwrap();
        let volume_holds = |volume: &str| {
            let found = fixture.read_volume(volume);
            // Some formats round sizes up.
            let (image, rest) = found.split_at(expected.len());
            image == expected && is_zero(rest)
        };
        for (number, (format, options)) in FORMATS.into_iter().enumerate() {
            let image = fixture.path(&format!("Größe {number}.img"));
            assert!(convert(&raw, format, options, &image), "{format} {options}");
            let volume = format!("vm{number}");
            let messages = fixture.runs(&["import", image.to_str().unwrap(), &volume, "--create"]);
            assert!(messages.contains(&format!("a {format} image")), "{messages}");
            assert!(volume_holds(&volume), "{format} {options}");

            // A pipe works only for fixed VHD, which is a raw image with a footer.
            let stream = fs::File::open(&image).unwrap();
            let volume = format!("stream{number}");
            let arguments = ["import", "-", &volume, "--create", "--size=8MiB"];
            let mut command = fixture.nbdctl(&arguments);
            let output = command.stdin(stream).output().unwrap();
            let messages = String::from_utf8(output.stderr).unwrap();
            if options.ends_with("fixed") {
                assert!(output.status.success() && volume_holds(&volume), "{messages}");
            } else {
                assert_eq!(output.status.code(), Some(1), "{format} {options}: {messages}");
                assert!(messages.contains("nbdctl import image "), "{messages}");
            }
        }
        // `--format=raw` copies the file unchanged.
        let image = fixture.path("Größe 1.img");
        fixture.runs(&["import", image.to_str().unwrap(), "as-is", "--create", "--format=raw"]);
        assert!(fixture.read_volume("as-is").starts_with(b"QFI\xfb"));
    }

    #[test]
    fn packed_images_are_refused_with_a_command_that_works() {
        require_tools!["nbdcopy"];
        let fixture = Fixture::managed("8MiB");
        let raw = fixture.path("raw image");
        random_file(&raw, 2);
        let expected = fs::read(&raw).unwrap();
        for (number, packer) in PACKERS.into_iter().enumerate() {
            let Some(program) = tools::tool(packer[0]) else { continue };
            let packed: PathBuf = fixture.path(&format!("Bob's disk {number}.packed"));
            let mut command = Command::new(program);
            command.args(&packer[1..]).arg(&raw).stdout(fs::File::create(&packed).unwrap());
            assert!(command.status().unwrap().success(), "{packer:?}");
            let volume = format!("vm{number}");
            let arguments = ["import", packed.to_str().unwrap(), &volume, "--create"];
            let messages = fixture.refuses(&arguments, 1);
            let hint =
                messages.lines().find_map(|line| line.strip_prefix("hint: unpack it first: "));
            let line = hint.unwrap_or_else(|| panic!("{packer:?}: {messages}"));
            if packer[0] == "zip" && tools::tool("unzip").is_none() {
                continue;
            }
            let nbdctl = fixture.nbdctl(&[]);
            let settings = nbdctl.get_envs().filter_map(|(name, value)| Some((name, value?)));
            let output = Command::new("sh").args(["-c", line]).envs(settings).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
            assert!(fixture.read_volume(&volume) == expected, "{packer:?}");

            let stream = fs::File::open(&packed).unwrap();
            let arguments = ["import", "-", "stream", "--create", "--size=8MiB"];
            let output = fixture.nbdctl(&arguments).stdin(stream).output().unwrap();
            let messages = String::from_utf8(output.stderr).unwrap();
            assert!(
                output.status.code() == Some(1) && messages.contains("packed with"),
                "{messages}"
            );
        }
        let listed = fixture.run_api_command(&["volume", "list", "--output=json"]);
        assert!(!listed.contains("stream"), "nothing was created: {listed}");
    }
}
