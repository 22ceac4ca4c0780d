//! Detects the format of an image from its first and last bytes, or from its file name.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::RAW;
use crate::failure::{FAILED, Failure};
use crate::shell;

/// Format detection reads `HEAD` bytes at the start of an image and `TAIL` bytes at the end.
pub(super) const HEAD: usize = 1024;
pub(super) const TAIL: usize = 512;

/// The image formats that qemu reads and writes.
pub(super) const WRITABLE: [&str; 9] =
    [RAW, "qcow2", "qcow", "qed", "vdi", "vhdx", "vmdk", "vpc", "parallels"];

/// The image formats that qemu only reads.
const READ_ONLY: [&str; 3] = ["bochs", "cloop", "dmg"];

/// Drivers that qemu accepts in place of a format. They pass the bytes through.
const DRIVERS: [&str; 6] =
    ["file", "host_device", "host_cdrom", "compress", "copy-on-read", "preallocate"];

/// The detected format of an image that is not raw.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageKind {
    /// A disk image, with qemu's name for the format.
    Disk(&'static str),
    /// An archive or compressed file, with the name of the format and the command that unpacks it.
    /// `{}` stands for the file. A command without `{}` reads standard input.
    Packed(&'static str, &'static [&'static str]),
    /// A disk encrypted with LUKS. Ambiguous: it is valid both as a raw image and as a qemu format.
    Luks,
}

/// The formats that a magic number alone identifies. `?` matches any byte.
const MAGICS: [(&[u8], ImageKind); 28] = [
    (b"QFI\xfb\0\0\0\x01", ImageKind::Disk("qcow")),
    (b"QFI\xfb", ImageKind::Disk("qcow2")),
    (b"QED\0", ImageKind::Disk("qed")),
    (b"KDMV", ImageKind::Disk("vmdk")),
    (b"COWD", ImageKind::Disk("vmdk")),
    (b"vhdxfile", ImageKind::Disk("vhdx")),
    (b"conectix", ImageKind::Disk("vpc")),
    (b"WithoutFreeSpace", ImageKind::Disk("parallels")),
    (b"WithouFreSpacExt", ImageKind::Disk("parallels")),
    (b"Bochs Virtual HD Image", ImageKind::Disk("bochs")),
    (b"#!/bin/sh\n#V2.0 Format\n", ImageKind::Disk("cloop")),
    (b"LUKS\xba\xbe", ImageKind::Luks),
    (b"\xfd7zXZ\0", ImageKind::Packed("xz", &["xz", "-dc"])),
    (b"\x28\xb5\x2f\xfd", ImageKind::Packed("zstd", &["zstd", "-dc"])),
    (b"\x04\x22\x4d\x18", ImageKind::Packed("lz4", &["lz4", "-dc"])),
    (b"\x02\x21\x4c\x18", ImageKind::Packed("lz4", &["lz4", "-dc"])),
    (b"LZIP\x01", ImageKind::Packed("lzip", &["lzip", "-dc"])),
    (b"\x89LZO\0\r\n\x1a\n", ImageKind::Packed("lzop", &["lzop", "-dc"])),
    (b"LRZI", ImageKind::Packed("lrzip", &["lrzip", "-d", "-o", "-", "{}"])),
    (b"\xff\x06\0\0sNaPpY", ImageKind::Packed("snzip", &["snzip", "-dc"])),
    (b"PK\x03\x04", ImageKind::Packed("zip", &["unzip", "-p", "{}"])),
    (b"PK\x07\x08PK\x03\x04", ImageKind::Packed("zip", &["unzip", "-p", "{}"])),
    (b"7z\xbc\xaf\x27\x1c", ImageKind::Packed("7-Zip", &["7z", "x", "-so", "{}"])),
    (b"Rar!\x1a\x07", ImageKind::Packed("RAR", &["unrar", "p", "-inul", "{}"])),
    (b"MSCF\0\0\0\0", ImageKind::Packed("cabinet", &["cabextract", "-p", "{}"])),
    (b"\x3a\xff\x26\xed\x01\0", ImageKind::Packed("simg", &["simg2img", "{}", "/dev/stdout"])),
    // After the compression level comes the marker of the first block, or of the end of the stream.
    (b"BZh?1AY&SY", ImageKind::Packed("bzip2", &["bzip2", "-dc"])),
    (b"BZh?\x17rE8P\x90", ImageKind::Packed("bzip2", &["bzip2", "-dc"])),
];

/// Parses `--format` of an import.
pub(super) fn readable(text: &str) -> Result<String, String> {
    one_of(text, &[&WRITABLE[..], &READ_ONLY].concat())
}

/// Parses `--format` of an export.
pub(super) fn writable(text: &str) -> Result<String, String> {
    one_of(text, &WRITABLE)
}

/// Returns qemu's name for the format `text`, which must be one of `formats`.
fn one_of(text: &str, formats: &[&str]) -> Result<String, String> {
    match text.to_ascii_lowercase().as_str() {
        "vhd" => Ok("vpc".to_owned()),
        name if formats.contains(&name) || DRIVERS.contains(&name) => Ok(name.to_owned()),
        _ => Err(format!("use one of these image formats: {}", formats.join(", "))),
    }
}

/// Detects the format from the first and last bytes. Returns `None` for a raw image.
pub(super) fn recognise(head: &[u8], tail: &[u8]) -> Option<ImageKind> {
    let begins = |magic: &[u8]| {
        head.len() >= magic.len() && head.iter().zip(magic).all(|(a, b)| a == b || *b == b'?')
    };
    if let Some((_, kind)) = MAGICS.iter().find(|(magic, _)| begins(magic)) {
        return Some(*kind);
    }
    let at = |at: usize, text: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(text));
    if at(64, b"\x7f\x10\xda\xbe") {
        return Some(ImageKind::Disk("vdi"));
    }
    if is_vmdk_text(head) {
        return Some(ImageKind::Disk("vmdk"));
    }
    if at(257, b"ustar") {
        // An OVA archive starts with its descriptor, and the disk is another member.
        let name: Vec<u8> = head.iter().take(100).take_while(|byte| **byte != 0).copied().collect();
        let is_appliance = name.to_ascii_lowercase().ends_with(b".ovf");
        return Some(ImageKind::Packed("tar", if is_appliance { &OVA } else { &TAR }));
    }
    by_short_magic(head).or_else(|| by_tail(tail))
}

/// Stands for the packed file in a command.
const FILE: &str = "{}";

/// General-purpose compression programs.
const PACKERS: [&str; 8] = ["gzip", "bzip2", "xz", "zstd", "lz4", "lzip", "lzop", "zip"];

const TAR: [&str; 3] = ["tar", "-xOf", "{}"];
const OVA: [&str; 5] = ["tar", "-xOf", "{}", "--wildcards", "*.vmdk"];

/// Whether `head` is a VMDK descriptor, a text file that refers to separate data files.
fn is_vmdk_text(head: &[u8]) -> bool {
    let head = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head);
    let text = String::from_utf8_lossy(head).to_ascii_lowercase();
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.clone().next().unwrap_or_default();
    first.starts_with("# disk descriptorfile")
        || lines.find(|line| !line.starts_with('#')).is_some_and(|line| {
            ["version=1", "version=2", "version=3"].contains(&line.replace(' ', "").as_str())
        })
}

/// Detects formats with short magic numbers. Checks further header fields, so that encrypted disks
/// and other random data do not match.
fn by_short_magic(head: &[u8]) -> Option<ImageKind> {
    match *head.first_chunk::<13>()? {
        [0x1f, 0x8b, 8, flags, .., extra, system, _, _, _]
            if flags & 0xe0 == 0
                && [0, 2, 4].contains(&extra)
                && (system < 14 || system == 255) =>
        {
            Some(ImageKind::Packed("gzip", &["gzip", "-dc"]))
        }
        [0x1f, 0x9d, 0x89..=0x90, ..] => Some(ImageKind::Packed("compress", &["gzip", "-dc"])),
        // The uncompressed size must be unknown or below 256 GiB.
        [0x5d, 0, 0, _, _, size @ ..]
            if size == [0xff; 8] || u64::from_le_bytes(size) < 1 << 38 =>
        {
            Some(ImageKind::Packed("lzma", &["xz", "-dc"]))
        }
        // Parallel zstd starts with a skippable frame.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(ImageKind::Packed("zstd", &["zstd", "-dc"])),
        _ => None,
    }
}

/// Detects formats that have a footer but no header.
pub(super) fn by_tail(tail: &[u8]) -> Option<ImageKind> {
    let footer = &tail[tail.len().saturating_sub(TAIL)..];
    if vhd_footer_len(tail).is_some() {
        return Some(ImageKind::Disk("vpc"));
    }
    (footer.len() == TAIL && footer.starts_with(b"koly")).then_some(ImageKind::Disk("dmg"))
}

/// The length of the VHD footer with which `tail` ends, if any. Early versions have 511 bytes.
pub(super) fn vhd_footer_len(tail: &[u8]) -> Option<usize> {
    let footer = tail.last_chunk::<TAIL>()?;
    [TAIL, TAIL - 1].into_iter().find(|len| footer[TAIL - len..].starts_with(b"conectix"))
}

/// The error for a file that cannot be imported directly, with a command that works.
pub(super) fn refuse_file(file: &Path, kind: ImageKind) -> Failure {
    let shown = file.display();
    let raw = amended_command(file, file.as_os_str(), &["--format=raw"]);
    let ImageKind::Packed(packer, unpack) = kind else {
        return Failure::new(FAILED, format!("{shown} is a disk encrypted with LUKS"))
            .hint(format!("to copy it unchanged: {raw}"));
    };
    let out = unpacked(file);
    let from = file.to_string_lossy().into_owned();
    let unpack = if unpack.contains(&FILE) {
        words(unpack, &from)
    } else {
        format!("{} < {}", words(unpack, ""), shell::line(&[from]))
    };
    let to = shell::line(&[out.to_string_lossy().into_owned()]);
    let import = amended_command(file, out.as_os_str(), &[]);
    Failure::new(FAILED, format!("{shown} is packed with {packer}, and is not a disk image itself"))
        .hint(format!("unpack it first: {unpack} > {to} && {import}"))
        .hint(format!("to copy it unchanged: {raw}"))
}

/// The error for standard input that cannot be imported directly, with a command that works.
pub(super) fn refuse_stream(kind: ImageKind) -> Failure {
    let amended_command =
        |file: &str, more: &[&str]| amended_command(Path::new("-"), OsStr::new(file), more);
    let raw = amended_command("-", &["--format=raw"]);
    let store = |what: String| (what, format!("> image && {}", amended_command("image", &[])));
    let (what, command) = match kind {
        ImageKind::Luks => ("a disk encrypted with LUKS".to_owned(), format!("| {raw}")),
        ImageKind::Packed(packer, unpack) if !unpack.contains(&FILE) => (
            format!("packed with {packer}"),
            format!("| {} | {}", words(unpack, ""), amended_command("-", &[])),
        ),
        ImageKind::Packed(packer, _) => store(format!("packed with {packer}")),
        ImageKind::Disk(format) => store(format!("a {format} image, which needs a seekable file")),
    };
    Failure::new(FAILED, format!("standard input is {what}"))
        .hint(format!("end the pipeline with: {command}"))
        .hint(format!("to copy it unchanged: | {raw}"))
}

/// The error for an empty image. A failed download or pipeline leaves one, and importing it would
/// erase the volume.
pub(super) fn refuse_empty(image: &str) -> Failure {
    Failure::new(FAILED, format!("{image} is empty; nothing was imported"))
        .hint("to fill the volume with zeroes, add --format raw")
}

/// The current command line, with `file` replaced by `other` and with `more` appended.
fn amended_command(file: &Path, other: &OsStr, more: &[&str]) -> String {
    let mut replaced = false;
    let arguments = std::env::args_os().enumerate().map(|(number, argument)| {
        let is_file = number > 0 && !replaced && argument == file.as_os_str();
        replaced |= is_file;
        if is_file { other.to_owned() } else { argument }
    });
    let mut line: Vec<String> =
        arguments.map(|argument| argument.to_string_lossy().into_owned()).collect();
    line.extend(more.iter().map(ToString::to_string));
    shell::line(&line)
}

/// Formats `command` for a shell, with `file` in place of `{}`.
fn words(command: &[&str], file: &str) -> String {
    let word = |word: &&str| if *word == FILE { file.to_owned() } else { (*word).to_owned() };
    shell::line(&command.iter().map(word).collect::<Vec<_>>())
}

/// Suggests a name for the unpacked file.
fn unpacked(file: &Path) -> PathBuf {
    let stem = file.with_extension("");
    if stem != file && !stem.exists() {
        return stem;
    }
    let mut name = OsString::from(file);
    name.push(".unpacked");
    name.into()
}

/// The qemu format or compression program that the file's extension suggests, if any.
fn implied_format(file: &Path) -> Option<&'static str> {
    let extension = file.extension()?.to_string_lossy().to_ascii_lowercase();
    Some(match extension.as_str() {
        "qcow2" | "qcow3" => "qcow2",
        "qcow" => "qcow",
        "qed" => "qed",
        "vmdk" => "vmdk",
        "vdi" => "vdi",
        "vhdx" | "avhdx" => "vhdx",
        "vhd" | "vpc" | "avhd" => "vpc",
        "hdd" | "hds" | "parallels" => "parallels",
        "luks" => "luks",
        "dmg" => "dmg",
        "raw" | "iso" => RAW,
        "gz" | "tgz" => "gzip",
        "bz2" => "bzip2",
        "xz" => "xz",
        "lzma" => "xz --format=lzma",
        "zst" | "zstd" => "zstd",
        "lz4" => "lz4",
        "lz" => "lzip",
        "lzo" => "lzop",
        "zip" => "zip",
        _ => return None,
    })
}

/// Returns a warning if the file's extension does not match `format`.
pub(super) fn extension_warning(file: &Path, format: &str) -> Option<String> {
    let implied_format = implied_format(file).filter(|implied_format| *implied_format != format)?;
    let shown = file.display();
    let is_packer = PACKERS.contains(&implied_format.split(' ').next().unwrap_or_default());
    let instead = if is_packer {
        format!("to pack it: `nbdctl export VOLUME - | {implied_format}`")
    } else if WRITABLE.contains(&implied_format) {
        format!("use --format {implied_format} to match the name")
    } else {
        format!("nbdctl cannot write {implied_format} images")
    };
    Some(format!("warning: {shown} will be a {format} image despite its extension; {instead}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_data_and_disks_are_raw() {
        let mut boot = vec![0; 1024];
        boot[..3].copy_from_slice(b"\xeb\x63\x90");
        boot[510..512].copy_from_slice(b"\x55\xaa");
        let few =
            [&b""[..], b"\x1f", b"\x1f\x8b\x08", b"\x1f\x8b\x08\xff0123456789", b"# a text\n"];
        for head in few.into_iter().chain([boot.as_slice(), &[0; 1024], b"BZh9 is no mark"]) {
            assert_eq!(recognise(head, head), None, "{head:?}");
        }
    }

    #[test]
    fn a_mismatched_extension_causes_a_warning() {
        for (name, format, word) in [
            ("copy.qcow2", "raw", "--format qcow2"),
            ("Über uns.VHD", "raw", "--format vpc"),
            ("copy.vmdk", "qcow2", "--format vmdk"),
            ("copy.raw", "qcow2", "--format raw"),
            ("copy.dmg", "raw", "cannot write dmg"),
            ("copy.img.gz", "raw", "| gzip`"),
        ] {
            let warning = extension_warning(Path::new(name), format).unwrap();
            assert!(warning.contains(word), "{warning}");
        }
        for (name, format) in [("copy.img", "raw"), ("copy", "qcow2"), ("a.b/c.QCOW2", "qcow2")] {
            assert_eq!(extension_warning(Path::new(name), format), None);
        }
    }
}
