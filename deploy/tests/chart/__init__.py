"""Tests the Helm chart with the control plane of Kubernetes, and with the real program.

- `control_plane` starts etcd, the API server and the controller manager.
- `kubelet` stands in for the machines: it runs the containers of the pods.
- `refusals` lists values that Helm must refuse.
- `__main__` installs, grows, updates and removes a release.
"""

import pathlib
import subprocess
import time
from collections.abc import Callable

NAMESPACE = "storage"

# Generous, because other tests share the processors.
WAIT_SECONDS = 240


def start(log: pathlib.Path, *command: str) -> subprocess.Popen[bytes]:
    with log.open("ab") as output:
        return subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)


def wait_until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"waited too long until {what}"
        time.sleep(0.5)
