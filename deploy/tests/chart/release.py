"""A release of the chart, and the commands of its operator."""

import json
import pathlib
import subprocess
from collections.abc import Callable

from checks import DEPLOY, ROOT, Document, run

from . import NAMESPACE, is_ready
from .control_plane import SERVICE_USER, ControlPlane
from .kubelet import Kubelet
from .network import Network

CHART = str(DEPLOY / "chart")
TOKEN = "0123456789abcdef" * 4
VOLUME = "kubernetes/pvc-1"
# The fill of this machine's disk must not block writes. The earlier chart lacks this value.
SMALL_RESERVE = "cluster.spaceReserve=256MiB"
VALUES = {
    "image": {"repository": "registry.example/cinderblock", "pullSecrets": ["registry"]},
    "cluster": {
        "nodes": {f"nbd-{n}": {"machine": f"machine-{n}"} for n in (1, 2, 3)},
        "shards": 2,
        "clientNetworks": ["10.1.0.0/16"],
        # The fill of this machine's disk must not block moves.
        "env": {"NBD_CAPACITY": "10GiB", "NBD_LOG_SEGMENT_BYTES": "4MiB"},
    },
    "backup": {"repository": "s3://bucket/prod", "args": ["--keep=daily:14 weekly:8"]},
    "driver": {
        "storageClasses": {"slow": {"parameters": {"iops": 1_000_000, "bandwidth": "20MiB"}}},
    },
}


class Release:
    def __init__(self, directory: pathlib.Path, nbdctl: str) -> None:
        self.directory = directory
        network = Network(directory)
        self.api = ControlPlane(directory)
        self.kubelet = Kubelet(self.api, network, nbdctl)
        (directory / "values.json").write_text(json.dumps(VALUES))
        self.sealing_keys: set[str] = set()
        self.values = [f"--values={directory}/values.json"]

    def helm(self, *changes: str, chart: str = CHART) -> list[str]:
        """Adds to the values, and returns the command that applies them."""
        self.values += [f"--set={change}" for change in changes]
        return ["helm", "upgrade", "--install", "--create-namespace", "test", chart, *self.values]

    def reset(self, change: str) -> None:
        """Takes back an earlier change, so that the default applies."""
        self.values.remove(f"--set={change}")
        self.apply()

    def create_token(self) -> None:
        keys = [f"--from-literal=token={TOKEN}", f"--from-literal=tokens=admin:kubernetes:{TOKEN}"]
        run("kubectl", "create", "secret", "generic", "cinderblock-tokens", *keys)

    def apply(self, *changes: str) -> None:
        run(*self.helm(*changes))
        self.kubelet.run_until(
            "the sealing key exists", lambda: "cinderblock-sealing" in self.api.objects("secrets")
        )
        self.sealing_keys.add(self.kubelet.secret("cinderblock-sealing")["key"])
        assert len(self.sealing_keys) == 1, "the sealing key has changed"

    def refuse(self, values: list[str], message: str) -> None:
        command = ["helm", "upgrade", "--install", "test", CHART, *values]
        result = subprocess.run(command, capture_output=True, text=True)
        assert result.returncode != 0 and message in result.stderr, result

    def nbdctl(self, words: str) -> str:
        return self.kubelet.pod("nbd-control").run("nbdctl", *words.split())

    def is_settled(self) -> bool:
        """Whether each workload has exactly its pods, and all of them are current and ready."""
        count = 0
        for resource in ["deployments", "statefulsets", "daemonsets"]:
            for it in self.api.objects(
                f"namespaces/{NAMESPACE}/{resource}", "/apis/apps/v1"
            ).values():
                status = it["status"]
                wanted = it["spec"].get("replicas", status.get("desiredNumberScheduled"))
                updated = status.get("updatedReplicas", status.get("updatedNumberScheduled", 0))
                if (status.get("observedGeneration"), updated) != (
                    it["metadata"]["generation"],
                    wanted,
                ):
                    return False
                count += wanted
        pods = self.api.objects(f"namespaces/{NAMESPACE}/pods").values()
        return [is_ready(pod) for pod in pods] == [True] * count

    def nodes(self) -> dict[str, bool]:
        """Whether the pod of each node is ready, by its UID."""
        pods = self.kubelet.pods.values()
        return {pod.uid: pod.is_ready for pod in pods if pod.container["name"] == "nbd-replica"}

    def wait_for_update(self, old: set[str]) -> None:
        """Waits until these pods of the three nodes are replaced, one at a time."""

        def has_ended() -> bool:
            assert sum(self.nodes().values()) >= 2, "the update has stopped two nodes"
            return old.isdisjoint(self.nodes()) and self.is_settled()

        self.kubelet.run_until("the update ends", has_ended)

    def wait_for_rounds(self, resource: str) -> None:
        """Waits until nbd-kube has had two full chances to act on the present state."""
        # The rounds for machines and those for claims both list the nodes.
        count = len(self.api.service_calls("list", resource)) + (6 if resource == "nodes" else 3)
        self.kubelet.run_until(
            f"nbd-kube has read the {resource} often enough",
            lambda: len(self.api.service_calls("list", resource)) >= count,
        )

    def service_may(self, words: str) -> bool:
        command = ["kubectl", "auth", "can-i", f"--as={SERVICE_USER}", *words.split()]
        result = subprocess.run(command, capture_output=True, text=True)
        assert result.stdout.startswith(("yes", "no")), result
        return result.returncode == 0

    def check_no_call_was_forbidden(self) -> None:
        calls = self.api.service_calls()
        forbidden = [it for it in calls if it["responseStatus"]["code"] == 403]
        assert calls and not forbidden, {(it["verb"], it["requestURI"]) for it in forbidden}

    def wait_for_nodes(self, *numbers: int) -> None:
        """Waits until these nodes are a healthy cluster, and have the zones of their machines."""
        zones = {f"nbd-{n}": "machine-3" if n == 3 else f"rack-{n}" for n in numbers}
        self.kubelet.run_until("all pods are current and ready", self.is_settled)
        self.wait_for(f"node ok-to-stop nbd-{numbers[0]}")
        self.wait_for(
            "node list --json",
            lambda nodes: {node["node"]: node["zone"] for node in json.loads(nodes)} == zones,
        )

    def wait_for(self, words: str, accepts: Callable[[str], bool] = bool) -> str:
        """Waits until a command of nbdctl succeeds with an accepted output, and returns that."""
        outputs: list[str] = []

        def holds() -> bool:
            command = [*self.kubelet.pod("nbd-control").enter, "nbdctl", *words.split()]
            result = subprocess.run(command, capture_output=True, text=True)
            (self.directory / "nbdctl.log").write_text(result.stdout + result.stderr)
            outputs.append(result.stdout)
            return result.returncode == 0 and accepts(result.stdout)

        self.kubelet.run_until(f"`nbdctl {words}` succeeds", holds)
        return outputs[-1]

    def call_driver(self, pod: str, method: str, request: Document) -> Document:
        socket = self.kubelet.pod(pod).directory / "socket/csi.sock"
        grpcurl = ["grpcurl", "-plaintext", f"-import-path={ROOT}/proto", "-proto=csi/v1/csi.proto"]
        answer = run(*grpcurl, "-d", json.dumps(request), f"unix://{socket}", f"csi.v1.{method}")
        return dict(json.loads(answer))

    def check_driver(self) -> None:
        """Makes the calls of the registrar and the provisioner."""
        slow = self.api.objects("storageclasses", "/apis/storage.k8s.io/v1")["slow"]
        plugin = self.call_driver("nbd-csi-node", "Identity/GetPluginInfo", {})
        assert plugin["name"] == slow["provisioner"], plugin
        request = {
            "name": "pvc-1",
            "capacity_range": {"required_bytes": 1 << 20},
            "volume_capabilities": [{"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
            "parameters": slow["parameters"],
        }
        self.call_driver("nbd-csi-controller", "Controller/CreateVolume", request)
        volume = json.loads(self.nbdctl(f"volume show {VOLUME} --json"))
        assert (volume["iops_limit"], volume["bandwidth_limit"]) == (1_000_000, 20 << 20), volume

    def nbdctl_on_machine(self, words: str) -> str:
        """Runs an NBD client in the node pod, with the settings of its driver."""
        node = self.kubelet.pod("nbd-csi-node")
        flags = dict(word.split("=") for word in node.command if "=" in word)
        name, address = flags["--nbd"].split(",")
        assert address == self.api.objects("services")["nbd"]["spec"]["clusterIP"] + ":10809"
        tls = ["--tls", flags["--tls"]] if "--tls" in flags else []
        return node.run("nbdctl", *words.split(), "--nbd", name, *tls)

    def run_a_job(self) -> None:
        """Backs up all volumes into the repository `local`."""
        repository = "/state/prod --key-file=/state/prod.key"
        self.nbdctl(f"repo init {repository}")
        self.nbdctl(f"repo add local {repository}")
        self.nbdctl("job add nightly --repo=local --at=02:00 --time-zone=Europe/Berlin")
        self.nbdctl("job run nightly --wait")

    def lasting_objects(self) -> dict[str, object]:
        return {
            name: (it["metadata"]["uid"], it["metadata"].get("deletionTimestamp"), it.get("data"))
            for resource in ["namespaces", "persistentvolumes", "persistentvolumeclaims", "secrets"]
            for name, it in self.api.objects(resource).items()
            if not name.startswith("sh.helm.")
        }
