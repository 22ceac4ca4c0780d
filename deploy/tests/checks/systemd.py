"""Checks the systemd units."""

import argparse
import pathlib
import subprocess
import tempfile

from . import DEPLOY, tool


def check_systemd(_arguments: argparse.Namespace) -> None:
    analyze = tool("systemd-analyze", "systemd")
    units = sorted((DEPLOY / "systemd").glob("*.service"))
    assert units, "no units"
    with tempfile.TemporaryDirectory() as temporary:
        # systemd-analyze needs existing programs, and an instance name for each template.
        for unit in units:
            text = unit.read_text().replace("/usr/bin/nbd", f"{temporary}/nbd")
            if "AmbientCapabilities=CAP_" in text:
                assert "PrivateUsers=yes" not in text, (
                    f"{unit.name}: its capabilities have no effect"
                )
            name = unit.name.replace("@.", "@nbd-1-1.")
            (pathlib.Path(temporary) / name).write_text(text)
        for program in ("nbd-replica", "nbd-lb", "nbd-control", "nbd-attach", "nbdctl"):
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
        assert not ours, "\n".join(ours)
    print(f"{len(units)} units are valid")
