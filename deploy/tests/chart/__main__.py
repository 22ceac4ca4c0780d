"""Runs one scenario. Start it as root of new network, mount and process namespaces:

python3 -m chart SCENARIO NBDCTL DIRECTORY_OF_HELM DIRECTORY

DIRECTORY must be empty, but `upgrade` expects the files of the earlier release there.
"""

import os
import pathlib
import subprocess
import sys

from . import failures, life, real_kubelet, unattended, upgrade
from .release import Release

SCENARIOS = {
    "life": life.scenario,
    "unattended": unattended.scenario,
    "failures": failures.scenario,
    "real-kubelet": real_kubelet.scenario,
    "upgrade": upgrade.scenario,
}


def main(scenario: str, nbdctl: str, tools: str, home: str) -> None:
    assert os.getpid() == 1 and scenario in SCENARIOS, __doc__
    path = f"{os.path.dirname(nbdctl)}:{tools}:{os.environ['PATH']}:/usr/sbin"
    cache = {it: os.environ[it] for it in os.environ.keys() & {"KNBD_CACHE", "CARGO_TARGET_DIR"}}
    # The developer's proxies and settings for Helm must not apply.
    os.environ.clear()
    os.environ.update(cache, PATH=path, HOME=home)
    directory = pathlib.Path(home)
    try:
        SCENARIOS[scenario](Release(directory, nbdctl))
    except Exception:
        for log in sorted(directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n", flush=True)
        if "KUBECONFIG" in os.environ:
            for words in ["nodes,pods --output=wide", "events --field-selector=type=Warning"]:
                subprocess.run(["kubectl", "get", "-A", "--request-timeout=5s", *words.split()])
        raise


if __name__ == "__main__":
    main(*sys.argv[1:])
