//! Imports of all image formats, with realistic file names.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nbd_testkit::{require_tools, tools};

use crate::support::{Bench, random_file, status};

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
fn images_are_known_by_their_content() {
    require_tools!["qemu-img", "qemu-nbd", "nbdcopy"];
    let bench = Bench::managed("8MiB");
    let raw = bench.path("raw image");
    random_file(&raw, 3);
    let mut expected = fs::read(&raw).unwrap();
    expected.resize(8 << 20, 0);
    fs::write(&raw, &expected).unwrap();
    let volume_holds = |volume: &str| {
        let found = bench.judged(volume);
        // Some formats round sizes up.
        let (image, rest) = found.split_at(expected.len());
        image == expected && rest.iter().all(|byte| *byte == 0)
    };
    for (number, (format, options)) in FORMATS.into_iter().enumerate() {
        let image = bench.path(&format!("Größe {number}.img"));
        assert!(convert(&raw, format, options, &image), "{format} {options}");
        let volume = format!("vm{number}");
        let said = bench.runs(&["import", image.to_str().unwrap(), &volume, "--create"]);
        assert!(said.contains(&format!("a {format} image")), "{said}");
        assert!(volume_holds(&volume), "{format} {options}");

        // A pipe works only for fixed VHD, which is a raw image with a footer.
        let stream = fs::File::open(&image).unwrap();
        let volume = format!("stream{number}");
        let arguments = ["import", "-", &volume, "--create", "--size=8MiB"];
        let mut command = bench.nbdctl(&arguments);
        let output = command.stdin(stream).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        if options.ends_with("fixed") {
            assert!(output.status.success() && volume_holds(&volume), "{said}");
        } else {
            assert_eq!(output.status.code(), Some(1), "{format} {options}: {said}");
            assert!(said.contains("nbdctl import image "), "{said}");
        }
    }
    // `--format=raw` copies the file unchanged.
    let image = bench.path("Größe 1.img");
    bench.runs(&["import", image.to_str().unwrap(), "as-is", "--create", "--format=raw"]);
    assert!(bench.judged("as-is").starts_with(b"QFI\xfb"));
}

#[test]
fn packed_images_are_refused_with_a_command_that_works() {
    require_tools!["nbdcopy"];
    let bench = Bench::managed("8MiB");
    let raw = bench.path("raw image");
    random_file(&raw, 2);
    let expected = fs::read(&raw).unwrap();
    for (number, packer) in PACKERS.into_iter().enumerate() {
        let Some(program) = tools::tool(packer[0]) else { continue };
        let packed: PathBuf = bench.path(&format!("Bob's disk {number}.packed"));
        let mut command = Command::new(program);
        command.args(&packer[1..]).arg(&raw).stdout(fs::File::create(&packed).unwrap());
        assert!(command.status().unwrap().success(), "{packer:?}");
        let volume = format!("vm{number}");
        let arguments = ["import", packed.to_str().unwrap(), &volume, "--create"];
        let said = bench.refuses(&arguments, 1);
        let hint = said.lines().find_map(|line| line.strip_prefix("hint: unpack it first: "));
        let line = hint.unwrap_or_else(|| panic!("{packer:?}: {said}"));
        if packer[0] == "zip" && tools::tool("unzip").is_none() {
            continue;
        }
        let nbdctl = bench.nbdctl(&[]);
        let settings = nbdctl.get_envs().filter_map(|(name, value)| Some((name, value?)));
        let output = Command::new("sh").args(["-c", line]).envs(settings).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        assert!(bench.judged(&volume) == expected, "{packer:?}");

        let stream = fs::File::open(&packed).unwrap();
        let arguments = ["import", "-", "stream", "--create", "--size=8MiB"];
        let output = bench.nbdctl(&arguments).stdin(stream).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(1) && said.contains("packed with"), "{said}");
    }
    let listed = bench.manages(&["volume", "list", "--output=json"]);
    assert!(!listed.contains("stream"), "nothing was created: {listed}");
}
