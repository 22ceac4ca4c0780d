"""Checks the example configuration of keepalived."""

import argparse
import getpass
import pathlib
import tempfile

from . import DEPLOY, Skip, run, tool

# The flag of a network interface that supports multicast.
IFF_MULTICAST = 0x1000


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
