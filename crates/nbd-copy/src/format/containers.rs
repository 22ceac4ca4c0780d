//! The files of backup and imaging programs. They hold a disk that only another program can read.

use std::path::Path;

use self::Remedy::{Disks, Image, Steps};
use super::begins_with;
use crate::layout::partitioned_size;

/// A format that an import refuses.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Container {
    /// Completes the sentence "the file is …".
    pub(crate) what: &'static str,
    pub(crate) remedy: Remedy,
    /// Each fixes at least seven bytes at the start, so that no disk matches by chance.
    magics: &'static [&'static [u8]],
    /// Texts within the last [`FOOTER`] bytes.
    footers: &'static [&'static [u8]],
    /// Only those that no raw disk has.
    extensions: &'static [&'static str],
}

/// The way to a raw image. In a command, `{}` stands for the container.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// A command that writes the image `{out}`.
    Image(&'static str),
    /// A command that creates the directory `{out}`, with an image of each disk.
    Disks(&'static str),
    /// Advice, where no single command works.
    Steps(&'static str),
}

const FOOTER: usize = 64;

static CONTAINERS: [Container; 18] = [
    Container::new("a Proxmox VMA backup", Disks("vma extract {} {out}"))
        .magics(&[b"VMA\0\0\0\0"])
        .extensions(&["vma"]),
    Container::new(
        "an index of Proxmox Backup Server",
        Steps("write the disk to a file with `proxmox-backup-client restore`"),
    )
    .magics(&[b"\x2f\x7f\x41\xed\x91\xfd\x0f\xcd"]),
    Container::new(
        "a partclone image",
        Image("partclone.restore --restore_raw_file -C -s {} -o {out}"),
    )
    .magics(&[b"partclone-image"]),
    Container::new("an ntfsclone image", Image("ntfsclone --restore-image --output {out} {}"))
        .magics(&[b"\0ntfsclone-image"]),
    Container::new(
        "a Partimage image",
        Steps("write it to a loop device with `partimage restore`"),
    )
    .magics(&[b"PaRtImAgE-VoLuMe"]),
    Container::new(
        "an FSArchiver archive",
        Steps("write it to a loop device with `fsarchiver restfs`"),
    )
    .magics(&[b"FsA0????\xff\xff??\0\0"])
    .extensions(&["fsa"]),
    Container::new(
        "a diff of a Ceph image",
        Steps("apply it with `rbd import-diff`, and then run `rbd export`"),
    )
    .magics(&[b"rbd diff v"]),
    Container::new(
        "a Ceph export of format 2",
        Steps("load it with `rbd import --export-format 2`, and then run a plain `rbd export`"),
    )
    .magics(&[b"rbd image v"]),
    Container::new(
        "an EWF (EnCase) image",
        Disks("mkdir {out} && ewfexport -u -f raw -t {out}/disk {}"),
    )
    .magics(&[b"EVF\t\r\n\xff\0", b"EVF2\r\n\x81\0"])
    .extensions(&["e01", "ex01"]),
    Container::new(
        "a sparse image of macOS (ASIF or sparseimage)",
        Steps("convert it on a Mac with `diskutil image create from --format RAW`"),
    )
    .magics(&[b"shdw\0\0\0", b"sprs\0\0\0"])
    .extensions(&["asif", "sparseimage"]),
    Container::new(
        "a snapshot of an ESXi disk (seSparse)",
        Steps("run `qemu-img convert -O raw` on its descriptor, the .vmdk file without -sesparse"),
    )
    .magics(&[b"\xbe\xba\xfe\xca\0\0\0\0"]),
    // The header has a version, a flag, and the name of a hash function.
    Container::new("a Veeam backup", Steps("get its disks with Veeam's `extract` utility"))
        .magics(&[b"?\0\0\0?\0\0\0\x03\0\0\0md5"])
        .extensions(&["vbk", "vib", "vrb"]),
    Container::new("an Acronis backup", Steps("recover it to a virtual disk with Acronis"))
        .magics(&[b"\xce\x24\xb9\xa2\x20\0\0\0"])
        .extensions(&["tib", "tibx"]),
    Container::new("a Macrium Reflect image", Steps("restore it to a virtual disk with Reflect"))
        .footers(&[b"__79241006_2651_11D4_", b"MACRIUM_FILE"])
        .extensions(&["mrimg", "mrimgx"]),
    Container::new(
        "a Windows image (WIM)",
        Steps("write it to a file with an empty NTFS with `wimlib-imagex apply`"),
    )
    .magics(&[b"MSWIM\0\0\0", b"WLPWM\0\0\0"]),
    Container::new(
        "a stream of `zfs send`",
        Steps("load it with `zfs receive`, and then copy the device below /dev/zvol"),
    )
    .magics(&[b"????????\xac\xcb\xba\xf5\x02\0\0\0", b"????????\0\0\0\x02\xf5\xba\xcb\xac"]),
    Container::new(
        "a stream of `btrfs send`",
        Steps("load it into a mounted image with `btrfs receive`"),
    )
    .magics(&[b"btrfs-stream\0"]),
    Container::new("an xfsdump archive", Steps("load it into a mounted image with `xfsrestore`"))
        .magics(&[b"xFSdump0"]),
];

impl Container {
    /// Detects a container by its first bytes. A new partition table can leave old ones in place.
    pub(super) fn by_head(head: &[u8]) -> Option<&'static Self> {
        let matches = |it: &&Self| it.magics.iter().any(|magic| begins_with(head, magic));
        CONTAINERS.iter().find(matches).filter(|_| partitioned_size(head) == 0)
    }

    pub(super) fn by_tail(tail: &[u8]) -> Option<&'static Self> {
        let footer = tail.last_chunk::<FOOTER>()?;
        let has = |text: &&[u8]| footer.windows(text.len()).any(|it| it == *text);
        CONTAINERS.iter().find(|it| it.footers.iter().any(has))
    }

    /// The name also reveals a container that is packed, or whose version has another header.
    pub(crate) fn by_name(file: &Path) -> Option<&'static Self> {
        let extension = file.extension()?.to_string_lossy().to_ascii_lowercase();
        CONTAINERS.iter().find(|it| it.extensions.contains(&extension.as_str()))
    }

    const fn new(what: &'static str, remedy: Remedy) -> Self {
        Self { what, remedy, magics: &[], footers: &[], extensions: &[] }
    }

    const fn magics(self, magics: &'static [&'static [u8]]) -> Self {
        Self { magics, ..self }
    }

    const fn footers(self, footers: &'static [&'static [u8]]) -> Self {
        Self { footers, ..self }
    }

    const fn extensions(self, extensions: &'static [&'static str]) -> Self {
        Self { extensions, ..self }
    }
}
