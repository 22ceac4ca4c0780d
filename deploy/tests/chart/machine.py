"""A machine as the API server sees it: a Node with its conditions and its heartbeat."""

import datetime
import time

from . import in_background
from .control_plane import ControlPlane
from .network import add_address

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


def now() -> str:
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class Machine:
    def __init__(self, api: ControlPlane, number: int, is_ready: bool = True) -> None:
        self.api, self.name, self.address = api, f"machine-{number}", f"10.1.2.{number}"
        # Without a kubelet, containers go on, but none starts or stops.
        self.has_kubelet = is_ready
        add_address(self.address)
        labels = {"kubernetes.io/hostname": self.name, "region": "west"}
        labels |= {"kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
        labels |= {"topology.kubernetes.io/zone": f"rack-{number}"} if number != 3 else {}
        status = {
            "capacity": {"cpu": "16", "memory": "64Gi", "pods": "110"},
            "addresses": [{"type": "InternalIP", "address": self.address}],
        }
        node = {"metadata": {"name": self.name, "labels": labels}, "status": status}
        api.send("POST", "/api/v1/nodes", node)
        # Once the controller has seen a lease without a time, it ignores all renewals.
        api.send("POST", LEASES, {"metadata": {"name": self.name}, "spec": {"renewTime": now()}})
        self.report("Ready", is_ready)
        in_background(self.send_heartbeats)

    def send_heartbeats(self) -> None:
        while True:
            if self.has_kubelet:
                self.api.send("PATCH", f"{LEASES}/{self.name}", {"spec": {"renewTime": now()}})
            time.sleep(2)

    def report(self, kind: str, holds: bool) -> None:
        """Sets a condition, which the controllers turn into a taint."""
        condition = {"type": kind, "status": str(holds), "lastTransitionTime": now()}
        # Otherwise the controller can take a returned machine for lost before its next heartbeat.
        condition["lastHeartbeatTime"] = now()
        status = {"conditions": [condition]}
        self.api.send("PATCH", f"/api/v1/nodes/{self.name}/status", {"status": status})

    def set_ready(self, is_ready: bool) -> None:
        self.has_kubelet = is_ready
        self.report("Ready", is_ready)

    def taints(self) -> set[str]:
        return {it["key"] for it in self.api.objects("nodes")[self.name]["spec"].get("taints", [])}
