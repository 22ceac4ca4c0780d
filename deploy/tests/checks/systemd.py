"""Checks the systemd units."""

import argparse
import pathlib
import re
import subprocess
import tempfile

from . import DEPLOY, ROOT, tool

PROGRAMS = ("nbd-replica", "nbd-lb", "nbd-control", "nbd-attach", "nbd-docker", "nbdctl")


def check_systemd(_arguments: argparse.Namespace) -> None:
    analyze = tool("systemd-analyze", "systemd")
    units = sorted((DEPLOY / "systemd").glob("nbd-*"))
    assert units, "no units"
    with tempfile.TemporaryDirectory() as temporary:
        # systemd-analyze needs existing programs, and an instance name for each template.
        for unit in units:
            text = unit.read_text().replace("/usr/bin/nbd", f"{temporary}/nbd")
            if "AmbientCapabilities=CAP_" in text:
                assert "PrivateUsers=yes" not in text, (
                    f"{unit.name}: its capabilities have no effect"
                )
            if "\nProcSubset=pid" in text:
                hidden = system_proc_files(unit)
                assert not hidden, f"{unit.name}: ProcSubset hides {sorted(hidden)}"
            if "/nbd-replica\n" in text:
                assert re.search(r"^SystemCallFilter=[^~\n]*\bcachestat\b", text, re.MULTILINE), (
                    f"{unit.name}: a node needs the system call cachestat"
                )
            name = unit.name.replace("@.", "@nbd-1-1.")
            (pathlib.Path(temporary) / name).write_text(text)
        for program in PROGRAMS:
            path = pathlib.Path(temporary) / program
            path.write_text("#!/bin/sh\n")
            path.chmod(0o755)
        names = [unit.name.replace("@.", "@nbd-1-1.") for unit in units]
        result = subprocess.run(
            [analyze, "verify", "--man=no", *names],
            cwd=temporary,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        # Ignore errors in the machine's other units.
        ours = [line for line in (result.stdout + result.stderr).splitlines() if "nbd-" in line]
        # With an old libseccomp, systemd warns about this call and applies the rest of the filter.
        ours = [line for line in ours if not line.endswith("ignoring: cachestat")]
        assert not ours, "\n".join(ours)
    print(f"{len(units)} units are valid")


def system_proc_files(unit: pathlib.Path) -> set[str]:
    """The paths in /proc, apart from /proc/self, in the service's crates and in nbd-service."""
    own = unit.stem.removesuffix("@").removesuffix("-takeover")
    paths = set()
    libraries = ["nbd-copy"] if own == "nbd-control" else []
    for crate in (own, "nbd-service", *libraries):
        files = list(ROOT.glob(f"crates/{crate}/src/**/*.rs"))
        assert files, f"{unit.name}: there is no crate {crate}"
        for file in [*files, *ROOT.glob(f"crates/{crate}-core/src/**/*.rs")]:
            paths.update(re.findall(r'"(/proc/(?!self/)[^"]+)"', file.read_text()))
    return paths
