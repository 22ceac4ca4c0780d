"""Checks the compose files."""

import argparse
import itertools
import shutil
import subprocess

from . import DEPLOY, ROOT, Document, Skip, run


def check_compose(_arguments: argparse.Namespace) -> None:
    try:
        import yaml
    except ImportError as missing:
        raise Skip(f"needs the Python package {missing.name}") from missing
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
    overlays = sorted(DEPLOY.glob("compose.*.yaml"))
    profiles = {
        f"--profile={profile}"
        for file in [ROOT / "compose.yaml", *overlays]
        for service in yaml.safe_load(file.read_text())["services"].values()
        for profile in service.get("profiles", [])
    }
    for command, count in itertools.product(commands, range(len(overlays) + 1)):
        for chosen in itertools.permutations(overlays, count):
            files = [f"--file={file}" for file in ["compose.yaml", *chosen]]
            merged = yaml.safe_load(run(*command, *files, *profiles, "config"))
            check_dependencies(" ".join(files), merged["services"])
    print(f"accepted by {' and by '.join(' '.join(command) for command in commands)}")


def check_dependencies(files: str, services: dict[str, Document]) -> None:
    """Each profile that starts a service must start its dependencies.

    This rule covers all combinations of profiles. `config` of docker-compose 1.29 checks none.
    """
    for name, service in services.items():
        for dependency in service.get("depends_on", {}):
            if starting := services[dependency].get("profiles"):
                lacking = set(service.get("profiles", ["default"])) - set(starting)
                assert not lacking, f"{files}: {name} lacks {dependency} in {sorted(lacking)}"
