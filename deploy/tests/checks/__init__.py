"""The paths and helpers that all checks share."""

import pathlib
import shutil
import subprocess
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parents[3]
DEPLOY = ROOT / "deploy"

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
