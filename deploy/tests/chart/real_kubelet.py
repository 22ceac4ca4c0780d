"""A real kubelet runs the driver's pod and an application. A volume fails, and the kubelet dies.

The machine is the guest of testing/kernel-nbd, and runs the programs of `guest/`. Its image must
already be in the cache, because this namespace cannot download anything.
"""

import collections
import pathlib
import shlex
import shutil
import socket
import time

from checks import ROOT, run

from . import in_background, is_ready, start, step
from .application import create_stateful_set, pod_on, provision, reasons_of_events
from .kubelet import DRIVER_PORT
from .network import BRIDGE, add_address, join
from .release import SMALL_RESERVE, Release

ADDRESS = "10.1.2.9"
TUNNEL_PORT, REPORT_PORT = 9820, 9821
PATHS = DEVICE, FILE = "/dev/data", "/files/records"
ERRORS = {"EIO", "EROFS"}


class Guest:
    def __init__(self, release: Release) -> None:
        self.release = release
        # What the application has reported, by the UID of its pod and by path.
        self.lines: dict[tuple[str, ...], list[str]] = collections.defaultdict(list)
        add_address(ADDRESS)
        in_background(self.forward_requests)
        in_background(self.accept_reports)
        config = run("kubectl", "config", "view", "--flatten").replace("127.0.0.1", BRIDGE)
        (release.directory / "guest-config").write_text(config)
        # The guest keeps its files in memory.
        run("strip", "-o", release.directory / "nbdctl", release.kubelet.nbdctl)
        template = release.api.objects("daemonsets", "/apis/apps/v1")["nbd-csi-node"]["spec"]
        driver, registrar = template["template"]["spec"]["containers"]
        programs = pathlib.Path(__file__).with_name("guest")
        self.kill_switch = release.directory / "kill-kubelet"
        wait = f"until [ -e {shlex.quote(str(self.kill_switch))} ]; do sleep 0.2; done"
        self.log = release.directory / "guest.log"
        self.process = start(
            self.log,
            *["python3", "-B", f"{ROOT}/testing/kernel-nbd/kernel-nbd"],
            *["run", f"{programs}/machine.sh"],
            *["--engine=tcg", "--packages=docker.io", "--mem=2048"],
            f"--file={programs}",
            f"--file={shutil.which('kubelet')}",
            f"--file={release.directory}/nbdctl",
            f"--file={release.directory}/guest-config:kubeconfig",
            f"--set=ADDRESS={ADDRESS}",
            f"--set=DRIVER_IMAGE={driver['image']}",
            f"--set=REGISTRAR_IMAGE={registrar['image']}",
            f"--on-mark=kill-kubelet={wait}",
        )

    def has_booted(self) -> bool:
        assert self.process.poll() is None, "the guest has ended"
        return b"@@MARK" in self.log.read_bytes()

    def forward_requests(self) -> None:
        clients = socket.create_server((ADDRESS, DRIVER_PORT))
        tunnels = socket.create_server(("127.0.0.1", TUNNEL_PORT))
        while True:
            with clients.accept()[0] as client, tunnels.accept()[0] as tunnel:
                join(client, tunnel)

    def accept_reports(self) -> None:
        def read(connection: socket.socket) -> None:
            report = connection.makefile()
            lines = self.lines[tuple(report.readline().split())]
            for line in report:
                lines.append(line.strip())

        listener = socket.create_server(("127.0.0.1", REPORT_PORT))
        while True:
            in_background(read, listener.accept()[0])

    def records(self, pod: str, path: str) -> list[str]:
        return [line for line in self.lines[pod, path] if line not in ERRORS]

    def wait_for_writes(self, old: str = "") -> str:
        """Waits until another pod has written to both claims, and returns its UID."""

        def writers() -> list[str]:
            newest = {pod for pod, _ in list(self.lines)[-1:]} - {old}
            return [pod for pod in newest if all(has_written(pod, path) for path in PATHS)]

        def has_written(pod: str, path: str) -> bool:
            return sum(line.startswith(pod) for line in self.lines[pod, path]) > 3

        self.release.kubelet.run_until("a new pod writes in the guest", writers)
        [pod] = writers()
        return pod

    def check_writes_fail(self, pod: str, path: str) -> None:
        lines = self.lines[pod, path]
        self.release.kubelet.run_until(f"writes to {path} fail", lambda: lines[-1] in ERRORS)
        records = self.records(pod, path)
        assert lines[: len(records)] == records, f"a write has succeeded after an error: {lines}"


def start_application(release: Release) -> None:
    provision(release, "db")
    provision(release, "files", "Filesystem")
    container = {
        "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}],
        "volumeMounts": [{"name": "files", "mountPath": "/files"}],
    }
    pod = pod_on("guest", "db")
    pod["hostNetwork"] = True
    pod["containers"][0] |= container
    pod["volumes"].append({"name": "files", "persistentVolumeClaim": {"claimName": "files"}})
    create_stateful_set(release, "db", pod)


def fence(release: Release, guest: Guest, old: str, claim: str, path: str) -> str:
    release.nbdctl(f"volume fence kubernetes/pvc-{claim}")
    guest.check_writes_fail(old, path)
    new = guest.wait_for_writes(old)
    assert {"VolumeFailed", "PodReplaced"} <= reasons_of_events(release, old)
    for each in PATHS:
        records = guest.records(old, each)
        assert guest.lines[new, each][: len(records)] == records, f"{each} has lost writes"
    return new


def kill_the_kubelet(release: Release, guest: Guest, old: str) -> None:
    kubelet, started = release.kubelet, time.monotonic()
    guest.kill_switch.touch()
    kubelet.run_until(
        "the machine is not ready", lambda: not is_ready(release.api.objects("nodes")["guest"])
    )
    count = len(guest.records(old, DEVICE))
    kubelet.run_until("the pod moves", lambda: any(it.is_ready for it in kubelet.pods_of("db-0")))
    new = kubelet.pod("db-0").writer
    assert new
    kubelet.run_until("it writes", lambda: new.records[-1].startswith(new.id.encode()))
    print(f"the pod wrote on another machine {time.monotonic() - started:.0f} s after the loss")
    for path in PATHS:
        guest.check_writes_fail(old, path)
    records = guest.records(old, DEVICE)
    assert len(records) > count, "the device has not outlived the kubelet"
    assert [it.decode().strip() for it in new.records[: len(records)]] == records, "writes are lost"
    assert "MachineLost" in reasons_of_events(release, old) and not new.failure


def scenario(release: Release) -> None:
    api, kubelet = release.api, release.kubelet

    def has_driver() -> object:
        machine = api.objects("csinodes", "/apis/storage.k8s.io/v1").get("guest")
        return machine and machine["spec"]["drivers"]

    with step("install"):
        kubelet.run(*release.helm("tls=auto", SMALL_RESERVE), "--wait")
    with step("boot"):
        guest = Guest(release)
        kubelet.run_until("the guest has its images", guest.has_booted)
        kubelet.run_until("the kubelet has started", lambda: "guest" in api.objects("nodes"))
    with step("start the driver"):
        kubelet.run_until("the kubelet knows the driver", has_driver)
        release.wait_for_nodes(1, 2, 3)
    with step("start the application"):
        start_application(release)
        pod = guest.wait_for_writes()
    for claim, path in {"files": FILE, "db": DEVICE}.items():
        with step(f"the volume of {path} fails"):
            pod = fence(release, guest, pod, claim, path)
    with step("the kubelet dies"):
        kill_the_kubelet(release, guest, pod)
    release.check_no_call_was_forbidden()
