"""Checks the documented lines for /etc/fstab with systemd's generator."""

import argparse
import pathlib
import re
import tempfile

from . import DEPLOY, ROOT, run, tool

UNIT = DEPLOY / "systemd/nbd-volume@.service"
# DefaultDeviceTimeoutSec in systemd-system.conf(5).
DEFAULT_TIMEOUT = "90s"


def check_fstab(_arguments: argparse.Namespace) -> None:
    (retry,) = re.findall(r"--retry-for=(\w+)", UNIT.read_text())
    examples = [
        (file, line)
        for file in [UNIT, ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
        for line in re.findall(r"(?:LABEL=|UUID=|/dev/).*_netdev.*", file.read_text())
    ]
    assert examples, "found no line for /etc/fstab"
    for file, line in examples:
        timeout = device_timeout(line)
        assert microseconds(timeout) > microseconds(retry), (
            f"{file.name}: the mount fails after {timeout}, but the attach may take {retry}"
        )
    print(f"{len(examples)} lines wait longer than the attach")


def device_timeout(line: str) -> str:
    """How long systemd waits for the device of this line."""
    generator = tool("/lib/systemd/system-generators/systemd-fstab-generator", "systemd")
    with tempfile.TemporaryDirectory() as temporary:
        units = pathlib.Path(temporary)
        (units / "fstab").write_text(line + "\n")
        # With the sysfs check, the generator ignores all devices in a container.
        settings = [f"SYSTEMD_FSTAB={units}/fstab", "SYSTEMD_SYSFS_CHECK=no"]
        run("env", *settings, generator, units, units, units)
        assert list(units.glob("*.mount")), f"systemd makes no mount from: {line}"
        drop_ins = "".join(file.read_text() for file in units.glob("*.device.d/*.conf"))
    match = re.search(r"JobRunningTimeoutSec=(.+)", drop_ins)
    return match[1] if match else DEFAULT_TIMEOUT


def microseconds(span: str) -> int:
    output = run(tool("systemd-analyze", "systemd"), "timespan", span)
    (number,) = re.findall(r"s: (\d+)$", output, re.M)
    return int(number)
