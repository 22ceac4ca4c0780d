"""Checks the Kubernetes manifests and their TLS overlay."""

import argparse
import json
import re

from . import DEPLOY, Document, Skip, run, tool

# The oldest version that supports StatefulSet ordinals, and a newer one.
KUBERNETES_VERSIONS = ["1.31", "1.33"]


def name_of(document: Document) -> str:
    return str(document["metadata"]["name"])


def template(workload: Document) -> Document:
    return dict(workload["spec"]["template"])


def selects(selector: dict[str, str], labels: dict[str, str]) -> bool:
    return selector.items() <= labels.items()


def check_deletion_keeps_data(objects: list[Document]) -> None:
    for document in objects:
        kind, name = document["kind"], name_of(document)
        assert kind not in ("Namespace", "PersistentVolumeClaim", "Secret"), (
            f"`kubectl delete` would delete the {kind} {name} and its data"
        )
        if kind == "StatefulSet":
            retention = document["spec"]["persistentVolumeClaimRetentionPolicy"]
            assert set(retention.values()) == {"Retain"}, f"{name} deletes its claims"


def check_update_keeps_majority(objects: list[Document]) -> None:
    """A rolling update stops a pod even while another is down. Evictions obey the budget."""
    for document in objects:
        kind, name = document["kind"], name_of(document)
        if kind == "StatefulSet":
            strategy = document["spec"]["updateStrategy"]["type"]
            assert strategy == "OnDelete", f"{name}: {strategy} can stop a majority"
        elif kind == "PodDisruptionBudget":
            assert document["spec"]["maxUnavailable"] == 1, f"{name}: evict one pod at a time"


def check_survives_a_machine(deployment: Document) -> None:
    """One machine must not get all pods of a revision, and any two machines must be enough."""
    name, pod = name_of(deployment), template(deployment)["spec"]
    # A client-side patch would merge two constraints with the same key, and fail.
    (rule,) = pod["topologySpreadConstraints"]
    assert rule["whenUnsatisfiable"] == "DoNotSchedule", name
    assert (rule["maxSkew"], rule["minDomains"]) == (deployment["spec"]["replicas"] - 1, 2), name
    assert rule["matchLabelKeys"] == ["pod-template-hash"], name
    # Kubernetes uses the first toleration that matches.
    first = {it["key"]: it["tolerationSeconds"] for it in pod["tolerations"][:2]}
    assert first == {"node.kubernetes.io/not-ready": 30, "node.kubernetes.io/unreachable": 30}, name


def check_kubernetes(_arguments: argparse.Namespace) -> None:
    try:
        import kubernetes_validate
        import yaml
    except ImportError as missing:
        raise Skip(f"needs the Python package {missing.name}") from missing
    folder = DEPLOY / "kubernetes"
    kustomization = yaml.safe_load((folder / "kustomization.yaml").read_text())
    files = {file.name for file in folder.glob("*.yaml")} - {"kustomization.yaml"}
    optional = set(
        kustomization.get("metadata", {})
        .get("annotations", {})
        .get("cinderblock/not-applied", "")
        .split()
    )
    assert files == set(kustomization["resources"]) | optional, (
        "kustomization.yaml names other files"
    )
    objects = []
    for name in sorted(files):
        for document in yaml.safe_load_all((folder / name).read_text()):
            custom = (
                "." in document["apiVersion"].split("/")[0]
                and "k8s.io" not in document["apiVersion"]
            )
            for version in [] if custom else KUBERNETES_VERSIONS:
                kubernetes_validate.validate(document, version, strict=True)
            objects.append(document)
    check_deletion_keeps_data(objects)
    check_update_keeps_majority(objects)
    namespace = yaml.safe_load((DEPLOY / "kubernetes-namespace.yaml").read_text())
    kubernetes_validate.validate(namespace, KUBERNETES_VERSIONS[0], strict=True)
    assert name_of(namespace) == kustomization["namespace"], "the namespaces differ"

    def of_kind(*kinds: str) -> list[Document]:
        return [o for o in objects if o["kind"] in kinds]

    workloads = of_kind("StatefulSet", "Deployment")
    services = {name_of(s): s for s in of_kind("Service")}
    for workload in workloads:
        where, labels = name_of(workload), template(workload)["metadata"]["labels"]
        assert selects(workload["spec"]["selector"]["matchLabels"], labels), where
        pod = template(workload)["spec"]
        assert pod["securityContext"]["runAsNonRoot"] and not pod["automountServiceAccountToken"], (
            where
        )
        assert "node.kubernetes.io/disk-pressure" in [it["key"] for it in pod["tolerations"]], where
        if workload["kind"] == "Deployment":
            check_survives_a_machine(workload)
        for container in pod["containers"]:
            limits = container["securityContext"]
            assert limits["capabilities"]["drop"] == ["ALL"], where
            assert limits["readOnlyRootFilesystem"] and not limits["allowPrivilegeEscalation"], (
                where
            )
            assert {"startupProbe", "livenessProbe", "readinessProbe"} <= container.keys(), where
            ports = {port["name"] for port in container["ports"]}
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                assert container[probe]["httpGet"]["port"] in ports, where
            mounts = {m["name"] for m in container.get("volumeMounts", [])}
            claims = {name_of(c) for c in workload["spec"].get("volumeClaimTemplates", [])}
            assert mounts == claims | {v["name"] for v in pod.get("volumes", [])}, where
        budgets = [
            b
            for b in of_kind("PodDisruptionBudget")
            if selects(b["spec"]["selector"]["matchLabels"], labels)
        ]
        assert len(budgets) == 1, f"{where}: {len(budgets)} disruption budgets"
    for name, service in services.items():
        behind = [
            w
            for w in workloads
            if selects(service["spec"]["selector"], template(w)["metadata"]["labels"])
        ]
        assert behind, f"service {name} selects nothing"
        for port in service["spec"]["ports"]:
            for workload in behind:
                offered = {p["name"] for p in template(workload)["spec"]["containers"][0]["ports"]}
                assert port["targetPort"] in offered, f"service {name}, port {port['targetPort']}"
        if service["spec"].get("clusterIP") == "None":
            continue  # Clients choose a pod by name.
        for workload in behind:
            # Without the hook, a stopping pod refuses clients that the service still sends to it.
            hook = (
                template(workload)["spec"]["containers"][0].get("lifecycle", {}).get("preStop", {})
            )
            assert hook.get("sleep", {}).get("seconds", 0) >= 5, (
                f"{name_of(workload)}: no preStop.sleep"
            )

    # Each name in NBD_SHARDS must consist of a pod and its headless service.
    config = next(o for o in of_kind("ConfigMap") if name_of(o) == "cinderblock")["data"]
    shards = json.loads(config["NBD_SHARDS"])
    pods = []
    for workload in of_kind("StatefulSet"):
        spec, governing = workload["spec"], workload["spec"]["serviceName"]
        headless = services[governing]["spec"]
        assert headless["clusterIP"] == "None" and headless["publishNotReadyAddresses"], governing
        first = spec["ordinals"]["start"]
        names = [
            f"{name_of(workload)}-{n}.{governing}" for n in range(first, first + spec["replicas"])
        ]
        pods.append(names)
        environment = template(workload)["spec"]["containers"][0]["env"]
        node = next(e["value"] for e in environment if e["name"] == "NBD_NODE")
        assert node == f"$(POD_NAME).{governing}", f"{name_of(workload)}: NBD_NODE is {node}"
    assert shards == pods, f"NBD_SHARDS is {shards}, the pods are {pods}"
    print(f"{len(objects)} objects fit Kubernetes {', '.join(KUBERNETES_VERSIONS)}")


def check_kubernetes_tls(_arguments: argparse.Namespace) -> None:
    try:
        import kubernetes_validate
        import yaml
    except ImportError as missing:
        raise Skip(f"needs the Python package {missing.name}") from missing
    built = run(tool("kubectl", "kubectl"), "kustomize", DEPLOY / "kubernetes-tls")
    objects = list(yaml.safe_load_all(built))
    for document in objects:
        for version in KUBERNETES_VERSIONS:
            kubernetes_validate.validate(document, version, strict=True)
    check_deletion_keeps_data(objects)
    check_update_keeps_majority(objects)
    used = []
    for workload in (o for o in objects if o["kind"] in ("StatefulSet", "Deployment")):
        name, spec = workload["metadata"]["name"], workload["spec"]
        if workload["kind"] == "StatefulSet":
            first = spec["ordinals"]["start"]
            pods = [f"{name}-{n}" for n in range(first, first + spec["replicas"])]
            holders = {pod: f"{pod}.{spec['serviceName']}" for pod in pods}
        else:
            holders = {name: {"nbd-lb": "balancer", "nbd-control": "control"}[name]}
        for pod, holder in holders.items():
            secret = tls_secret(pod, spec["template"]["spec"])
            assert secret == f"cinderblock-tls-{holder}", f"{pod} uses {secret}"
            used.append(secret)
    print(f"{len(objects)} objects fit, and use {len(used)} Secrets")


def tls_secret(pod_name: str, pod: Document) -> str:
    """The Secret that a pod sees at NBD_TLS. Variables expand in order, as in Kubernetes."""
    container = pod["containers"][0]
    variables: dict[str, str] = {}
    for entry in container["env"]:
        value = entry.get("value", pod_name)
        variables[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], value)
    assert variables["NBDCTL_TLS"] == variables["NBD_TLS"], pod_name
    assert "fsGroup" in pod["securityContext"], f"{pod_name} cannot read its key"
    mount = next(m for m in container["volumeMounts"] if m["mountPath"] == variables["NBD_TLS"])
    volume = next(v for v in pod["volumes"] if v["name"] == mount["name"])
    return str(volume["secret"]["secretName"])
