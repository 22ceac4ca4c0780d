"""Downloads and unpacks Debian packages, without installing them on the host."""

import re
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from .host import SetupError, run

# With an empty status file, apt lists every dependency. The hooks would touch the host's files.
APT_CONFIG = """
Dir::State::status "{directory}/status";
Dir::State::lists "{directory}/lists";
Dir::Cache "{directory}";
Dir::Cache::pkgcache "pkgcache.bin";
Debug::NoLocking "true";
APT::Install-Recommends "false";
APT::Install-Suggests "false";
APT::Sandbox::User "root";
Acquire::Languages "none";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
"""


class Apt:
    """Uses the package sources of the host, but keeps all state in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.config = directory / "apt.conf"
        for name in ("lists", "archives"):
            (directory / name / "partial").mkdir(parents=True)
        (directory / "status").touch()
        self.config.write_text(APT_CONFIG.format(directory=directory))
        run("apt-get", "-c", self.config, "-q", "update")

    def dependency(self, package: str, pattern: str) -> str:
        """Returns the dependency of `package` whose name matches `pattern`."""
        output = run("apt-cache", "-c", self.config, "depends", "--important", package)
        if match := re.search(rf"Depends: ({pattern})\b", output):
            return match[1]
        raise SetupError(f"no {pattern} among the dependencies of {package}")

    def with_dependencies(self, packages: Iterable[str], excluded: str) -> list[str]:
        output = run("apt-get", "-c", self.config, "--print-uris", "-qq", "install", *packages)
        names = re.findall(r"^'[^']+' ([^_\s]+)_", output, re.MULTILINE)
        return [name for name in names if not re.fullmatch(excluded, name)]

    def unpack(self, packages: Iterable[str], root: Path) -> None:
        """Unpacks the packages into the new directory `root`, with a merged /usr."""
        for name in ("bin", "sbin", "lib", "lib64"):
            (root / "usr" / name).mkdir(parents=True)
            (root / name).symlink_to(f"usr/{name}")
        with tempfile.TemporaryDirectory(dir=self.directory) as downloads:
            run("apt-get", "-c", self.config, "-q", "download", *packages, cwd=Path(downloads))
            for deb in sorted(Path(downloads).glob("*.deb")):
                extract(deb, root)


def extract(deb: Path, root: Path) -> None:
    tar = ["tar", "-x", "--keep-directory-symlink", "-C", str(root)]
    tar += [f"--exclude=./usr/share/{name}" for name in ("doc", "man", "locale", "info")]
    with subprocess.Popen(["dpkg-deb", "--fsys-tarfile", deb], stdout=subprocess.PIPE) as dpkg:
        status = subprocess.call(tar, stdin=dpkg.stdout)
    if status or dpkg.returncode:
        raise SetupError(f"cannot unpack {deb.name}")
