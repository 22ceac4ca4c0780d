"""Checks what the chart renders without a connection: python3 -m chart.rendering HELM"""

import json
import pathlib
import shutil
import subprocess
import sys
import tempfile

import yaml
from checks import DEPLOY, Document, run
from checks.kubernetes import check_survives_a_machine

CHART = DEPLOY / "chart"
NODES = [f"cluster.nodes.nbd-{n}.machine=machine-{n}" for n in (1, 2, 3)]
JOBS = "backup.repository=s3://bucket,restore.name=shop"
# The values of each workload.
WORKLOADS = {
    "StatefulSet/nbd-1": "cluster.replica",
    "Deployment/nbd-lb": "cluster.balancer",
    "Deployment/nbd-control": "cluster.control",
    "Deployment/nbd-csi-controller": "driver.controller",
    "Deployment/nbd-kube": "kube",
    "DaemonSet/nbd-csi-node": "driver",
    "CronJob/nbd-backup": "backup",
    "Job/nbd-restore-shop": "backup",
}


class Rendering:
    def __init__(self, *values: str, api: str = "v1", chart: pathlib.Path = CHART) -> None:
        flags = [f"--set={value}" for value in ["image.repository=a", *NODES, *values]]
        text = run(sys.argv[1], "template", chart, "-n=storage", f"--api-versions={api}", *flags)
        self.objects: dict[str, Document] = {
            f"{it['kind']}/{it['metadata']['name']}": it for it in yaml.safe_load_all(text) if it
        }

    def template(self, workload: str) -> Document:
        found = self.objects[workload]
        return dict(found["spec"].get("jobTemplate", found)["spec"]["template"])

    def pod(self, workload: str) -> Document:
        return dict(self.template(workload)["spec"])

    def variable(self, workload: str, name: str) -> list[str]:
        """Its values in all containers."""
        pod = self.pod(workload)
        containers = pod.get("initContainers", []) + pod["containers"]
        entries = [entry for it in containers for entry in it.get("env") or []]
        return [entry["value"] for entry in entries if entry["name"] == name]

    def powers(self) -> set[str]:
        """The flags of nbd-kube, and its rights as `VERB RESOURCE NAME`."""
        return set(self.pod("Deployment/nbd-kube")["containers"][0]["args"]) | {
            f"{verb} {resource} {name}"
            for role in ["Role/cinderblock-kube", "ClusterRole/cinderblock-kube-storage"]
            for rule in self.objects[role]["rules"] or []
            for verb in rule["verbs"]
            for resource in rule["resources"]
            for name in rule.get("resourceNames", ["*"])
        }


def new_nodes_leave_space_for_the_kubelet() -> None:
    for values, reserve in {
        "tls=auto": ["20%"],
        "tls=auto,cluster.nodes.nbd-1.path=/mnt": [],
        "tls=auto,cluster.storageClass=cloud": [],
        "tls=auto,cluster.env.NBD_SPACE_RESERVE=1GiB": ["1GiB"],
        "cluster.spaceReserve=5%": ["5%"],
    }.items():
        found = Rendering(values).variable("StatefulSet/nbd-1", "NBD_SPACE_RESERVE")
        assert found == reserve, values
    chart = Rendering("tls=auto", JOBS)
    assert chart.variable("DaemonSet/nbd-csi-node", "NBD_CSI_TRIM_INTERVAL") == ["24h"]
    for workload in WORKLOADS:
        keys = {it.get("key") for it in chart.pod(workload)["tolerations"]}
        assert keys & {None, "node.kubernetes.io/disk-pressure"}, workload


def a_new_installation_with_tls_hides_the_names_of_volumes() -> None:
    for values, hides in {
        "tls=auto": ["true"],
        "tls=auto,cluster.env.NBD_HIDE_VOLUME_NAMES=false": ["false"],
        "tls=false": [],
    }.items():
        chart = Rendering(values)
        for workload in ["StatefulSet/nbd-1", "Deployment/nbd-lb"]:
            assert chart.variable(workload, "NBD_HIDE_VOLUME_NAMES") == hides, values


def no_deployment_depends_on_one_machine() -> None:
    chart = Rendering("cluster.tolerations[0].operator=Exists")
    nodes = [f"cluster.nodes.nbd-{n}" for n in (1, 2, 3)]
    trial = Rendering(*(f"{node}.machine=only,{node}.zone={node}" for node in nodes))
    for workload in ["Deployment/nbd-lb", "Deployment/nbd-control"]:
        check_survives_a_machine(chart.objects[workload])
        assert "DoNotSchedule" not in str(trial.pod(workload))
    for workload, seconds in {
        "Deployment/nbd-kube": 5,
        "Deployment/nbd-csi-controller": 30,
    }.items():
        first = chart.pod(workload)["tolerations"][:2]
        assert [it["tolerationSeconds"] for it in first] == [seconds, seconds]
        assert chart.objects[workload]["spec"]["strategy"]["type"] != "Recreate"


def a_device_tries_the_load_balancer_of_its_machine() -> None:
    local = ["nbd-local.storage.svc:10809"]
    for values, expected in {
        "tls=false": local,
        "tls=auto": local,
        "tls=auto,driver.localBalancer=false": [],
        "tls=true": [],
        "tls=true,driver.localBalancer=true": local,
    }.items():
        found = Rendering(values).variable("DaemonSet/nbd-csi-node", "NBD_LOCAL_SERVER")
        assert found == expected, values
    chart = Rendering()
    assert chart.objects["Service/nbd-local"]["spec"]["internalTrafficPolicy"] == "Local"
    machine = {"name": "NBD_MACHINE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    for workload in ["StatefulSet/nbd-1", "Deployment/nbd-lb", "DaemonSet/nbd-csi-node"]:
        assert machine in chart.pod(workload)["containers"][0]["env"], workload
    assert machine in chart.pod("DaemonSet/nbd-csi-node")["initContainers"][1]["env"]


def selinux_and_openshift_admit_each_pod() -> None:
    chart = Rendering(JOBS, api="security.openshift.io/v1")
    assert chart.pod("StatefulSet/nbd-1")["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}
    for workload in WORKLOADS:
        pod = chart.pod(workload)
        constraint = "nonroot-v2" if pod["securityContext"]["runAsUser"] else "privileged"
        subjects = chart.objects[f"RoleBinding/cinderblock-scc-{constraint}"]["subjects"]
        assert pod["serviceAccountName"] in [it["name"] for it in subjects], workload
        assert f"ServiceAccount/{pod['serviceAccountName']}" in chart.objects
    other = str(Rendering("cluster.storageClass=cloud").objects)
    assert "spc_t" not in other and "openshift" not in other


def topology_follows_the_selector() -> None:
    for values, wanted in {
        "tls=auto": [],
        "tls=auto,driver.nodeSelector.nbd=present": ["true"],
        "tls=auto,driver.nodeSelector.nbd=present,driver.topology=false": [],
        "driver.nodeSelector.nbd=present": [],
        "driver.topology=true": ["true"],
    }.items():
        chart = Rendering(values)
        for workload in ["DaemonSet/nbd-csi-node", "Deployment/nbd-csi-controller"]:
            assert chart.variable(workload, "NBD_CSI_TOPOLOGY") == wanted, values


def the_driver_gets_its_settings() -> None:
    migratable = "driver.storageClasses.vm.parameters.migratable=true"
    chart = Rendering(migratable, "enabled=true", api="snapshot.storage.k8s.io/v1")
    assert chart.objects["StorageClass/vm"]["parameters"] == {"migratable": "true"}
    assert chart.variable("DaemonSet/nbd-csi-node", "NBD_ATTACH_MOUNT_DEV") == ["true", "true"]
    containers = {it["name"]: it for it in chart.pod("Deployment/nbd-csi-controller")["containers"]}
    assert "--extra-create-metadata" in containers["snapshotter"]["args"]


def an_encrypted_class_names_its_secret_for_both_calls() -> None:
    key = "driver.storageClasses.private.encryption"
    for more, namespace in {"": "${pvc.namespace}", f",{key}.namespace=keys": "keys"}.items():
        objects = Rendering(f"{key}.secret=volume-key{more}").objects
        assert objects["StorageClass/private"]["parameters"] == {"encrypted": "true"} | {
            f"csi.storage.k8s.io/node-{call}-secret-{field}": value
            for call in ["stage", "publish"]
            for field, value in {"name": "volume-key", "namespace": namespace}.items()
        }
        assert "parameters" not in objects["StorageClass/cinderblock"]
        assert "secrets" not in str(objects["ClusterRole/cinderblock-csi"])


def each_node_can_require_an_encrypted_disk() -> None:
    every, second = "cluster.requireEncryptedDisk", "cluster.nodes.nbd-2.requireEncryptedDisk"
    for values, wanted in {
        "tls=auto": [],
        f"{second}=true": [2],
        f"{every}=true,{second}=false": [1, 3],
    }.items():
        chart = Rendering(values)
        for n in (1, 2, 3):
            command = chart.pod(f"StatefulSet/nbd-{n}")["containers"][0]["command"]
            assert ("--require-encrypted-disk" in command) == (n in wanted), values


def group_snapshots_need_their_api() -> None:
    single, group = "snapshot.storage.k8s.io/v1", "groupsnapshot.storage.k8s.io/v1"
    for api, value, is_on in [
        (f"{single},{group}", "true", True),
        (f"{single},{group}", "false", False),
        (f"{single},{group}beta2", "true", False),
        (group, "true", False),
    ]:
        objects = Rendering(f"driver.groupSnapshots={value}", api=api).objects
        assert [
            "VolumeGroupSnapshotClass/cinderblock" in objects,
            "volumegroupsnapshotcontents/status" in str(objects["ClusterRole/cinderblock-csi"]),
            "CSIVolumeGroupSnapshot=true" in str(objects["Deployment/nbd-csi-controller"]),
        ] == [is_on] * 3, (api, value)


def each_workload_takes_its_values() -> None:
    keys = ["nodeSelector.a", "tolerations[0].key", "podAnnotations.a", "resources.limits.a"]
    values = [f"{path}.{key}={path}" for path in WORKLOADS.values() for key in keys]
    chart = Rendering(JOBS, "cluster.tolerations[0].key=shared", *values)
    for workload, path in WORKLOADS.items():
        pod = chart.pod(workload)
        assert pod["nodeSelector"].items() >= {("a", path), ("kubernetes.io/os", "linux")}, workload
        assert {"key": path} in pod["tolerations"], workload
        assert path == "driver" or {"key": "shared"} in pod["tolerations"], workload
        assert pod["containers"][0]["resources"]["limits"]["a"] == path, workload
        assert chart.template(workload)["metadata"]["annotations"] == {"a": path}, workload


def the_service_has_only_the_rights_of_its_duties() -> None:
    evictions = {"--update-nodes", *(f"create pods/eviction nbd-{n}-0" for n in (1, 2, 3))}
    deletions = {"--delete-pods", "delete pods *", "delete pods nbd-1-0", *evictions}
    full = Rendering("tls=auto", "kube.networkPolicy=true").powers()
    holders = ["balancer", "control", "driver", "nbd-1", "nbd-2", "nbd-3"]
    kept = [f"secrets cinderblock-tls-{it}" for it in holders]
    kept += ["secrets cinderblock-ca", "configmaps cinderblock-shards"]
    kept += ["networkpolicies nbd-machines"]
    assert deletions < full
    assert {it for it in full - deletions if not it.startswith("--")} == {
        *(f"{verb} {it}" for verb in ["get", "update"] for it in kept),
        *(f"list {it} *" for it in ["nodes", "pods", "statefulsets"]),
        *(f"create {it} *" for it in ["events", "secrets", "networkpolicies"]),
        *(f"get {it} *" for it in ["persistentvolumeclaims", "persistentvolumes"]),
        *(f"get secrets cinderblock-{it}" for it in ["tokens", "sealing"]),
        *(f"delete pods nbd-{n}-0" for n in (2, 3)),
        "get services nbd",
        "get configmaps nbd-machines",
    }, full
    off = Rendering("tls=auto", "kube.deletePods=false").powers()
    assert not off & deletions
    alone = Rendering("cluster.enabled=false,driver.server=http://a,driver.nbd={a}").powers()
    assert {it for it in alone if not it.startswith(("--", "get ", "list "))} == {"create events *"}
    assert not [name for name in Rendering("kube.enabled=false").objects if "kube" in name]


def the_service_starts_before_any_secret_exists() -> None:
    chart = Rendering("tls=auto", "kube.hosts={storage.example}")
    assert "--host=storage.example" in chart.powers()
    assert all(it["secret"]["optional"] for it in chart.pod("Deployment/nbd-kube")["volumes"])
    for workload in WORKLOADS.keys() & chart.objects.keys():
        for volume in chart.pod(workload)["volumes"]:
            if secret := volume.get("secret"):
                assert f"get secrets {secret['secretName']}" in chart.powers(), secret
                assert workload == "Deployment/nbd-kube" or not secret.get("optional"), secret


def old_values_keep_their_behaviour() -> None:
    """`--reuse-values` replaces the defaults of the chart with those of the installed one."""
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    values = {key: values[key] for key in ["image", "tokenSecret", "tls", "cluster", "driver"]}
    del values["cluster"]["spaceReserve"], values["cluster"]["requireEncryptedDisk"]
    del values["driver"]["groupSnapshots"]
    for key in ["tolerations", "trimInterval", "httpPort", "controller", "sidecarResources"]:
        del values["driver"][key]
    with tempfile.TemporaryDirectory() as directory:
        copy = pathlib.Path(directory) / "chart"
        shutil.copytree(CHART, copy)
        (copy / "values.yaml").write_text(json.dumps(values))
        chart = Rendering(chart=copy)
    assert chart.objects == Rendering("kube.lostAfter=").objects
    assert "delete pods *" not in chart.powers()
    assert chart.variable("StatefulSet/nbd-1", "NBD_SPACE_RESERVE") == []
    assert chart.variable("DaemonSet/nbd-csi-node", "NBD_CSI_TRIM_INTERVAL") == ["0s"]
    assert chart.pod("DaemonSet/nbd-csi-node")["serviceAccountName"] == "default"


def monitoring_uses_the_shared_files() -> None:
    objects = Rendering("monitoring.enabled=true", "console.ingress.host=a.example").objects
    alerts = yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())
    assert objects["PrometheusRule/cinderblock"]["spec"] == alerts
    dashboard = (DEPLOY / "grafana/dashboards/cinderblock.json").read_text()
    assert objects["ConfigMap/cinderblock-dashboard"]["data"] == {"cinderblock.json": dashboard}
    assert objects["Ingress/nbd-control"]["spec"]["rules"][0]["host"] == "a.example"


def the_suggested_values_render() -> None:
    command = [sys.argv[1], "template", str(CHART), "--set=image.repository=a"]
    values = subprocess.run(command, capture_output=True, text=True).stderr.split("\n\n")[1]
    result = subprocess.run([*command, "--values=-"], input=values, capture_output=True, text=True)
    assert "--issue-certificates" in result.stdout, result


def a_time_that_the_service_refuses_does_not_render() -> None:
    for time, code in {"0s": 1, "25h": 1, "1s": 0, "24h": 0}.items():
        values = ",".join(["image.repository=a", *NODES, f"kube.lostAfter={time}"])
        command = [sys.argv[1], "template", str(CHART), f"--set={values}"]
        assert subprocess.run(command, capture_output=True).returncode == code, time


if __name__ == "__main__":
    new_nodes_leave_space_for_the_kubelet()
    a_new_installation_with_tls_hides_the_names_of_volumes()
    no_deployment_depends_on_one_machine()
    a_device_tries_the_load_balancer_of_its_machine()
    selinux_and_openshift_admit_each_pod()
    topology_follows_the_selector()
    the_driver_gets_its_settings()
    an_encrypted_class_names_its_secret_for_both_calls()
    each_node_can_require_an_encrypted_disk()
    group_snapshots_need_their_api()
    each_workload_takes_its_values()
    the_service_has_only_the_rights_of_its_duties()
    the_service_starts_before_any_secret_exists()
    old_values_keep_their_behaviour()
    monitoring_uses_the_shared_files()
    the_suggested_values_render()
    a_time_that_the_service_refuses_does_not_render()
