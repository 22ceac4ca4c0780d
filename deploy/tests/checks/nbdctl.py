"""Checks that nbdctl finds the cluster from within each container."""

import argparse

from . import DEPLOY, ROOT, Document, Skip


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
