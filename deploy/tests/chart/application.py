"""A StatefulSet with one pod, which writes to one claim."""

from checks import Document

from .pod import Pod
from .release import Release
from .writer import VOLUME_BYTES, Connection, Refused, Writer


def provision(release: Release, name: str, mode: str = "Block") -> None:
    """Makes the call and the objects of the provisioner for a new claim."""
    kind = release.api.objects("storageclasses", "/apis/storage.k8s.io/v1")["cinderblock"]
    names = {"csi.storage.k8s.io/pvc/name": name, "csi.storage.k8s.io/pvc/namespace": "default"}
    access, length = ("block", VOLUME_BYTES) if mode == "Block" else ("mount", 32 << 20)
    request = {
        "name": f"pvc-{name}",
        "capacity_range": {"required_bytes": length},
        "volume_capabilities": [{access: {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
        "parameters": kind.get("parameters", {}) | names,
    }
    volume = release.call_driver("nbd-csi-controller", "Controller/CreateVolume", request)["volume"]
    size = {"storage": length}
    both = {
        "accessModes": ["ReadWriteOnce"],
        "volumeMode": mode,
        "storageClassName": "cinderblock",
    }
    csi = {"driver": kind["provisioner"], "volumeHandle": volume["volumeId"]}
    disk = {"metadata": {"name": f"pvc-{name}"}, "spec": {**both, "capacity": size, "csi": csi}}
    release.api.send("POST", "/api/v1/persistentvolumes", disk)
    spec = {**both, "resources": {"requests": size}, "volumeName": f"pvc-{name}"}
    claim = {"metadata": {"name": name}, "spec": spec}
    release.api.send("POST", "/api/v1/namespaces/default/persistentvolumeclaims", claim)


def pod_on(machine: str, claim: str) -> Document:
    """The pod prefers this machine."""
    place = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
    wish = {"weight": 100, "preference": {"matchExpressions": [place]}}
    device = {"name": "data", "devicePath": "/dev/data"}
    return {
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [wish]}},
        "containers": [{"name": "writer", "image": "writer:1", "volumeDevices": [device]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
    }


def create_stateful_set(release: Release, name: str, pod: Document) -> None:
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    path = "/apis/apps/v1/namespaces/default/statefulsets"
    release.api.send("POST", path, {"metadata": {"name": name}, "spec": spec})


def reasons_of_events(release: Release, uid: str) -> set[str]:
    events = release.api.objects("namespaces/default/events").values()
    return {it["reason"] for it in events if it["involvedObject"].get("uid") == uid}


class Application:
    pod: Pod
    writer: Writer

    def __init__(self, release: Release, name: str, machine: str) -> None:
        """Starts the pod on this machine, with the claim of this name."""
        self.release, self.kubelet, self.name = release, release.kubelet, name
        if name not in release.api.objects("persistentvolumeclaims"):
            provision(release, name)
        create_stateful_set(release, name, pod_on(machine, name))
        self.wait_for_pod(None)
        assert self.pod.machine.name == machine, self.pod.machine.name
        self.check()

    def wait_for_pod(self, old: Pod | None) -> None:
        def new() -> list[Pod]:
            return [
                it for it in self.kubelet.pods_of(f"{self.name}-0") if it.is_ready and it != old
            ]

        self.kubelet.run_until(f"a new pod of {self.name} has its volume", new)
        [self.pod] = new()
        assert self.pod.writer
        self.writer = self.pod.writer

    def wait_for_successor(self) -> None:
        """The next pod must find each acknowledged write of this one."""
        old = self.writer
        self.wait_for_pod(self.pod)
        self.check()
        self.kubelet.run_until("the old writer ends", lambda: not old.thread.is_alive())
        assert self.writer.records[: len(old.records)] == old.records, "writes are lost"

    def has_its_pod(self) -> bool:
        metadata = self.release.api.objects("pods").get(self.pod.name, {}).get("metadata", {})
        return metadata.get("uid") == self.pod.uid and "deletionTimestamp" not in metadata

    def check(self) -> None:
        """The same pod still writes, and the volume has all its records."""
        writer, count = self.writer, len(self.writer.records) + 3
        self.kubelet.run_until("I/O goes on", lambda: writer.failure or len(writer.records) > count)
        assert not writer.failure and self.has_its_pod(), writer.failure

        def can_read() -> bool:
            try:
                stored = Connection(f"{writer.volume}@ro", writer.tls).records()
            except (Refused, OSError):
                # The Service leads to the load balancer of a lost machine for a while.
                return False
            assert stored[:count] == writer.records[:count], "the volume has other data"
            return True

        self.kubelet.run_until("the volume can be read", can_read)
