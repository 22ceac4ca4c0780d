#!/usr/bin/env python3
"""Checks the files under deploy/ with the tools that know their formats.

    python3 deploy/tests/check.py                       # all checks whose tools are installed
    python3 deploy/tests/check.py monitoring compose    # only these
    python3 deploy/tests/check.py --metrics SCRAPE...   # take metric names from saved scrapes

The last line is "N passed, N failed, N skipped"; the exit code is 0 if nothing failed. If a tool is
missing, the script skips the check and prints what to install.

| check | needs | what it shows |
| --- | --- | --- |
| monitoring | promtool (Debian: prometheus) | the scrape configuration, the alert rules and their tests; each expression of the dashboard parses; rules and dashboard name only metrics that exist, and keep clusters apart |
| compose | docker-compose 1.29 or compose v2, and PyYAML | each combination of compose files and profiles is valid |
| kubernetes | Python packages kubernetes-validate and PyYAML | each manifest fits the schema of each Kubernetes version named here, strictly; labels, ports, names and shards are consistent; a deletion keeps the data, and an update the majority |
| kubernetes-tls | kubectl, and the same Python packages | the overlay builds and fits the schemas; each pod uses the Secret with its own name |
| nbdctl | Python package PyYAML | in each container, the variables of nbdctl name the control API and an NBD server |
| systemd | systemd-analyze (Debian: systemd) | the units are valid, and hide no file in /proc that the service reads |
| fstab | systemd | each documented line for /etc/fstab waits longer than nbd-volume@ |
| keepalived | keepalived | the example configuration is valid |
"""  # noqa: E501 (table rows cannot be wrapped)

import argparse
import sys
from collections.abc import Callable

from checks import Skip
from checks.compose import check_compose
from checks.fstab import check_fstab
from checks.keepalived import check_keepalived
from checks.kubernetes import check_kubernetes, check_kubernetes_tls
from checks.monitoring import check_monitoring
from checks.nbdctl import check_nbdctl
from checks.systemd import check_systemd

CHECKS: dict[str, Callable[[argparse.Namespace], None]] = {
    "monitoring": check_monitoring,
    "compose": check_compose,
    "kubernetes": check_kubernetes,
    "kubernetes-tls": check_kubernetes_tls,
    "nbdctl": check_nbdctl,
    "systemd": check_systemd,
    "fstab": check_fstab,
    "keepalived": check_keepalived,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("checks", nargs="*", metavar="CHECK", help=", ".join(CHECKS))
    parser.add_argument("--metrics", nargs="+", metavar="SCRAPE", help="saved output of /metrics")
    arguments = parser.parse_args()
    if unknown := set(arguments.checks) - CHECKS.keys():
        parser.error(f"no such check: {', '.join(sorted(unknown))}")
    counts = {"passed": 0, "failed": 0, "skipped": 0}
    for name in arguments.checks or CHECKS:
        print(f"{name}: ", end="", flush=True)
        try:
            CHECKS[name](arguments)
            counts["passed"] += 1
        except Skip as reason:
            print(f"SKIPPED: {reason}")
            counts["skipped"] += 1
        except Exception as error:  # any error fails only this check
            print(f"FAILED: {type(error).__name__}: {error}")
            counts["failed"] += 1
    print(", ".join(f"{count} {result}" for result, count in counts.items()))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
