"""Tests the Helm chart with the control plane of Kubernetes, and with the real program.

- `control_plane` starts etcd, the API server, the controllers and the scheduler.
- `kubelet`, `machine`, `pod`, `network` and `writer` stand in for the machines.
- `release` and `application` are what a user installs.
- `refusals` lists values that Helm must refuse.
- `life`, `unattended`, `failures`, `real_kubelet` and `upgrade` are the scenarios.
- `__main__` runs one of them.
"""

import contextlib
import pathlib
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

from checks import Document

NAMESPACE = "storage"

# Generous, because other tests share the processors.
WAIT_SECONDS = 240


def start(log: pathlib.Path, *command: str) -> subprocess.Popen[bytes]:
    with log.open("ab") as output:
        return subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)


def in_background(work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


def is_ready(pod: Document) -> bool:
    conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


@contextlib.contextmanager
def step(name: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"{name}: {time.monotonic() - started:.0f} s", flush=True)


def wait_until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"waited too long until {what}"
        time.sleep(0.5)
