"""Builds the guest image: a read-only root file system, and a kernel for each engine."""

import hashlib
import shutil
from pathlib import Path

from . import initrd
from .host import SOURCE, SetupError, cached, run, run_in
from .packages import Apt

PACKAGES = """
    bash coreutils util-linux mount e2fsprogs xfsprogs nbd-client fio hdparm iproute2 kmod procps
    tar gzip findutils grep sed mawk diffutils busybox-static libc-bin libnbd-bin python3 tzdata
    python3-grpcio python3-protobuf protobuf-compiler libprotobuf-dev cryptsetup-bin dmsetup
"""

# Dependencies that no scenario needs. Most serve only the install scripts, which do not run.
EXCLUDED = (
    r"libllvm\d+|libz3-4|perl|perl-modules-.*|libperl.*|lib.*-perl|locales|libc-l10n|debconf|"
    r"adduser|ssl-cert|ucf|usrmerge|postgresql-common|postgresql-client-common|passwd|"
    r"init-system-helpers|openssl|sensible-utils|media-types|dpkg|libpython3-stdlib"
)

MODULE_PATTERNS = """
    drivers/block drivers/virtio drivers/char drivers/acpi drivers/ptp lib crypto arch/x86/crypto
    drivers/net/virtio_net.ko* drivers/net/net_failover.ko* net/core/failover.ko*
    net/ipv4/tcp_diag.ko* net/ipv4/inet_diag.ko* fs/xfs fs/ext4 fs/jbd2 fs/mbcache.ko*
    fs/overlayfs drivers/md drivers/dax security/keys
"""

MOUNT_POINTS = ["proc", "sys", "dev", "tmp", "run", "root", "mnt", "var/tmp", "var/lib/postgresql"]

ETC_FILES = {
    "passwd": (
        "root:x:0:0:root:/root:/bin/bash\n"
        "postgres:x:900:900:postgres:/var/lib/postgresql:/bin/bash\n"
        "nobody:x:65534:65534:nobody:/:/usr/sbin/nologin\n"
    ),
    "group": "root:x:0:\npostgres:x:900:\nnogroup:x:65534:\ndisk:x:6:\n",
    "hosts": "127.0.0.1 localhost\n10.0.2.2 host\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
    "hostname": "guest\n",
}

# Install scripts would make these links.
LINKS = {"etc/mtab": "/proc/self/mounts", "usr/bin/awk": "mawk", "usr/bin/sh": "bash"}


def prepare(extra: list[str]) -> Path:
    """Returns the directory of the image, whose name depends on its code and extra packages."""
    inputs = [Path(__file__).with_stem(name) for name in ("image", "initrd", "packages")]
    inputs += sorted((SOURCE / "boot").iterdir())
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in inputs))
    digest.update(" ".join(sorted(extra)).encode())
    return cached(f"image-{digest.hexdigest()[:12]}", lambda image: build(image, extra))


def build(image: Path, extra: list[str]) -> None:
    scratch = image / "scratch"
    root, stock, uml = scratch / "root", scratch / "stock", scratch / "uml"
    apt = Apt(scratch / "apt")
    postgresql = apt.dependency("postgresql", r"postgresql-\d+")
    apt.unpack(apt.with_dependencies([*PACKAGES.split(), postgresql, *extra], EXCLUDED), root)
    configure(root)

    apt.unpack([apt.dependency("linux-image-cloud-amd64", r"linux-image-\S+")], stock)
    version = install_modules(stock / "usr/lib/modules", root)
    shutil.copy(stock / f"boot/vmlinuz-{version}", image / "vmlinuz")
    (image / "initrd").write_bytes(initrd.build(root, version))

    apt.unpack(["user-mode-linux"], uml)
    (image / "uml-version").write_text(install_modules(uml / "usr/lib/uml/modules", root))
    shutil.copy(uml / "usr/bin/linux.uml", image / "linux.uml")

    used_mib = int(run("du", "-s", "--apparent-size", "-B1M", root).split()[0])
    options = ["-q", "-F", "-O", "^has_journal,^metadata_csum", "-m", "0"]
    run("mkfs.ext4", *options, "-d", root, image / "root.ext4", f"{used_mib * 4 // 3 + 64}M")
    shutil.rmtree(scratch)


def configure(root: Path) -> None:
    for name in [*MOUNT_POINTS, "knbd"]:
        (root / name).mkdir(parents=True, exist_ok=True)
    for name, text in ETC_FILES.items():
        (root / "etc" / name).write_text(text)
    for name, target in LINKS.items():
        (root / name).unlink(missing_ok=True)
        (root / name).symlink_to(target)
    shutil.copy(SOURCE / "boot/init", root / "knbd/init")
    (root / "knbd/init").chmod(0o755)
    run_in(root, "/sbin/ldconfig")


def install_modules(modules: Path, root: Path) -> str:
    """Moves the needed modules of the only kernel in `modules`, and returns its version."""
    source = next(modules.glob("*"), None)
    if source is None:
        raise SetupError(f"no kernel modules in {modules}")
    patterns = [f"kernel/{pattern}" for pattern in MODULE_PATTERNS.split()]
    for pattern in [*patterns, "modules.builtin", "modules.order", "modules.builtin.modinfo"]:
        for path in source.glob(pattern):
            target = root / "lib/modules" / path.relative_to(modules)
            target.parent.mkdir(parents=True, exist_ok=True)
            path.rename(target)
    run_in(root, "/sbin/depmod", "-a", source.name)
    return source.name
