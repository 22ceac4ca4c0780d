"""Runs the pods of the API server with their commands, variables, mounts and readiness probes.

Each pod gets a network namespace on one bridge. A hosts file replaces DNS, and a Service leads to
its newest pod. Only the first container runs, because the others need their images, or the
kernel's driver. The paths of machines are empty directories.
"""

import base64
import os
import pathlib
import re
import signal
import subprocess
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, field

from checks import Document, run
from checks.kubernetes import name_of, selects

from . import NAMESPACE, start, wait_until
from .control_plane import ControlPlane


@dataclass
class Pod:
    manifest: Document
    address: str
    directory: pathlib.Path
    variables: dict[str, str] = field(default_factory=dict)
    # The words that run a command in the container.
    enter: list[str] = field(default_factory=list)
    process: subprocess.Popen[bytes] | None = None
    is_ready: bool = False

    @property
    def container(self) -> Document:
        return dict(self.manifest["spec"]["containers"][0])

    @property
    def command(self) -> list[str]:
        words = self.container["command"] + self.container.get("args", [])
        return [re.sub(r"\$\((\w+)\)", lambda it: self.variables[it[1]], word) for word in words]

    def run(self, *command: str) -> str:
        return run(*self.enter, *command)

    def kill(self) -> None:
        if self.process and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def passes_probe(self) -> bool:
        probe = self.container.get("readinessProbe", {}).get("httpGet")
        if not probe:
            return (self.directory / "socket/csi.sock").exists()
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"http://{self.address}:{ports[probe['port']]}{probe['path']}"
        try:
            with urllib.request.urlopen(url, timeout=3):
                return True
        except OSError:
            return False


class Kubelet:
    def __init__(self, api: ControlPlane, directory: pathlib.Path, nbdctl: str) -> None:
        self.api, self.directory, self.nbdctl = api, directory, nbdctl
        # By UID, oldest first.
        self.pods: dict[str, Pod] = {}
        self.addresses = (f"10.1.0.{host}" for host in range(2, 255))
        self.hosts = ""
        # For the names of network namespaces.
        run("mount", "--no-mtab", "-t", "tmpfs", "run", "/run")
        ip("link add name pods address 02:00:00:00:00:01 up type bridge")
        ip("address add 10.1.0.1/16 dev pods")

    def pod(self, prefix: str) -> Pod:
        return next(pod for pod in self.pods.values() if name_of(pod.manifest).startswith(prefix))

    def run_until(self, what: str, holds: Callable[[], object]) -> None:
        def step() -> object:
            self.sync()
            return holds()

        wait_until(what, step)

    def run_until_ready(self, count: int) -> None:
        self.run_until(
            f"exactly {count} pods are ready",
            lambda: [pod.is_ready for pod in self.pods.values()] == [True] * count,
        )

    def sync(self) -> None:
        wanted = {pod["metadata"]["uid"]: pod for pod in self.api.objects("pods").values()}
        for uid in self.pods.keys() - wanted.keys():
            gone = self.pods.pop(uid)
            gone.kill()
            ip(f"link delete dev v{gone.address}")
        for uid in wanted.keys() - self.pods.keys():
            if self.has_its_claims(wanted[uid]):
                self.pods[uid] = self.create(wanted[uid])
        self.publish_services()
        for pod in self.pods.values():
            if not pod.process or pod.process.poll() is not None:
                log = self.directory / f"{name_of(pod.manifest)}.log"
                pod.process = start(log, *pod.enter, *pod.command)
            elif not pod.is_ready and pod.passes_probe():
                self.report_ready(pod)

    def has_its_claims(self, manifest: Document) -> bool:
        claims = self.api.objects("persistentvolumeclaims")
        used = (it.get("persistentVolumeClaim") for it in manifest["spec"].get("volumes", []))
        return all(claims[it["claimName"]]["status"]["phase"] == "Bound" for it in used if it)

    def create(self, manifest: Document) -> Pod:
        address = next(self.addresses)
        pod = Pod(manifest, address, self.directory / address)
        ip(f"netns add {address}")
        ip(f"link add name v{address} up master pods type veth peer name eth0 netns {address}")
        for step in [f"address add {address}/16 dev eth0", "link set eth0 up", "link set lo up"]:
            ip(f"-netns {address} {step}")
        pod.variables = self.variables(pod)
        pod.enter = ["nsenter", f"--net=/run/netns/{address}", "bwrap", "--clearenv"]
        pod.enter += ["--unshare-uts", "--hostname", name_of(manifest), "--cap-drop", "ALL"]
        pod.enter += ["--proc", "/proc", "--ro-bind", f"{self.directory}/hosts", "/etc/hosts"]
        for libraries in ["/usr/lib", "/lib", "/lib64"]:
            pod.enter += ["--ro-bind-try", libraries, libraries]
        for program in ["nbdctl", "nbd-replica", "nbd-lb", "nbd-control"]:
            pod.enter += ["--ro-bind", self.nbdctl, f"/bin/{program}"]
        for name, value in pod.variables.items():
            pod.enter += ["--setenv", name, value]
        volumes = {volume["name"]: volume for volume in manifest["spec"].get("volumes", [])}
        for mount in pod.container.get("volumeMounts", []):
            option = "--ro-bind" if mount.get("readOnly") else "--bind"
            pod.enter += [option, self.prepare(pod, volumes[mount["name"]]), mount["mountPath"]]
        pod.enter += ["--dev", "/dev", "--remount-ro", "/"]
        return pod

    def variables(self, pod: Pod) -> dict[str, str]:
        variables = {"PATH": "/bin"}
        if pod.manifest["spec"]["enableServiceLinks"]:
            variables["NBD_SERVICE_HOST"] = self.api.objects("services")["nbd"]["spec"]["clusterIP"]
        for source in pod.container.get("envFrom", []):
            variables |= self.api.objects("configmaps")[source["configMapRef"]["name"]]["data"]
        for variable in pod.container.get("env", []):
            match variable.get("valueFrom"):
                case {"secretKeyRef": {"name": secret, "key": key, "optional": True}}:
                    value = self.secret(secret).get(key, "")
                case {"secretKeyRef": {"name": secret, "key": key}}:
                    value = self.secret(secret)[key]
                case {"fieldRef": {"fieldPath": "spec.nodeName"}}:
                    value = "machine-1"
                case _:
                    value = variable["value"]
            variables[variable["name"]] = value
        return variables

    def prepare(self, pod: Pod, volume: Document) -> str:
        """Returns the directory with the content of a volume."""
        directory = pod.directory / volume["name"]
        if source := volume.get("persistentVolumeClaim"):
            claim = self.api.objects("persistentvolumeclaims")[source["claimName"]]
            disk = self.api.objects("persistentvolumes")[claim["spec"]["volumeName"]]
            directory = self.directory / disk["spec"]["hostPath"]["path"].lstrip("/")
        directory.mkdir(parents=True, exist_ok=True)
        if source := volume.get("secret"):
            data = self.secret(source["secretName"])
            for item in source.get("items") or [{"key": key, "path": key} for key in data]:
                (directory / item["path"]).write_text(data[item["key"]])
                (directory / item["path"]).chmod(source["defaultMode"])
        return str(directory)

    def secret(self, name: str) -> dict[str, str]:
        data = self.api.objects("secrets")[name]["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def publish_services(self) -> None:
        hosts = "127.0.0.1 localhost\n"
        for name, service in self.api.objects("services").items():
            selector = service["spec"].get("selector")
            for pod in reversed(self.pods.values()):
                if selector and selects(selector, pod.manifest["metadata"]["labels"]):
                    offered = {port["containerPort"] for port in pod.container["ports"]}
                    assert all(port["port"] in offered for port in service["spec"]["ports"]), name
                    hosts += f"{pod.address} {name} {name}.{NAMESPACE}.svc\n"
                    break
        if hosts != self.hosts:
            (self.directory / "hosts").write_text(hosts)
            self.hosts = hosts

    def report_ready(self, pod: Pod) -> None:
        pod.is_ready = True
        # An old time spares the test each wait for minReadySeconds.
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/{name_of(pod.manifest)}/status"
        self.api.send("PATCH", path, {"status": {"phase": "Running", "conditions": [ready]}})


def ip(words: str) -> None:
    run("ip", *words.split())
