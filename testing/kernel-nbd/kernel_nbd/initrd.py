"""The initial RAM disk for QEMU. User Mode Linux has its drivers built in, and needs none."""

import lzma
import stat
from pathlib import Path

from .host import SOURCE

VIRTIO_MODULES = ["virtio_pci", "virtio_mmio", "virtio_blk", "virtio_net", "virtio_rng"]
MODULES = [*VIRTIO_MODULES, "crc32c_intel", "crc32c_generic"]

DIRECTORY = stat.S_IFDIR | 0o755
PROGRAM = stat.S_IFREG | 0o755
FILE = stat.S_IFREG | 0o644
LINK = stat.S_IFLNK | 0o777


def build(root: Path, kernel_version: str) -> bytes:
    files = [(name, DIRECTORY, b"") for name in ("bin", "m", "proc", "sys", "dev", "root")]
    files.append(("bin/busybox", PROGRAM, (root / "usr/bin/busybox").read_bytes()))
    files.append(("bin/sh", LINK, b"busybox"))
    files.append(("init", PROGRAM, (SOURCE / "boot/initrd-init").read_bytes()))
    order = ""
    for module in load_order(root / "lib/modules" / kernel_version):
        name, data = module.name.removesuffix(".xz"), module.read_bytes()
        files.append((f"m/{name}", FILE, lzma.decompress(data) if module.suffix == ".xz" else data))
        order += f"{name}\n"
    files.append(("m/order", FILE, order.encode()))
    files.append(("TRAILER!!!", 0, b""))
    return b"".join(cpio_entry(inode, *file) for inode, file in enumerate(files, 1))


def load_order(directory: Path) -> list[Path]:
    """Returns the files of MODULES, each after its dependencies. A built-in module has no file."""
    needs = {}
    for line in (directory / "modules.dep").read_text().splitlines():
        file, _, dependencies = line.partition(":")
        name = Path(file).name.partition(".ko")[0].replace("-", "_")
        needs[name] = [*reversed(dependencies.split()), file]
    return list(dict.fromkeys(directory / file for name in MODULES for file in needs.get(name, [])))


def cpio_entry(inode: int, name: str, mode: int, data: bytes) -> bytes:
    """Encodes one file in the format "newc"."""
    path = name.encode() + b"\0"
    fields = (inode, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(path), 0)
    header = b"070701" + b"".join(b"%08X" % field for field in fields) + path
    return header + bytes(-len(header) % 4) + data + bytes(-len(data) % 4)
