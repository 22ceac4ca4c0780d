"""Starts a guest with User Mode Linux or with QEMU."""

import hashlib
import os
import platform
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from .host import SOURCE, SetupError, cached, run
from .packages import Apt

# An unpacked program uses the C library of the host.
EXCLUDED = r"libc6|libc-bin|libcrypt1|debconf|dpkg|adduser|perl.*|passwd|acl"

QEMU_PACKAGES = ["qemu-system-x86", "seabios", "ipxe-qemu"]
LIBVIRT_PACKAGES = ["libvirt-daemon", "libvirt-daemon-driver-qemu", "libvirt-clients"]

KVM_PROBE_S = 12
NETWORK_START_S = 30
MTU_MAX = 65520


@dataclass(frozen=True)
class Machine:
    image: Path
    engine: str
    memory_mib: int
    cpus: int

    def uml_mtu(self) -> int:
        # Large frames are faster, but stall the network driver of later kernels.
        return MTU_MAX if (self.image / "uml-version").read_text().startswith("6.1.") else 1500


def unpacked(name: str, packages: list[str]) -> Path:
    """Returns a /usr with these packages. Installing QEMU could remove a newer qemu-img."""

    def unpack(directory: Path) -> None:
        apt = Apt(directory / "apt")
        apt.unpack(apt.with_dependencies(packages, EXCLUDED), directory / "root")
        shutil.rmtree(apt.directory)

    return cached(name, unpack) / "root/usr"


def host_program(engine: str) -> list[str]:
    """Returns the command for slirp4netns or QEMU. Unpacks the program if the host lacks it."""
    if engine == "uml":
        name, packages = "slirp4netns", ["slirp4netns"]
    else:
        name, packages = "qemu-system-x86_64", QEMU_PACKAGES
    if shutil.which(name):
        return [name]
    usr = unpacked(name, packages)
    libraries = usr / "lib/x86_64-linux-gnu"
    command = ["env", f"LD_LIBRARY_PATH={libraries}", f"QEMU_MODULE_DIR={libraries}/qemu"]
    command.append(f"{usr}/bin/{name}")
    if engine != "uml":
        for firmware in ("share/qemu", "share/seabios", "lib/ipxe/qemu"):
            command += ["-L", f"{usr}/{firmware}"]
    return command


def choose(engine: str, image: Path) -> str:
    """Replaces `auto` by `kvm` if a stock kernel boots with KVM, and otherwise by `uml`."""
    if engine != "auto":
        return engine
    # PVM is a KVM that runs only kernels that were built for it.
    if not os.access("/dev/kvm", os.R_OK | os.W_OK) or Path("/sys/module/kvm_pvm").exists():
        return "uml"

    def probe(result: Path) -> None:
        (result / "engine").write_text("kvm" if boots_with_kvm(image) else "uml")

    return (cached(f"probe-{platform.release()}", probe) / "engine").read_text()


def boots_with_kvm(image: Path) -> bool:
    with start(Machine(image, "kvm", memory_mib=512, cpus=1), job=bytes(512)) as guest:
        try:
            # The guest reports that its job is empty, and halts.
            return b"@@EXIT" in guest.communicate(timeout=KVM_PROBE_S)[0]
        except subprocess.TimeoutExpired:
            return False


@contextmanager
def start(machine: Machine, job: bytes) -> Iterator[subprocess.Popen[bytes]]:
    """Yields the guest, whose pipes are its console. `job` becomes its second disk."""
    # The path of the cache may be too long for a socket. It may also contain spaces or commas,
    # which the options of the engines cannot express.
    with tempfile.TemporaryDirectory(prefix="kernel-nbd.") as name:
        directory = Path(name)
        (directory / "image").symlink_to(machine.image)
        (directory / "job.tar").write_bytes(job)
        if machine.engine == "uml":
            with uml_network(directory), process_group(uml_command(machine, directory)) as guest:
                yield guest
        else:
            with process_group(qemu_command(machine, directory)) as guest:
                yield guest


@contextmanager
def process_group(
    command: list[str], output: int | IO[bytes] = subprocess.PIPE
) -> Iterator[subprocess.Popen[bytes]]:
    """Starts the command, and kills it with all its children at the end."""
    with subprocess.Popen(
        command,
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def uml_network(directory: Path) -> Iterator[None]:
    socket, log = directory / "bess", directory / "network.log"
    command = [*host_program("uml"), "--target-type=bess", "-m", str(MTU_MAX), str(socket)]
    with log.open("wb") as output, process_group(command, output) as network:
        deadline = time.monotonic() + NETWORK_START_S
        while not socket.exists():
            if network.poll() is not None or time.monotonic() > deadline:
                raise SetupError(f"slirp4netns made no socket:\n{log.read_text()}")
            time.sleep(0.05)
        yield


def uml_preload() -> list[str]:
    """Returns the variables without which User Mode Linux cannot run on this processor."""
    if "amx_tile" not in Path("/proc/cpuinfo").read_text():
        return []
    source = SOURCE / "pad_xstate.c"

    def build(directory: Path) -> None:
        run("cc", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o", directory / "pad.so", source)

    digest = hashlib.sha256(source.read_bytes()).hexdigest()[:12]
    # LD_PRELOAD cannot express a path with spaces.
    return [f"LD_LIBRARY_PATH={cached(f'pad-{digest}', build)}", "LD_PRELOAD=pad.so"]


def uml_command(machine: Machine, directory: Path) -> list[str]:
    # The guest's memory is a file in TMPDIR.
    command = ["env", f"HOME={directory}", "TMPDIR=/dev/shm", *uml_preload()]
    command += [f"{directory}/image/linux.uml"]
    command += [f"mem={machine.memory_mib}M", "root=/dev/ubda", "ro", "rootfstype=ext4"]
    command += [f"ubd0r={directory}/image/root.ext4", f"ubd1r={directory}/job.tar"]
    command += ["init=/knbd/init", "con=null", "con0=fd:0,fd:1", f"uml_dir={directory}", "umid=vm"]
    network = f"vec0:transport=bess,dst={directory}/bess,depth=128,gro=1,mtu={machine.uml_mtu()}"
    return [*command, network, "loglevel=5"]


def qemu_command(machine: Machine, directory: Path) -> list[str]:
    command = [*host_program(machine.engine), "-machine", "q35"]
    if machine.engine == "tcg":
        # In QEMU 7.2, the instruction cmpxchg16b (cx16) sometimes corrupts the flags.
        command += ["-accel", "tcg,thread=multi,tb-size=512", "-cpu", "max,-cx16,-la57"]
    else:
        command += ["-accel", "kvm", "-cpu", "host,-arch-capabilities"]
    command += ["-smp", str(machine.cpus), "-m", str(machine.memory_mib)]
    command += ["-nodefaults", "-no-user-config", "-display", "none", "-monitor", "none"]
    command += ["-chardev", "stdio,id=con,signal=off", "-serial", "chardev:con", "-no-reboot"]
    command += ["-kernel", f"{directory}/image/vmlinuz", "-initrd", f"{directory}/image/initrd"]
    command += ["-append", "console=ttyS0 loglevel=5 panic=-1 random.trust_cpu=on mitigations=off"]
    for number, file in enumerate(["image/root.ext4", "job.tar"]):
        drive = f"if=none,id=d{number},file={directory}/{file},format=raw,readonly=on,cache=unsafe"
        command += ["-drive", drive, "-device", f"virtio-blk-pci,drive=d{number}"]
    command += ["-netdev", "user,id=n0", "-device", "virtio-net-pci,netdev=n0"]
    return [*command, "-device", "virtio-rng-pci"]
