//! Detects the format of an image from its first and last bytes, or from its file name.

mod containers;

use std::path::Path;

pub(super) use self::containers::{Container, Remedy};
use super::RAW;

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
    /// A compressed file, with the name of the format and the command that unpacks it.
    /// `{}` stands for the file. A command without `{}` reads standard input.
    Packed(&'static str, &'static str),
    /// Like `Packed`, but with any number of files, for the directory `{out}`.
    Archive(&'static str, &'static str),
    /// A disk encrypted with LUKS. Ambiguous: it is valid both as a raw image and as a qemu format.
    Luks,
    /// The file of a backup or imaging program.
    Container(&'static Container),
}

const CPIO: ImageKind =
    ImageKind::Archive("cpio", "cpio -id --no-absolute-filenames -D {out} < {}");

/// The formats that a magic number alone identifies.
const MAGICS: [(&[u8], ImageKind); 32] = [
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
    (b"\xfd7zXZ\0", ImageKind::Packed("xz", "xz -dc")),
    (b"\x28\xb5\x2f\xfd", ImageKind::Packed("zstd", "zstd -dc")),
    (b"\x04\x22\x4d\x18", ImageKind::Packed("lz4", "lz4 -dc")),
    (b"\x02\x21\x4c\x18", ImageKind::Packed("lz4", "lz4 -dc")),
    (b"LZIP\x01", ImageKind::Packed("lzip", "lzip -dc")),
    (b"\x89LZO\0\r\n\x1a\n", ImageKind::Packed("lzop", "lzop -dc")),
    (b"LRZI", ImageKind::Packed("lrzip", "lrzip -d -o - {}")),
    (b"\xff\x06\0\0sNaPpY", ImageKind::Packed("snzip", "snzip -dc")),
    (b"PK\x03\x04", ImageKind::Archive("zip", "unzip -q {} -d {out}")),
    (b"PK\x07\x08PK\x03\x04", ImageKind::Archive("zip", "unzip -q {} -d {out}")),
    (b"7z\xbc\xaf\x27\x1c", ImageKind::Archive("7-Zip", "7z x -o{out} {}")),
    (b"Rar!\x1a\x07", ImageKind::Archive("RAR", "unrar x {} {out}/")),
    (b"MSCF\0\0\0\0", ImageKind::Archive("cabinet", "cabextract -d {out} {}")),
    (b"070701", CPIO),
    (b"070702", CPIO),
    (b"070707", CPIO),
    (b"!<arch>\n", ImageKind::Archive("ar", "ar x --output={out} {}")),
    (b"\x3a\xff\x26\xed\x01\0", ImageKind::Packed("simg", "simg2img {} /dev/stdout")),
    // After the compression level comes the marker of the first block, or of the end of the stream.
    (b"BZh?1AY&SY", ImageKind::Packed("bzip2", "bzip2 -dc")),
    (b"BZh?\x17rE8P\x90", ImageKind::Packed("bzip2", "bzip2 -dc")),
];

/// Parses `--format` of an import.
pub fn readable(text: &str) -> Result<String, String> {
    one_of(text, &[&WRITABLE[..], &READ_ONLY].concat())
}

/// Parses `--format` of an export.
pub fn writable(text: &str) -> Result<String, String> {
    one_of(text, &WRITABLE)
}

/// Returns qemu's name for the format `text`, which must be one of `formats`.
fn one_of(text: &str, formats: &[&str]) -> Result<String, String> {
    match text.to_ascii_lowercase().as_str() {
        "vhd" => Ok("vpc".to_owned()),
        name if DRIVERS.contains(&name) => Ok(RAW.to_owned()),
        name if formats.contains(&name) => Ok(name.to_owned()),
        _ => Err(format!("use one of these image formats: {}", formats.join(", "))),
    }
}

/// Detects the format from the first and last bytes. Returns `None` for a raw image.
pub(super) fn recognise(head: &[u8], tail: &[u8]) -> Option<ImageKind> {
    if let Some((_, kind)) = MAGICS.iter().find(|(magic, _)| begins_with(head, magic)) {
        return Some(*kind);
    }
    if let Some(container) = Container::by_head(head) {
        return Some(ImageKind::Container(container));
    }
    let at = |at: usize, text: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(text));
    if at(64, b"\x7f\x10\xda\xbe") {
        return Some(ImageKind::Disk("vdi"));
    }
    if is_vmdk_text(head) {
        return Some(ImageKind::Disk("vmdk"));
    }
    if at(257, b"ustar") || has_tar_checksum(head) {
        return Some(ImageKind::Archive("tar", "tar -xf {} -C {out}"));
    }
    by_short_magic(head).or_else(|| by_tail(tail))
}

/// In `magic`, `?` matches any byte.
fn begins_with(head: &[u8], magic: &[u8]) -> bool {
    head.len() >= magic.len() && head.iter().zip(magic).all(|(a, b)| a == b || *b == b'?')
}

/// General-purpose compression programs.
const PACKERS: [&str; 8] = ["gzip", "bzip2", "xz", "zstd", "lz4", "lzip", "lzop", "zip"];

/// Detects the oldest tar format, which has no magic number.
fn has_tar_checksum(head: &[u8]) -> bool {
    let Some(header) = head.get(..512).map(tar::Header::from_byte_slice) else { return false };
    let mut expected = header.clone();
    expected.set_cksum();
    header.cksum().is_ok_and(|sum| expected.cksum().ok() == Some(sum))
}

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
            Some(ImageKind::Packed("gzip", "gzip -dc"))
        }
        [0x1f, 0x9d, 0x89..=0x90, ..] => Some(ImageKind::Packed("compress", "gzip -dc")),
        // The uncompressed size must be unknown or below 256 GiB.
        [0x5d, 0, 0, _, _, size @ ..]
            if size == [0xff; 8] || u64::from_le_bytes(size) < 1 << 38 =>
        {
            Some(ImageKind::Packed("lzma", "xz -dc"))
        }
        // Parallel zstd starts with a skippable frame.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(ImageKind::Packed("zstd", "zstd -dc")),
        _ => None,
    }
}

/// Detects formats that have a footer but no header.
pub(super) fn by_tail(tail: &[u8]) -> Option<ImageKind> {
    let footer = &tail[tail.len().saturating_sub(TAIL)..];
    if vhd_footer_len(tail).is_some() {
        return Some(ImageKind::Disk("vpc"));
    }
    if footer.len() == TAIL && footer.starts_with(b"koly") {
        return Some(ImageKind::Disk("dmg"));
    }
    Container::by_tail(tail).map(ImageKind::Container)
}

/// The length of the VHD footer with which `tail` ends, if any. Early versions have 511 bytes.
pub(super) fn vhd_footer_len(tail: &[u8]) -> Option<usize> {
    let footer = tail.last_chunk::<TAIL>()?;
    [TAIL, TAIL - 1].into_iter().find(|len| footer[TAIL - len..].starts_with(b"conectix"))
}

/// The qemu format or compression program that the file's extension suggests, if any.
pub(super) fn implied_format(file: &Path) -> Option<&'static str> {
    let extension = file.extension()?.to_string_lossy().to_ascii_lowercase();
    Some(match extension.as_str() {
        "qcow2" | "qcow3" => "qcow2",
        "qcow" => "qcow",
        "qed" => "qed",
        "vmdk" if file.to_string_lossy().ends_with("-flat.vmdk") => RAW,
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
