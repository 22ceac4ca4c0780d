"""A control plane of Kubernetes with RBAC, and with the default timings for lost machines."""

import json
import os
import pathlib
import ssl
import urllib.request

from checks import Document, run

from . import NAMESPACE, start, wait_until
from .network import BRIDGE

SERVER = "https://127.0.0.1:6443"
TOKEN = "token-of-the-test"
SERVICE_USER = f"system:serviceaccount:{NAMESPACE}:cinderblock-kube"
CONTROLLERS = [
    "daemonset",
    "deployment",
    "disruption",
    "garbagecollector",
    "nodelifecycle",
    "persistentvolume-binder",
    "podgc",
    "pv-protection",
    "pvc-protection",
    "replicaset",
    "root-ca-cert-publisher",
    "serviceaccount",
    "statefulset",
    "taint-eviction-controller",
]


class ControlPlane:
    def __init__(self, directory: pathlib.Path) -> None:
        """Starts the processes, and sets KUBECONFIG."""
        self.directory = directory
        key, certificate = directory / "key.pem", directory / "certificate.pem"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        ca_key, ca = directory / "ca-key.pem", directory / "ca.pem"
        run(*request.split(), "-subj", "/CN=ca", "-keyout", ca_key, "-out", ca)
        request += f" -subj /CN=test -addext subjectAltName=IP:127.0.0.1,IP:{BRIDGE}"
        request += " -addext basicConstraints=CA:FALSE"
        run(*request.split(), "-CA", ca, "-CAkey", ca_key, "-keyout", key, "-out", certificate)
        run("openssl", "pkey", "-in", key, "-pubout", "-out", directory / "public.pem")
        self.tls = ssl.create_default_context(cafile=ca)
        (directory / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
        config: Document = {"current-context": "test"}
        for kind, settings in {
            "cluster": {"server": SERVER, "certificate-authority": str(ca)},
            "user": {"token": TOKEN},
            "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE},
        }.items():
            config[f"{kind}s"] = [{"name": "test", kind: settings}]
        (directory / "kubeconfig").write_text(json.dumps(config))
        os.environ["KUBECONFIG"] = str(directory / "kubeconfig")
        rule = {"level": "Request", "users": [SERVICE_USER], "omitStages": ["RequestReceived"]}
        policy = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]}
        (directory / "audit-policy").write_text(json.dumps(policy))

        start(directory / "etcd.log", "etcd", f"--data-dir={directory}/etcd", "--unsafe-no-fsync")
        start(
            directory / "api-server.log",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.1.1.0/24",
            "--allow-privileged",
            "--authorization-mode=RBAC",
            f"--audit-policy-file={directory}/audit-policy",
            f"--audit-log-path={directory}/audit",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={directory}/tokens",
            f"--service-account-issuer={SERVER}",
            f"--service-account-key-file={directory}/public.pem",
            f"--service-account-signing-key-file={key}",
        )
        wait_until("the API server is ready", self.is_ready)
        flags = [f"--kubeconfig={directory}/kubeconfig", "--leader-elect=false", "--secure-port=0"]
        start(directory / "scheduler.log", "kube-scheduler", *flags)
        start(
            directory / "controllers.log",
            "kube-controller-manager",
            *flags,
            f"--controllers={','.join(CONTROLLERS)}",
            f"--root-ca-file={ca}",
            "--pvclaimbinder-sync-period=2s",
        )

    def service_calls(self, verb: str = "", resource: str = "") -> list[Document]:
        """The requests of nbd-kube so far, from the audit log."""
        calls = map(json.loads, (self.directory / "audit").read_text().split("\n")[:-1])
        return [
            call
            for call in calls
            if verb in ("", call["verb"]) and f"/{resource}" in call["requestURI"]
        ]

    def is_ready(self) -> bool:
        try:
            return self.send("GET", "/readyz") == b"ok"
        except OSError:
            return False

    def send(self, method: str, path: str, body: Document | None = None) -> bytes:
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": f"application/{kind}"}
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(SERVER + path, data, headers, method=method)
        with urllib.request.urlopen(request, context=self.tls) as response:
            return bytes(response.read())

    def objects(self, resource: str, group: str = "/api/v1") -> dict[str, Document]:
        """The objects of all namespaces, by name."""
        items = json.loads(self.send("GET", f"{group}/{resource}"))["items"]
        return {item["metadata"]["name"]: item for item in items}
