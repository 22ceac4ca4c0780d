"""Runs the first container of a pod with its command, variables, mounts and readiness probe.

The other containers need their images, or the kernel's driver. The paths of machines are empty
directories.
"""

import base64
import json
import os
import pathlib
import re
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable

from checks import Document, run
from checks.kubernetes import name_of

from . import start
from .machine import Machine
from .network import BRIDGE, ip
from .writer import Writer

# Gives the objects of a resource by name.
Objects = Callable[[str], dict[str, Document]]
# Shorter than in the chart, because one test stops a frozen process.
GRACE_SECONDS = 8
RESTART_SECONDS = 2


class Missing(Exception):
    """The pod waits for a Secret or a ConfigMap."""


class Pod:
    def __init__(self, manifest: Document, machine: Machine, address: str) -> None:
        self.manifest, self.machine, self.address = manifest, machine, address
        self.name, self.uid = name_of(manifest), manifest["metadata"]["uid"]
        self.namespace = f"/api/v1/namespaces/{manifest['metadata']['namespace']}"
        self.container: Document = manifest["spec"]["containers"][0]
        self.directory = machine.api.directory / self.uid[:8]
        self.variables: dict[str, str] = {}
        # The content of the volumes that come from the API server.
        self.files: dict[str, dict[str, str]] = {}
        self.token = ""
        # The words that run a command in the container.
        self.enter: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None
        # An application has this in place of a process.
        self.writer: Writer | None = None
        self.starts: list[float] = []
        self.kill_at: float | None = None
        self.is_ready = False

    @property
    def command(self) -> list[str]:
        return [
            self.expand(it) for it in self.container["command"] + self.container.get("args", [])
        ]

    def expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda it: self.variables[it[1]], text)

    def run(self, *command: str) -> str:
        return run(*self.enter, *command)

    def is_running(self) -> bool:
        if self.writer:
            return self.writer.thread.is_alive()
        return self.process is not None and self.process.poll() is None

    def keep_running(self, objects: Objects, program: str) -> None:
        if self.is_running():
            self.mounts(objects)
            self.is_ready = self.is_ready or self.passes_probe()
            return
        self.is_ready = False
        if not self.starts or time.monotonic() > self.starts[-1] + RESTART_SECONDS:
            self.prepare(objects, program)
            log = self.directory.with_name(f"{self.name}.log")
            self.process = start(log, *self.enter, *self.command)
            self.starts.append(time.monotonic())

    def stop(self) -> None:
        """Asks the container to stop. A call after the grace period kills it."""
        self.is_ready = False
        if self.writer:
            self.writer.stopping.set()
        elif not self.kill_at:
            self.kill_at = time.monotonic() + GRACE_SECONDS
            self.send(signal.SIGTERM)
        elif time.monotonic() > self.kill_at:
            self.send(signal.SIGKILL)

    def send(self, number: signal.Signals) -> None:
        if self.process and self.is_running():
            os.killpg(self.process.pid, number)

    def cut_off(self) -> None:
        if self.address != self.machine.address:
            ip(f"link set dev v{self.address} down")

    def passes_probe(self) -> bool:
        probe = self.container.get("readinessProbe", {}).get("httpGet")
        if not probe:
            return "nbd-csi" not in self.command or (self.directory / "socket/csi.sock").exists()
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"http://{self.address}:{ports[probe['port']]}{probe['path']}"
        try:
            with urllib.request.urlopen(url, timeout=3):
                return True
        except OSError:
            return False

    def prepare(self, objects: Objects, program: str) -> None:
        self.set_variables(objects)
        # bwrap must outlast its child, which has its own handler for this signal.
        enter = ["env", "--ignore-signal=TERM"]
        if self.address != self.machine.address:
            enter += ["nsenter", f"--net=/run/netns/{self.address}"]
        enter += ["bwrap", "--clearenv", "--unshare-uts", "--hostname", self.name]
        enter += ["--cap-drop", "ALL", "--proc", "/proc"]
        for path in ["/etc/hosts", "/usr/lib", "/lib", "/lib64"]:
            enter += ["--ro-bind-try", path, path]
        for name in ["nbdctl", "nbd-replica", "nbd-lb", "nbd-control"]:
            enter += ["--ro-bind", program, f"/bin/{name}"]
        for name, value in self.variables.items():
            enter += ["--setenv", name, value]
        self.enter = [*enter, *self.mounts(objects), "--dev", "/dev", "--remount-ro", "/"]

    def set_variables(self, objects: Objects) -> None:
        self.variables = {"PATH": "/bin", "HOSTNAME": self.name}
        self.variables |= {"KUBERNETES_SERVICE_HOST": BRIDGE, "KUBERNETES_SERVICE_PORT": "6443"}
        if self.manifest["spec"]["enableServiceLinks"] and (nbd := objects("services").get("nbd")):
            self.variables["NBD_SERVICE_HOST"] = nbd["spec"]["clusterIP"]
        for source in self.container.get("envFrom", []):
            self.variables |= content(objects, "configmaps", source["configMapRef"])
        for variable in self.container.get("env", []):
            match variable.get("valueFrom"):
                case {"secretKeyRef": source}:
                    items = [{"key": source["key"], "path": variable["name"]}]
                    self.variables |= content(objects, "secrets", source | {"items": items})
                case {"fieldRef": source}:
                    self.variables[variable["name"]] = self.field(source)
                case source:
                    assert not source, f"the test cannot set {variable}"
                    self.variables[variable["name"]] = self.expand(variable.get("value", ""))

    def addresses(self) -> Document:
        return {"hostIP": self.machine.address, "podIP": self.address}

    def field(self, reference: Document) -> str:
        part, key = reference["fieldPath"].split(".")
        return str((self.addresses() if part == "status" else self.manifest[part])[key])

    def mounts(self, objects: Objects) -> list[str]:
        """Brings the volumes up to date, and returns their arguments for bwrap."""
        volumes = {volume["name"]: volume for volume in self.manifest["spec"].get("volumes", [])}
        words = []
        for mount in self.container.get("volumeMounts", []):
            volume, directory = volumes[mount["name"]], self.directory / mount["name"]
            if "persistentVolumeClaim" in volume:
                path = disk_of(objects, volume)["hostPath"]["path"]
                directory = self.directory.parent / path.lstrip("/")
            directory.mkdir(parents=True, exist_ok=True)
            files = self.files_of(objects, volume)
            if files != self.files.get(mount["name"], {}):
                source = next(it for it in volume.values() if isinstance(it, dict))
                replace_files(directory, files, source["defaultMode"])
                self.files[mount["name"]] = files
            option = "--ro-bind" if mount.get("readOnly") or files else "--bind"
            words += [option, str(directory), mount["mountPath"]]
        return words

    def files_of(self, objects: Objects, volume: Document) -> dict[str, str]:
        match volume:
            case {"secret": source}:
                return content(objects, "secrets", source)
            case {"configMap": source}:
                return content(objects, "configmaps", source)
            case {"downwardAPI": {"items": items}}:
                return {item["path"]: self.field(item["fieldRef"]) for item in items}
            case {"serviceAccountToken": {"path": path}}:
                self.token = self.token or self.request_token()
                return {path: self.token}
            case {"projected": {"sources": sources}}:
                return dict(file for it in sources for file in self.files_of(objects, it).items())
        return {}

    def request_token(self) -> str:
        account = f"{self.namespace}/serviceaccounts/{self.manifest['spec']['serviceAccountName']}"
        spec = {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name}}
        answer = self.machine.api.send("POST", f"{account}/token", {"spec": spec})
        return str(json.loads(answer)["status"]["token"])


def content(objects: Objects, resource: str, source: Document) -> dict[str, str]:
    """The selected keys of a Secret or a ConfigMap."""
    name = source.get("secretName") or source["name"]
    found = objects(resource).get(name, {})
    data = found.get("data", {})
    if resource == "secrets":
        data = {key: base64.b64decode(value).decode() for key, value in data.items()}
    items = source.get("items") or [{"key": key, "path": key} for key in data]
    files = {item["path"]: data[item["key"]] for item in items if item["key"] in data}
    if not source.get("optional") and (not found or len(files) < len(items)):
        raise Missing(f"{resource}/{name}")
    return files


def disk_of(objects: Objects, volume: Document) -> Document:
    claim = objects("persistentvolumeclaims")[volume["persistentVolumeClaim"]["claimName"]]
    return dict(objects("persistentvolumes")[claim["spec"]["volumeName"]]["spec"])


def replace_files(directory: pathlib.Path, files: dict[str, str], mode: int) -> None:
    """Changes all files at once through a symbolic link, as the kubelet does."""
    version = pathlib.Path(tempfile.mkdtemp(prefix="..", dir=directory))
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(mode)
    (directory / "..next").symlink_to(version.name)
    (directory / "..next").replace(directory / "..data")
    for name in files.keys() - os.listdir(directory):
        (directory / name).symlink_to(f"..data/{name}")
