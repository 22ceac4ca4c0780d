"""Volumes fail and machines are lost. Pods are replaced when that is safe, and only then.

The old writer always stays connected. It thus never times out, and only a fence frees its volume.
"""

import time

from checks import run

from . import step
from .application import Application, reasons_of_events
from .machine import Machine
from .release import SMALL_RESERVE, Release

MOVE_SECONDS = 120
NO_DELETIONS = "kube.deletePods=false"
# With this value, a wrong deletion would come within two rounds.
NO_PATIENCE = "kube.lostAfter=1s"


def check_nothing_happens(release: Release, application: Application) -> None:
    release.wait_for_rounds("nodes")
    application.check()
    assert not release.api.service_calls("delete")


def only_report_with_deletions_off(
    release: Release, healthy: Application, failed: Application
) -> None:
    assert not release.service_may("delete pods --namespace=default")
    assert not release.service_may("create pod/nbd-1-0 --subresource=eviction")
    healthy.pod.machine.set_ready(False)
    release.nbdctl(f"volume fence {failed.writer.volume}")
    release.kubelet.run_until(
        "the pod has an event", lambda: "VolumeFailed" in reasons_of_events(release, failed.pod.uid)
    )
    check_nothing_happens(release, healthy)
    assert failed.has_its_pod()


def wait_while_most_machines_are_lost(release: Release, application: Application) -> None:
    others = [Machine(release.api, number, is_ready=False) for number in (5, 6, 7)]
    release.reset(NO_DELETIONS)
    release.kubelet.run_until(
        "nbd-kube may delete pods",
        lambda: any(
            it.is_ready and "--delete-pods" in it.command
            for it in release.kubelet.pods_of("nbd-kube")
        ),
    )
    check_nothing_happens(release, application)
    application.pod.machine.set_ready(True)
    run("kubectl", "delete", "node", *(machine.name for machine in others))
    # The controllers would take a minute to remove the pods of their drivers.
    run("kubectl", "delete", "pods", "--force", "--field-selector=status.phase=Pending")


def replace_the_pod_of_a_failed_volume(release: Release, failed: Application) -> None:
    failed.wait_for_successor()
    calls = release.api.service_calls("delete")
    assert calls and all(it["requestObject"].get("gracePeriodSeconds") != 0 for it in calls), calls


def lose_a_machine(release: Release) -> None:
    """This is the slowest case, because the machine also has a node, and nbd-kube itself."""
    kubelet = release.kubelet
    release.reset(NO_PATIENCE)
    release.wait_for_nodes(1, 2, 3)
    machine = kubelet.pod("nbd-kube").machine
    application = Application(release, "moved", machine.name)
    old, started = application.writer, time.monotonic()
    machine.has_kubelet = False
    for pod in kubelet.pods.values():
        if pod.machine is machine:
            pod.cut_off()
    application.check()
    kubelet.run_until("the pod is deleted", lambda: not application.has_its_pod())
    # The reply to one earlier write can still be on its way.
    limit = len(old.records) + 1
    application.wait_for_successor()
    seconds = time.monotonic() - started
    print(f"the pod wrote on another machine {seconds:.0f} s after the loss", flush=True)
    assert application.pod.machine is not machine and seconds < MOVE_SECONDS
    assert old.failure and len(old.records) <= limit, "the pod was deleted before its fence"
    release.wait_for_rounds("nodes")
    application.check()


def scenario(release: Release) -> None:
    kubelet = release.kubelet
    with step("install"):
        for machine in kubelet.machines.values():
            kubelet.report_devices(machine)
        # The cluster must not depend on the machine that is not ready in the next steps.
        run("kubectl", "cordon", "machine-4")
        values = ["tls=auto", "kube.updateNodes=false", SMALL_RESERVE, NO_DELETIONS, NO_PATIENCE]
        kubelet.run(*release.helm(*values), "--wait")
        release.wait_for_nodes(1, 2, 3)
        run("kubectl", "uncordon", "machine-4")
        kubelet.run_until(
            "machine-4 takes pods", lambda: not kubelet.machines["machine-4"].taints()
        )
        healthy = Application(release, "healthy", "machine-4")
        failed = Application(release, "failed", "machine-1")
        run("kubectl", "cordon", "machine-4")
    with step("deletions are off"):
        only_report_with_deletions_off(release, healthy, failed)
    with step("most machines are lost"):
        wait_while_most_machines_are_lost(release, healthy)
    with step("a volume has failed"):
        replace_the_pod_of_a_failed_volume(release, failed)
    with step("one machine is lost"):
        lose_a_machine(release)
    healthy.check()
    release.check_no_call_was_forbidden()
