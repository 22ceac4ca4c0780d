"""Commands of the host, and the cache that all runs share."""

import fcntl
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or SOURCE.parents[1] / "target")
CACHE = Path(os.environ.get("KNBD_CACHE") or TARGET / "tools/kernel-nbd").resolve()


class SetupError(Exception):
    """The guest cannot be built or started."""


class UnsupportedHostError(Exception):
    """This machine lacks something that every guest needs."""


def say(message: str) -> None:
    print(f"kernel-nbd: {message}", file=sys.stderr, flush=True)


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """Returns the standard output of the command, in English."""
    environment = dict(os.environ, LC_ALL="C")
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    if result.returncode:
        output = (result.stdout + result.stderr)[-3000:]
        raise SetupError(f"{' '.join(map(str, command))}: exit {result.returncode}\n{output}")
    return result.stdout


def run_in(root: Path, *command: str) -> None:
    become_root = [] if os.geteuid() == 0 else ["unshare", "-r"]
    run(*become_root, "chroot", root, *command)


def check_support() -> None:
    if platform.machine() != "x86_64" or platform.freedesktop_os_release()["ID"] != "debian":
        raise UnsupportedHostError("needs Debian on x86-64")
    if not shutil.which("mkfs.ext4"):
        raise UnsupportedHostError("needs mkfs.ext4 (Debian: e2fsprogs)")
    try:
        run_in(Path("/"), "true")
    except SetupError as error:
        raise UnsupportedHostError("needs root or user namespaces") from error


def cached(name: str, build: Callable[[Path], None]) -> Path:
    """Returns a directory of the cache. If it is missing, one process fills it with `build`.

    The directory appears by a rename and never changes afterwards, so its users need no lock.
    """
    directory = CACHE / name
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            say(f"preparing {directory}")
            for abandoned in CACHE.glob(f"{name}.partial.*"):
                shutil.rmtree(abandoned, ignore_errors=True)
            # Children of a killed process may still write to its directory, so use another name.
            partial = CACHE / f"{name}.partial.{os.getpid()}"
            partial.mkdir()
            build(partial)
            partial.rename(directory)
    return directory
