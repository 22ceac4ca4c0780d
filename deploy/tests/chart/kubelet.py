"""Stands in for the kubelets of all machines. It acts only while a test waits."""

import contextlib
import functools
import json
import pathlib
import signal
import subprocess
import tempfile
import urllib.error
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from checks import Document

from . import NAMESPACE, in_background, is_ready, wait_until
from .control_plane import ControlPlane
from .machine import Machine
from .network import Network
from .pod import Missing, Objects, Pod, content, disk_of
from .writer import Writer

LONG_AGO = "2020-01-01T00:00:00Z"
DRIVER_PORT = 9819


class Kubelet:
    def __init__(self, api: ControlPlane, network: Network, nbdctl: str) -> None:
        self.api, self.network, self.nbdctl = api, network, nbdctl
        # The programs of earlier images, by tag.
        self.programs: dict[str, str] = {}
        self.machines = {it.name: it for it in (Machine(api, n) for n in (1, 2, 3, 4))}
        # By UID, oldest first.
        self.pods: dict[str, Pod] = {}

    def pods_of(self, prefix: str) -> list[Pod]:
        """Leaves out the pods that stop, or that have no kubelet."""
        pods = (pod for pod in self.pods.values() if pod.machine.has_kubelet and not pod.kill_at)
        return [pod for pod in pods if pod.name.startswith(prefix)]

    def pod(self, prefix: str) -> Pod:
        return max(self.pods_of(prefix), key=lambda pod: pod.is_ready)

    def secret(self, name: str) -> dict[str, str]:
        return content(self.api.objects, "secrets", {"name": name})

    def run_until(self, what: str, holds: Callable[[], object]) -> None:
        def step() -> object:
            self.sync()
            return holds()

        wait_until(what, step)

    def run(self, *command: str, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Runs a command that succeeds only if the kubelets work."""
        with tempfile.TemporaryFile("w+") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output)
            meanwhile()
            self.run_until(f"{command} ends", lambda: process.poll() is not None)
            output.seek(0)
            assert process.returncode == 0, f"{command}\n{output.read()}"

    def sync(self) -> None:
        objects = functools.cache(self.api.objects)
        wanted = {pod["metadata"]["uid"]: pod for pod in objects("pods").values()}
        for uid in self.pods.keys() - wanted.keys():
            if self.pods[uid].machine.has_kubelet:
                gone = self.pods.pop(uid)
                gone.stop()
                gone.send(signal.SIGKILL)
        for uid, manifest in wanted.items():
            machine = self.machines.get(manifest["spec"].get("nodeName"))
            if uid in self.pods:
                self.pods[uid].manifest = manifest
            elif machine and machine.has_kubelet:
                is_on_host = manifest["spec"].get("hostNetwork")
                address = machine.address if is_on_host else self.network.add_pod()
                self.pods[uid] = Pod(manifest, machine, address)
        pods = [pod for pod in self.pods.values() if pod.uid in wanted]
        self.network.publish(objects("services"), {pod.address: pod.manifest for pod in pods})
        for pod in pods:
            try:
                if pod.machine.has_kubelet:
                    self.sync_pod(pod, objects)
            except urllib.error.HTTPError as error:
                # The pod can be deleted or replaced at any time.
                if error.code not in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                    raise

    def sync_pod(self, pod: Pod, objects: Objects) -> None:
        metadata, path = pod.manifest["metadata"], f"{pod.namespace}/pods/{pod.name}"
        if "deletionTimestamp" in metadata:
            pod.stop()
            if not pod.is_running():
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod.uid}}
                self.api.send("DELETE", path, options)
            return
        if metadata["namespace"] == NAMESPACE:
            tag = pod.container["image"].split(":")[-1]
            with contextlib.suppress(Missing):
                pod.keep_running(objects, self.programs.get(tag, self.nbdctl))
        elif pod.writer:
            pod.is_ready = pod.writer.is_attached
        else:
            volume = disk_of(objects, pod.manifest["spec"]["volumes"][0])["csi"]["volumeHandle"]
            pod.writer = Writer(volume, pod.machine.name, self.driver_tls())
        phase = "Running" if pod.process or pod.is_ready else "Pending"
        if (phase, pod.is_ready) != (pod.manifest["status"]["phase"], is_ready(pod.manifest)):
            # An old time spares the test each wait for minReadySeconds.
            ready = {"type": "Ready", "status": str(pod.is_ready), "lastTransitionTime": LONG_AGO}
            status = {"phase": phase, "conditions": [ready], **pod.addresses()}
            version = {"resourceVersion": metadata["resourceVersion"]}
            self.api.send("PATCH", f"{path}/status", {"metadata": version, "status": status})

    def driver_tls(self) -> pathlib.Path | None:
        directory = self.pod("nbd-csi-node").directory / "tls"
        return directory if directory.exists() else None

    def report_devices(self, machine: Machine) -> None:
        """Takes the port of the machine's driver, which knows nothing of the writers."""
        pods = self.pods

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                local = [pod for pod in list(pods.values()) if pod.machine is machine]
                devices = [device(pod.uid, pod.writer) for pod in local if pod.writer]
                self.send_response_only(200 if self.path == "/devices" else 404)
                self.end_headers()
                self.wfile.write(json.dumps({"machine": machine.name, "devices": devices}).encode())

        in_background(ThreadingHTTPServer((machine.address, DRIVER_PORT), Handler).serve_forever)


def device(pod: str, writer: Writer) -> Document:
    state = {"state": "failed" if writer.failure else "connected", "reason": writer.failure}
    return {"volume": writer.volume, "device": "/dev/nbd128", "pods": [pod], **state}
