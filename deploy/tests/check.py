#!/usr/bin/env python3
"""Checks the files under deploy/ with the tools that know their formats.

    python3 deploy/tests/check.py                       # all checks whose tools are installed
    python3 deploy/tests/check.py monitoring compose    # only these
    python3 deploy/tests/check.py --metrics SCRAPE...   # take metric names from saved scrapes

The last line is "N passed, N failed, N skipped"; the exit code is 0 if nothing failed. If a tool is
missing, the script skips the check and prints what to install.

| check | needs | what it shows |
| --- | --- | --- |
| monitoring | promtool (Debian: prometheus) | the scrape configuration, the alert rules and their tests; each expression of the dashboard parses; rules and dashboard name only metrics that exist |
| compose | docker-compose 1.29 or compose v2 | each compose file is accepted, with and without its profiles |
| kubernetes | Python packages kubernetes-validate and PyYAML | each manifest fits the schema of each Kubernetes version named here, strictly; labels, ports, names and shards are consistent |
| kubernetes-tls | kubectl, and the same Python packages | the overlay builds and fits the schemas; each pod uses the Secret with its own name |
| nbdctl | Python package PyYAML | in each container, the variables of nbdctl name the control API and an NBD server |
| systemd | systemd-analyze (Debian: systemd) | the units are valid |
| keepalived | keepalived | the example configuration is valid |
"""  # noqa: E501 (table rows cannot be wrapped)

import argparse
import getpass
import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"

# The oldest version that supports StatefulSet ordinals, and a newer one.
KUBERNETES_VERSIONS = ["1.31", "1.33"]

# The flag of a network interface that supports multicast.
IFF_MULTICAST = 0x1000

# A mapping from a YAML or JSON file.
Document = dict[str, Any]


class Skip(Exception):
    """The check cannot run on this machine."""


def tool(name: str, package: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise Skip(f"needs {name} (Debian: {package})")
    return path


def run(*command: str | pathlib.Path, cwd: pathlib.Path = ROOT) -> str:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=120)
    if result.returncode != 0:
        words = " ".join(str(word) for word in command)
        raise AssertionError(f"{words}\n{result.stdout}{result.stderr}".rstrip())
    return result.stdout


# --- monitoring ---------------------------------------------------------------------------------

# PromQL keywords. Functions and aggregations are recognized by their parentheses instead.
PROMQL_KEYWORDS = {
    "by",
    "without",
    "on",
    "ignoring",
    "group_left",
    "group_right",
    "and",
    "or",
    "unless",
    "bool",
    "offset",
    "inf",
    "nan",
}
# Metrics that Prometheus itself generates.
PROMETHEUS_METRICS = {"up", "ALERTS"}


def metrics_in(expression: str) -> set[str]:
    """The names of the metrics that a PromQL expression reads."""
    text = re.sub(r'"(?:[^"\\]|\\.)*"', "", expression)
    text = re.sub(r"\{[^}]*\}|\[[^\]]*\]", "", text)
    text = re.sub(r"\b(by|without|on|ignoring|group_left|group_right)\s*\([^)]*\)", "", text)
    names = re.findall(r"(?<![\w.:$])([A-Za-z_:][\w:]*)\b(?!\s*\()", text)
    return {name for name in names if name.lower() not in PROMQL_KEYWORDS}


def metrics_in_source() -> set[str]:
    """The names that the code registers: `counter!("name"`, `gauge!(..`, `histogram!(..`."""
    names = set()
    for file in ROOT.glob("crates/*/src/**/*.rs"):
        text = file.read_text().split("#[cfg(test)]\nmod tests {")[0]
        for kind, name in re.findall(r'\b(counter|gauge|histogram)!\(\s*"(\w+)"', text):
            names.add(name)
            if kind == "histogram":
                names.update(name + suffix for suffix in ("_bucket", "_sum", "_count"))
    return names


def metrics_in_scrapes(files: list[str]) -> set[str]:
    names = set()
    for file in files:
        for line in pathlib.Path(file).read_text().splitlines():
            if match := re.match(r"([A-Za-z_:][\w:]*)[{ ]", line):
                names.add(match.group(1))
    return names


def dashboard_expressions(dashboard: Document) -> Iterator[tuple[str, str]]:
    """Yields the location and the text of each expression."""
    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            yield panel["title"], target["expr"]
    for annotation in dashboard["annotations"]["list"]:
        yield annotation["name"], annotation["expr"]
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            match = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]["query"])
            assert match, f"variable {variable['name']}: {variable['query']}"
            yield f"variable {variable['name']}", f"group by ({match.group(2)}) ({match.group(1)})"


def expand_variables(expression: str) -> str:
    expression = expression.replace("$__rate_interval", "1m")
    expression = re.sub(r"\$(shard|node)\b", ".*", expression)
    assert "$" not in expression, f"unknown variable: {expression}"
    return expression


def check_monitoring(arguments: argparse.Namespace) -> None:
    promtool = tool("promtool", "prometheus")
    prometheus = DEPLOY / "prometheus"
    run(promtool, "check", "config", "prometheus.yml", cwd=prometheus)
    run(promtool, "check", "config", "--syntax-only", "prometheus-tls.yml", cwd=prometheus)

    def targets(name: str) -> list[str]:
        return re.findall(r"(?:job_name|targets): .*", (prometheus / name).read_text())

    assert targets("prometheus-tls.yml") == targets("prometheus.yml"), "the targets differ with TLS"
    run(promtool, "check", "rules", "alerts.yml", cwd=prometheus)
    run(promtool, "test", "rules", "alerts_test.yml", cwd=prometheus)
    rules = (prometheus / "alerts.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)", rules)
    tests = (prometheus / "alerts_test.yml").read_text()
    # Some tests name a family of alerts by a pattern.
    patterns = re.findall(r'alertname(?:: |=~?")([\w.*]+)', tests)
    patterns += re.findall(r'alertname="(\w+)"', tests)
    for alert in alerts:
        assert any(re.fullmatch(p, alert) for p in patterns), (
            f"alerts_test.yml does not test {alert}"
        )

    uses = []
    for expression in re.findall(r"expr: (?:>-\n((?: {10,}.*\n)+)|(.*)\n)", rules):
        uses.append(("alerts.yml", " ".join("".join(expression).split())))
    for file in sorted((DEPLOY / "grafana/dashboards").glob("*.json")):
        dashboard = json.loads(file.read_text())
        identifiers = [panel["id"] for panel in dashboard["panels"]]
        assert len(identifiers) == len(set(identifiers)), f"{file.name}: duplicate panel id"
        uses += [
            (f"{file.name}: {location}", expand_variables(expression))
            for location, expression in dashboard_expressions(dashboard)
        ]
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as temporary:
        recorded = [
            {"record": f"dashboard:{number}", "expr": expression}
            for number, (_, expression) in enumerate(uses)
        ]
        json.dump({"groups": [{"name": "dashboard", "rules": recorded}]}, temporary)
        temporary.flush()
        run(promtool, "check", "rules", "--lint=none", temporary.name)

    exported = metrics_in_scrapes(arguments.metrics) if arguments.metrics else metrics_in_source()
    wanted = set(re.findall(r"^(\w+)", (DEPLOY / "tests/wanted_metrics.txt").read_text(), re.M))
    assert not wanted & exported, f"remove from wanted_metrics.txt: {sorted(wanted & exported)}"
    histograms = {name + suffix for name in wanted for suffix in ("_bucket", "_sum", "_count")}
    known = exported | wanted | histograms | PROMETHEUS_METRICS
    for location, expression in uses:
        unknown = metrics_in(expression) - known
        assert not unknown, f"{location} names {sorted(unknown)}, which no process exports"
    print(f"{len(alerts)} alerts, {len(uses)} expressions; not exported: {len(wanted)} metrics")


# --- compose ------------------------------------------------------------------------------------


def check_compose(_arguments: argparse.Namespace) -> None:
    commands = []
    if shutil.which("docker-compose"):
        commands.append(["docker-compose"])
    if (
        shutil.which("docker")
        and subprocess.run(
            ["docker", "compose", "version"], capture_output=True, check=False
        ).returncode
        == 0
    ):
        commands.append(["docker", "compose"])
    if not commands:
        raise Skip("needs docker-compose, or docker with compose v2")
    offline = ["-f", "compose.yaml", "-f", "deploy/compose.offline.yaml"]
    for command in commands:
        run(*command, "config", "--quiet")
        run(*command, "--profile", "dashboard", "config", "--quiet")
        run(*command, *offline, "config", "--quiet")
        run(*command, "-f", "compose.yaml", "-f", "deploy/compose.tls.yaml", "config", "--quiet")
    print(f"accepted by {' and by '.join(' '.join(command) for command in commands)}")


# --- kubernetes ---------------------------------------------------------------------------------


def name_of(document: Document) -> str:
    return str(document["metadata"]["name"])


def template(workload: Document) -> Document:
    return dict(workload["spec"]["template"])


def selects(selector: dict[str, str], labels: dict[str, str]) -> bool:
    return selector.items() <= labels.items()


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


# --- nbdctl -------------------------------------------------------------------------------------


def check_nbdctl(_arguments: argparse.Namespace) -> None:
    try:
        import yaml
    except ImportError as missing:
        raise Skip(f"needs the Python package {missing.name}") from missing
    check_nbdctl_in_compose(yaml.safe_load((ROOT / "compose.yaml").read_text())["services"])
    files = (DEPLOY / "kubernetes").glob("*.yaml")
    check_nbdctl_in_kubernetes([o for file in files for o in yaml.safe_load_all(file.read_text())])
    print("all containers name the control API and an NBD server")


def check_nbdctl_in_compose(services: dict[str, Document]) -> None:
    control = services["nbd-control"]
    api_port = control["environment"]["NBD_CONTROL_HTTP"].split(":")[1]
    assert "nbd-control" in control["environment"]["NBD_CONTROL_ALLOWED_HOSTS"]
    ours = {name: s for name, s in services.items() if s["image"] == control["image"]}
    for name, service in ours.items():
        assert service["environment"].get("NBDCTL_SERVER") == f"http://nbd-control:{api_port}", name
        host, port = service["environment"]["NBDCTL_NBD"].split(":")
        nbd = service if host == "127.0.0.1" else ours[host]
        assert nbd is not control and port == "10809", f"{name}: NBDCTL_NBD is no NBD server"
        for server in (control, nbd):
            assert set(service["networks"]) & set(server["networks"]), f"{name}: no common network"


def check_nbdctl_in_kubernetes(objects: list[Document]) -> None:
    def of_kind(*kinds: str) -> dict[str, Document]:
        return {o["metadata"]["name"]: o for o in objects if o["kind"] in kinds}

    def ports(name: str) -> dict[str, int]:
        return {p["name"]: p["port"] for p in of_kind("Service")[name]["spec"]["ports"]}

    config = of_kind("ConfigMap")["cinderblock"]["data"]
    api = f"http://nbd-control:{ports('nbd-control')['http']}"
    assert config["NBDCTL_SERVER"] == api.removesuffix(":80"), "NBDCTL_SERVER"
    assert config["NBDCTL_NBD"] == f"nbd:{ports('nbd')['nbd']}", "NBDCTL_NBD"
    for name, workload in of_kind("StatefulSet", "Deployment").items():
        for container in workload["spec"]["template"]["spec"]["containers"]:
            assert {"configMapRef": {"name": "cinderblock"}} in container["envFrom"], name


# --- systemd ------------------------------------------------------------------------------------


def check_systemd(_arguments: argparse.Namespace) -> None:
    analyze = tool("systemd-analyze", "systemd")
    units = sorted((DEPLOY / "systemd").glob("*.service"))
    assert units, "no units"
    with tempfile.TemporaryDirectory() as temporary:
        # systemd-analyze needs existing programs, and an instance name for each template.
        for unit in units:
            text = unit.read_text().replace("/usr/bin/nbd", f"{temporary}/nbd")
            if "AmbientCapabilities=CAP_" in text:
                assert "PrivateUsers=yes" not in text, (
                    f"{unit.name}: its capabilities have no effect"
                )
            name = unit.name.replace("@.", "@nbd-1-1.")
            (pathlib.Path(temporary) / name).write_text(text)
        for program in ("nbd-replica", "nbd-lb", "nbd-control", "nbd-attach", "nbdctl"):
            path = pathlib.Path(temporary) / program
            path.write_text("#!/bin/sh\n")
            path.chmod(0o755)
        names = [unit.name.replace("@.", "@nbd-1-1.") for unit in units]
        result = subprocess.run(
            [analyze, "verify", "--man=no", *names],
            cwd=temporary,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        # Ignore errors in the machine's other units.
        ours = [line for line in (result.stdout + result.stderr).splitlines() if "nbd-" in line]
        assert not ours, "\n".join(ours)
    print(f"{len(units)} units are valid")


def check_keepalived(_arguments: argparse.Namespace) -> None:
    keepalived = tool("keepalived", "keepalived")
    text = (DEPLOY / "keepalived" / "keepalived.conf").read_text()
    # keepalived needs an existing program, user and interface.
    flags = sorted(pathlib.Path("/sys/class/net").glob("*/flags"))
    interfaces = [path.parent.name for path in flags if int(path.read_text(), 16) & IFF_MULTICAST]
    if not interfaces:
        raise Skip("needs a network interface with multicast")
    user = f"script_user {getpass.getuser()}"
    text = text.replace("/usr/bin/nbdctl", "/bin/true").replace("script_user cinderblock", user)
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text.replace("interface eth0", f"interface {interfaces[0]}"))
        file.flush()
        run(keepalived, "--config-test", "--use-file", file.name)
    print("the example is valid")


CHECKS: dict[str, Callable[[argparse.Namespace], None]] = {
    "monitoring": check_monitoring,
    "compose": check_compose,
    "kubernetes": check_kubernetes,
    "kubernetes-tls": check_kubernetes_tls,
    "nbdctl": check_nbdctl,
    "systemd": check_systemd,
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
