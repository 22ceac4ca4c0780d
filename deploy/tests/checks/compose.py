"""Checks the compose files."""

import argparse
import shutil
import subprocess

from . import Skip, run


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
