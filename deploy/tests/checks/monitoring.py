"""Checks the files for Prometheus and Grafana."""

import argparse
import json
import pathlib
import re
import tempfile
from collections.abc import Iterator

from . import DEPLOY, ROOT, Document, run, tool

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
# The labels of targets that tell the clusters of one Prometheus apart.
CLUSTER_LABELS = {"cluster", "namespace"}
AGGREGATIONS = "sum|min|max|avg|group|stddev|stdvar|count|count_values|bottomk|topk|quantile"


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
        # The CSI driver writes the text of its metric itself.
        names.update(re.findall(r"# TYPE (\w+) gauge", text))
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
    expression = re.sub(r"\$(cluster|namespace|shard|node)\b", ".*", expression)
    assert "$" not in expression, f"unknown variable: {expression}"
    return expression


def check_rule_separates_clusters(expression: str) -> None:
    advice = f"keep the labels {sorted(CLUSTER_LABELS)} with `by` and `on` in: {expression}"
    assert not re.search(rf"\b({AGGREGATIONS})\s*\(", expression), advice
    for labels in re.findall(r"\b(?:by|on)\s*\(([^)]*)\)", expression):
        assert CLUSTER_LABELS.issubset(re.findall(r"\w+", labels)), advice


def check_dashboard_shows_one_cluster(dashboard: Document) -> None:
    for location, expression in dashboard_expressions(dashboard):
        if location.removeprefix("variable ") in CLUSTER_LABELS:
            continue  # These variables list all clusters.
        for label in CLUSTER_LABELS:
            rest = metrics_in(re.sub(rf'\w+\{{[^}}]*{label}=~?"\${label}[^}}]*\}}', "", expression))
            assert not rest, f'{location}: add {label}="${label}" to {sorted(rest)}'


def check_monitoring(arguments: argparse.Namespace) -> None:
    promtool = tool("promtool", "prometheus")
    prometheus = DEPLOY / "prometheus"
    run(promtool, "check", "config", "prometheus.yml", cwd=prometheus)
    run(promtool, "check", "config", "--syntax-only", "prometheus-tls.yml", cwd=prometheus)

    def targets(name: str) -> list[str]:
        return re.findall(r"(?:job_name|targets): .*", (prometheus / name).read_text())

    assert targets("prometheus-tls.yml") == targets("prometheus.yml"), "the targets differ with TLS"
    run(promtool, "check", "rules", "alerts.yml", cwd=prometheus)
    test_files = ["alerts_test.yml", "alerts_minutes_test.yml"]
    run(promtool, "test", "rules", *test_files, cwd=prometheus)
    rules = (prometheus / "alerts.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)", rules)
    tests = "".join((prometheus / name).read_text() for name in test_files)
    # Some tests name a family of alerts by a pattern.
    patterns = re.findall(r'alertname(?:: |=~?")([\w.*]+)', tests)
    patterns += re.findall(r'alertname="(\w+)"', tests)
    for alert in alerts:
        assert any(re.fullmatch(p, alert) for p in patterns), (
            f"alerts_test.yml does not test {alert}"
        )

    uses = []
    for expression in re.findall(r"expr: (?:>-\n((?: {10,}.*\n)+)|(.*)\n)", rules):
        rule = " ".join("".join(expression).split())
        check_rule_separates_clusters(rule)
        uses.append(("alerts.yml", rule))
    for file in sorted((DEPLOY / "grafana/dashboards").glob("*.json")):
        dashboard = json.loads(file.read_text())
        identifiers = [panel["id"] for panel in dashboard["panels"]]
        assert len(identifiers) == len(set(identifiers)), f"{file.name}: duplicate panel id"
        check_dashboard_shows_one_cluster(dashboard)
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
