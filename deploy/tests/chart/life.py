"""The life of a release whose operator makes the Secrets, and updates the nodes with the script."""

import signal

from checks import DEPLOY, ROOT, run

from . import NAMESPACE, start, step
from .pod import Pod
from .refusals import REFUSALS
from .release import CHART, SMALL_RESERVE, TOKEN, VOLUME, Release

KEY = "fedcba9876543210" * 4
# The load balancer, the control API, nbd-kube, and both pods of the driver.
OTHER_PODS = 5


def install(release: Release) -> None:
    run("helm", "lint", "--strict", CHART, *release.values)
    release.apply(
        SMALL_RESERVE,
        "cluster.balancer.count=1,cluster.control.count=1,kube.updateNodes=false",
        r"driver.nodeSelector.kubernetes\.io/hostname=machine-1",
    )
    release.create_token()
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
    old = {kubelet.pod(f"nbd-{n}-").uid: n for n in (1, 2, 3)}
    release.apply("cluster.replica.resources.limits.memory=2Gi")
    kubelet.pod("nbd-2-").send(signal.SIGSTOP)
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
    release.kubelet.run_until("all pods are gone", lambda: not release.kubelet.pods)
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
    kubelet, metadata = release.kubelet, {"name": "backup", "namespace": NAMESPACE, "uid": "backup"}
    manifest = job["spec"]["template"] | {"metadata": metadata}
    pod = Pod(manifest, kubelet.machines["machine-1"], kubelet.network.add_pod())
    pod.prepare(release.api.objects, kubelet.nbdctl)
    repository = ["/state/prod", "--key-file=/repository/key"]
    pod.run("nbdctl", "repo", "init", *repository)
    pod.run(*(word.replace("s3://bucket", "/state") for word in pod.command))
    assert pod.run("nbdctl", "repo", "export", *repository, VOLUME, "-").startswith(TOKEN)


def run_a_job(release: Release) -> None:
    """The control API needs nothing but what the chart gives it."""
    release.run_a_job()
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


def scenario(release: Release) -> None:
    for check in STEPS:
        with step(check.__name__):
            check(release)
