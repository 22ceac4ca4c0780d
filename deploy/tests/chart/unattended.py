"""A release with `tls: auto`, whose operator runs no script and makes no Secret."""

import json
import pathlib

from checks import run

from . import step
from .application import Application
from .release import SMALL_RESERVE, Release
from .writer import ERR_TLS_REQD, Connection, Refused

STARTING = "example.com/starting:NoSchedule"
ALLOWED = ["list nodes", "delete pods --all-namespaces", "get secret/cinderblock-tokens"]
FORBIDDEN = [
    "list secrets",
    "get secret/cinderblock-backup",
    "get secret/cinderblock-tokens --namespace=default",
    "create secrets --namespace=default",
    "update secret/cinderblock-tokens",
    "update secret/cinderblock-sealing",
    "delete secret/cinderblock-ca",
    "create pods",
    "create pods --subresource=exec",
    "create pods --subresource=eviction --namespace=default",
    "patch statefulsets",
    "patch nodes",
    "delete persistentvolumes",
    "delete persistentvolumeclaims",
    "create rolebindings",
    "create networkpolicies",
]


def install(release: Release) -> None:
    """The machines become usable one by one, as in a new cluster of Kubernetes."""
    kubelet = release.kubelet

    def has_tried_all_pods() -> bool:
        tried = [
            name for name, it in release.api.objects("pods").items() if "conditions" in it["status"]
        ]
        return sum(name.startswith(("nbd-lb", "nbd-control")) for name in tried) == 5

    def admit(number: int) -> None:
        run("kubectl", "taint", "nodes", f"machine-{number}", f"{STARTING}-")
        kubelet.run_until(
            f"machine-{number} has its node, and a load balancer is placed",
            lambda: kubelet.pods_of(f"nbd-{number}-") and kubelet.pods_of("nbd-lb"),
        )

    def admit_machines() -> None:
        kubelet.run_until("the scheduler has tried all pods", has_tried_all_pods)
        for number in (1, 2, 3):
            admit(number)

    run("kubectl", "taint", "nodes", "--all", STARTING)
    kubelet.run(*release.helm("tls=auto", SMALL_RESERVE), "--wait", meanwhile=admit_machines)
    release.nbdctl("volume create first --size=1MiB")
    run("kubectl", "taint", "nodes", "machine-4", f"{STARTING}-")
    release.wait_for_nodes(1, 2, 3)
    check_spread(release)


def check_spread(release: Release) -> None:
    for program in ["nbd-lb", "nbd-control"]:
        machines = {pod.machine.name for pod in release.kubelet.pods_of(program)}
        assert len(machines) > 1, f"all pods of {program} are on {machines}"


def check_rights(release: Release, _: Application) -> None:
    assert (rights := list(filter(release.service_may, ALLOWED + FORBIDDEN))) == ALLOWED, rights


def refusal(export: str, tls: pathlib.Path | None) -> Exception | None:
    try:
        Connection(export, tls)
    except (Refused, OSError) as error:
        return error
    return None


def admit_only_invited_clients(release: Release, application: Application) -> None:
    export, home = f"{application.writer.volume}@ro", release.directory / "guest"
    plain = refusal(export, None)
    assert plain and plain.args[0] == ERR_TLS_REQD, plain
    release.wait_for("health")
    invitation = json.loads(release.wait_for("invite client guest --json"))["token"]
    run("nbdctl", "join", invitation, f"--dir={home}")
    assert Connection(export, home / "tls").records()[0] == application.writer.records[0]
    release.kubelet.run(
        *release.kubelet.pod("nbd-control").enter, "nbdctl", "ca", "revoke", "guest"
    )
    # The Service selects a load balancer by chance.
    assert all(refusal(export, home / "tls") for _ in range(20))


def restart_with_full_disks_and_without_the_service(
    release: Release, application: Application
) -> None:
    kubelet, machines = release.kubelet, release.kubelet.machines.values()
    kubelet.run("kubectl", "scale", "deployment/nbd-kube", "--replicas=0")
    kubelet.run_until("nbd-kube is gone", release.is_settled)
    for machine in machines:
        machine.report("DiskPressure", True)
    kubelet.run_until("all machines have the taint", lambda: all(it.taints() for it in machines))
    pods = [
        pod.name
        for it in ["nbd-1-", "nbd-lb", "nbd-control", "nbd-csi"]
        for pod in kubelet.pods_of(it)
    ]
    kubelet.run("kubectl", "delete", "pod", *pods)
    release.wait_for_nodes(1, 2, 3)
    application.check()
    kubelet.run("kubectl", "scale", "deployment/nbd-kube", "--replicas=1")
    kubelet.run_until("nbd-kube is back", release.is_settled)
    for machine in machines:
        machine.report("DiskPressure", False)


def stop_at_a_bad_pod(release: Release, _: Application) -> None:
    old = release.nodes()
    # Only nodes read this variable.
    release.apply("cluster.env.NBD_LOG_SEGMENT_BYTES=wrong")
    release.kubelet.run_until("a node is replaced", lambda: release.nodes().keys() - old.keys())
    release.wait_for_rounds("statefulsets")
    ready = {uid for uid, is_ready in release.nodes().items() if is_ready}
    assert len(ready) == 2 and ready < old.keys(), release.nodes()


def update_all_nodes(release: Release, _: Application) -> None:
    """The update must begin with the bad pod."""
    old = set(release.nodes())
    release.apply(
        "cluster.env.NBD_LOG_SEGMENT_BYTES=4MiB,cluster.replica.resources.limits.memory=2Gi"
    )
    release.wait_for_update(old)
    release.wait_for_nodes(1, 2, 3)
    check_spread(release)


def drain(release: Release, application: Application) -> None:
    machine = application.pod.machine.name
    release.kubelet.run(
        "kubectl", "drain", machine, "--ignore-daemonsets", "--delete-emptydir-data"
    )
    application.wait_for_successor()
    run("kubectl", "uncordon", machine)
    release.wait_for_nodes(1, 2, 3)


def restore_a_claim(release: Release, application: Application) -> None:
    # A directory replaces the bucket, and only one pod has it.
    release.apply("cluster.control.count=1")
    release.wait_for_nodes(1, 2, 3)
    records = list(application.writer.records)
    release.run_a_job()
    labels = f"--label=kubernetes/namespace=default --label=kubernetes/claim={application.name}"
    release.nbdctl(f"volume restore --repo=local {labels} --as=kubernetes/copy --wait")
    manifest = release.directory / "claim.yaml"
    manifest.write_text(release.nbdctl("volume manifest kubernetes/copy --claim=copy"))
    run("kubectl", "apply", "-f", manifest)
    copy = Application(release, "copy", "machine-2").writer
    assert copy.volume == "kubernetes/copy" and copy.records[: len(records)] == records


STEPS = [
    check_rights,
    admit_only_invited_clients,
    restart_with_full_disks_and_without_the_service,
    stop_at_a_bad_pod,
    update_all_nodes,
    drain,
    restore_a_claim,
]


def scenario(release: Release) -> None:
    with step("install"):
        install(release)
        application = Application(release, "db", "machine-1")
    token = release.kubelet.secret("cinderblock-tokens")
    for check in STEPS:
        with step(check.__name__):
            check(release, application)
            application.check()
    assert release.kubelet.secret("cinderblock-tokens") == token
    release.check_no_call_was_forbidden()
