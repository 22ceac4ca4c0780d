"""The life of a release. Run it as root of new network, mount and process namespaces:

python3 -m chart NBDCTL DIRECTORY_OF_HELM EMPTY_DIRECTORY
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable

from checks import DEPLOY, ROOT, Document, run

from . import NAMESPACE, start
from .control_plane import ControlPlane
from .kubelet import Kubelet, ip
from .refusals import REFUSALS

CHART = str(DEPLOY / "chart")
TOKEN = "0123456789abcdef" * 4
KEY = "fedcba9876543210" * 4
VOLUME = "kubernetes/pvc-1"
# The load balancer, the control API, and both pods of the driver.
OTHER_PODS = 4
VALUES = {
    "image": {"repository": "registry.example/cinderblock", "pullSecrets": ["registry"]},
    "cluster": {
        "nodes": {f"nbd-{n}": {"machine": f"machine-{n}"} for n in (1, 2, 3)},
        "shards": 2,
        "balancer": {"count": 1},
        "control": {"count": 1},
        "clientNetworks": ["10.1.0.0/16"],
        # The fill of this machine's disk must not block moves.
        "env": {"NBD_CAPACITY": "10GiB", "NBD_LOG_SEGMENT_BYTES": "4MiB"},
    },
    "backup": {"repository": "s3://bucket/prod", "args": ["--keep=daily:14 weekly:8"]},
    "driver": {
        "nodeSelector": {"kubernetes.io/hostname": "machine-1"},
        "storageClasses": {"slow": {"parameters": {"iops": 1_000_000, "bandwidth": "20MiB"}}},
    },
}


class Release:
    def __init__(self, directory: pathlib.Path, nbdctl: str) -> None:
        self.directory = directory
        self.api = ControlPlane(directory)
        self.kubelet = Kubelet(self.api, directory, nbdctl)
        (directory / "values.json").write_text(json.dumps(VALUES))
        self.sealing_keys: set[str] = set()
        self.values = [f"--values={directory}/values.json"]
        for n in (1, 2, 3, 4):
            name = f"machine-{n}"
            labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "region": "west"}
            labels |= {"topology.kubernetes.io/zone": f"rack-{n}"} if n != 3 else {}
            self.api.send("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})

    def apply(self, *changes: str) -> None:
        self.values += [f"--set={change}" for change in changes]
        run("helm", "upgrade", "--install", "--create-namespace", "test", CHART, *self.values)
        self.sealing_keys.add(self.kubelet.secret("cinderblock-sealing")["key"])
        assert len(self.sealing_keys) == 1, "the sealing key has changed"

    def refuse(self, values: list[str], message: str) -> None:
        command = ["helm", "upgrade", "--install", "test", CHART, *values]
        result = subprocess.run(command, capture_output=True, text=True)
        assert result.returncode != 0 and message in result.stderr, result

    def nbdctl(self, words: str) -> str:
        return self.kubelet.pod("nbd-control").run("nbdctl", *words.split())

    def wait_for_nodes(self, *numbers: int) -> None:
        """Waits until these nodes are a healthy cluster, and have the zones of their machines."""
        zones = {f"nbd-{n}": "machine-3" if n == 3 else f"rack-{n}" for n in numbers}
        self.kubelet.run_until_ready(len(zones) + OTHER_PODS)
        self.wait_for(f"node ok-to-stop nbd-{numbers[0]}")
        self.wait_for(
            "node list --json",
            lambda nodes: {node["node"]: node["zone"] for node in json.loads(nodes)} == zones,
        )

    def wait_for(self, words: str, accepts: Callable[[str], bool] = bool) -> None:
        """Waits until a command of nbdctl succeeds with an accepted output."""

        def holds() -> bool:
            command = [*self.kubelet.pod("nbd-control").enter, "nbdctl", *words.split()]
            result = subprocess.run(command, capture_output=True, text=True)
            (self.directory / "nbdctl.log").write_text(result.stdout + result.stderr)
            return result.returncode == 0 and accepts(result.stdout)

        self.kubelet.run_until(f"`nbdctl {words}` succeeds", holds)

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

    def lasting_objects(self) -> dict[str, object]:
        return {
            name: (it["metadata"]["uid"], it["metadata"].get("deletionTimestamp"), it.get("data"))
            for resource in ["namespaces", "persistentvolumes", "persistentvolumeclaims", "secrets"]
            for name, it in self.api.objects(resource).items()
            if not name.startswith("sh.helm.")
        }


def install(release: Release) -> None:
    run("helm", "lint", "--strict", CHART, *release.values)
    release.apply()
    tokens = [f"--from-literal=token={TOKEN}", f"--from-literal=tokens=admin:kubernetes:{TOKEN}"]
    run("kubectl", "create", "secret", "generic", "cinderblock-tokens", *tokens)
    release.wait_for_nodes(1, 2, 3)
    release.check_driver()
    release.nbdctl(f"import /secret/token {VOLUME} --format=raw")
    assert release.nbdctl_on_machine(f"export {VOLUME} -").startswith(TOKEN)


def refuse_bad_values(release: Release) -> None:
    for change, message in REFUSALS.items():
        release.refuse([*release.values, f"--set={change}"], message)


def update_while_a_node_hangs(release: Release) -> None:
    """Kubernetes still counts the node as ready. The update must stop it before any other."""
    kubelet = release.kubelet
    old = {kubelet.pod(f"nbd-{n}-").manifest["metadata"]["uid"]: n for n in (1, 2, 3)}
    release.apply("cluster.replica.resources.limits.memory=2Gi")
    hung = kubelet.pod("nbd-2-").process
    assert hung
    os.killpg(hung.pid, signal.SIGSTOP)
    settings = [f"NBDCTL_SERVER={kubelet.pod('nbd-control').address}:8080", f"NBDCTL_TOKEN={TOKEN}"]
    command = ["env", *settings, str(DEPLOY / "kubernetes/update-replicas.sh"), NAMESPACE]
    script = start(release.directory / "update.log", *command)
    stopped: list[int] = []

    def has_ended() -> bool:
        stopped.extend(old.pop(uid) for uid in old.keys() - kubelet.pods.keys())
        assert sum(pod.is_ready for pod in kubelet.pods.values()) >= 2 + OTHER_PODS
        return script.poll() is not None

    kubelet.run_until("the update ends", has_ended)
    assert script.returncode == 0 and not old and stopped[0] == 2, stopped


def replace_a_first_node(release: Release) -> None:
    pods, values = set(release.kubelet.pods), list(release.values)
    release.apply("cluster.nodes.nbd-4.machine=machine-4")
    release.wait_for_nodes(1, 2, 3, 4)
    assert pods < release.kubelet.pods.keys(), "the new node has restarted other pods"
    release.refuse(values, "would stop node nbd-4")
    # The planner accepts the removal once it has a report of the new node.
    release.wait_for("node remove nbd-1")
    release.wait_for("node list --output=name", lambda names: "nbd-1" not in names)
    cluster_id = release.nbdctl("cluster id").strip()
    release.apply(f"cluster.id={cluster_id}", "cluster.nodes.nbd-1.removed=true")
    release.refuse([*release.values, f"--set=cluster.id={'a' * 32}"], "another ID")
    release.wait_for_nodes(2, 3, 4)


def uninstall(release: Release) -> None:
    before = release.lasting_objects()
    assert {"data-nbd-1-0", f"{NAMESPACE}-nbd-1", "cinderblock-tokens"} < before.keys(), before
    run("helm", "uninstall", "test")
    release.kubelet.run_until_ready(0)
    assert release.lasting_objects() == before
    release.refuse([*release.values, "--set=cluster.shards=3"], "set cluster.shards=2")


def install_again_with_tls(release: Release) -> None:
    """Creates the Secrets with the commands of the manual."""
    manual = (ROOT / "docs/KUBERNETES.md").read_text()
    commands = manual.split("\n## TLS\n")[1].split("```")[1].removeprefix("sh")
    commands = commands.replace("NAMESPACE=cinderblock", f"NAMESPACE={NAMESPACE}")
    run("bash", "-e", "-o", "pipefail", "-c", commands, cwd=release.directory)
    release.apply("tls=true", "cluster.serviceIP=10.1.1.9")
    release.wait_for_nodes(2, 3, 4)
    release.check_driver()
    assert release.nbdctl_on_machine(f"export {VOLUME} -").startswith(TOKEN)


def back_up(release: Release) -> None:
    """Runs the pod of the CronJob, with a directory in place of the bucket."""
    run("kubectl", "create", "secret", "generic", "cinderblock-backup", f"--from-literal=key={KEY}")
    job = release.api.objects("cronjobs", "/apis/batch/v1")["nbd-backup"]["spec"]["jobTemplate"]
    pod = release.kubelet.create(job["spec"]["template"] | {"metadata": {"name": "nbd-backup"}})
    repository = ["/state/prod", "--key-file=/repository/key"]
    pod.run("nbdctl", "repo", "init", *repository)
    pod.run(*(word.replace("s3://bucket", "/state") for word in pod.command))
    assert pod.run("nbdctl", "repo", "export", *repository, VOLUME, "-").startswith(TOKEN)


def run_a_job(release: Release) -> None:
    """The control API needs nothing but what the chart gives it."""
    repository = "/state/prod --key-file=/state/prod.key"
    release.nbdctl(f"repo init {repository}")
    release.nbdctl(f"repo add local {repository}")
    release.nbdctl("job add nightly --repo=local --at=02:00 --time-zone=Europe/Berlin")
    release.nbdctl("job run nightly --wait")
    release.nbdctl(f"volume restore {VOLUME} --repo=local --as={VOLUME}-copy --wait")
    assert release.nbdctl_on_machine(f"export {VOLUME}-copy -").startswith(TOKEN)


def check_other_shapes(release: Release) -> None:
    """The API server accepts the driver alone, and the cluster alone on another class."""
    zones = ",".join(f"cluster.nodes.nbd-{n}.zone=rack-{n}" for n in (1, 2, 3))
    for values, absent in {
        "cluster.enabled=false,driver.server=http://a,driver.nbd={a,b}": "statefulset",
        f"driver.enabled=false,cluster.storageClass=cloud,{zones}": "csi",
    }.items():
        template = ["helm", "template", CHART, f"--set=image.repository=a,{values}"]
        file = release.directory / "rendered.yaml"
        file.write_text(run(*template, "--kube-version=1.34.1-gke.1"))
        accepted = run("kubectl", "create", "--dry-run=server", "--namespace=default", "-f", file)
        assert absent not in accepted and "persistentvolume/" not in accepted, accepted
        assert "resourcequota/" in accepted, accepted
        assert "secret/" not in accepted, "each rendering would replace the sealing key"
    snapshot_api = "--api-versions=snapshot.storage.k8s.io/v1"
    rendered = run("helm", "template", CHART, *release.values, snapshot_api)
    assert "kind: VolumeSnapshotClass" in rendered and "csi-snapshotter" in rendered


STEPS = [
    check_other_shapes,
    install,
    refuse_bad_values,
    update_while_a_node_hangs,
    replace_a_first_node,
    uninstall,
    install_again_with_tls,
    back_up,
    run_a_job,
]


def main(nbdctl: str, tools: str, home: str) -> None:
    assert os.getpid() == 1, __doc__
    path = f"{os.path.dirname(nbdctl)}:{tools}:{os.environ['PATH']}:/usr/sbin"
    # The developer's proxies and settings for Helm must not apply.
    os.environ.clear()
    os.environ.update(PATH=path, HOME=home)
    ip("link set lo up")
    directory = pathlib.Path(home)
    try:
        release = Release(directory, nbdctl)
        for step in STEPS:
            started = time.monotonic()
            step(release)
            print(f"{step.__name__}: {time.monotonic() - started:.0f} s", flush=True)
    except Exception:
        for log in sorted(directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n")
        raise


if __name__ == "__main__":
    main(*sys.argv[1:])
