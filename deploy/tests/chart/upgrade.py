"""An earlier release gets this chart and this program, with its old values, while a client writes.

The directory of the test has the earlier program as `earlier`, and its chart as `earlier.tgz`.
"""

import re

from checks import run

from . import step
from .application import Application
from .release import CHART, Release


def format_level(release: Release) -> str:
    return str(re.findall(r"level is (\d+)", release.wait_for("cluster upgrade --check"))[0])


def scenario(release: Release) -> None:
    kubelet = release.kubelet
    kubelet.programs["0.1.0"] = str(release.directory / "earlier")
    with step("install the earlier release"):
        run(*release.helm(chart=str(release.directory / "earlier.tgz")))
        release.create_token()
        release.wait_for_nodes(1, 2, 3)
        assert "0.1.0" in release.nbdctl("--version")
        application = Application(release, "db", "machine-4")
    before, level = release.lasting_objects(), format_level(release)
    policies = release.api.objects("networkpolicies", "/apis/networking.k8s.io/v1").keys()

    def check_clients() -> None:
        release.wait_for_nodes(1, 2, 3)
        application.check()
        release.check_driver()
        after = release.lasting_objects()
        assert {name: after.get(name) for name in before} == before
        assert format_level(release) == level
        assert not release.service_may("delete pods --namespace=default")
        assert (
            release.api.objects("networkpolicies", "/apis/networking.k8s.io/v1").keys() == policies
        )
        assert "NBD_SPACE_RESERVE" not in kubelet.pod("nbd-1-").variables
        assert kubelet.pod("nbd-csi-node").variables.get("NBD_CSI_TRIM_INTERVAL", "0s") == "0s"

    with step("upgrade with --reuse-values"):
        old = set(release.nodes())
        run("helm", "upgrade", "test", CHART, "--reuse-values")
        release.wait_for_update(old)
        assert kubelet.pod("nbd-1-").run("nbdctl", "--version") == run("nbdctl", "--version")
        check_clients()
    with step("upgrade with the old file of values"):
        release.apply()
        check_clients()
        assert not Application(release, "later", "machine-2").writer.tls
    release.check_no_call_was_forbidden()
