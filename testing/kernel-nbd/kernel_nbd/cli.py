"""Runs a scenario against an NBD server, with the NBD driver of a Linux guest."""

import argparse
import functools
import os
import shlex
import signal
import sys
import time
from pathlib import Path

from . import engines, image, job
from .host import SOURCE, SetupError, UnsupportedHostError, check_support, say

EXIT_UNSUPPORTED = 77
EXIT_SETUP = 126

SCENARIOS = SOURCE / "scenarios"
ENGINES = ["auto", "kvm", "tcg", "uml"]


def assignment(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"no '=' in {text!r}")
    return name, value


def scenario_file(name: str) -> Path:
    for path in (Path(name), SCENARIOS / name):
        if path.is_file():
            return path
    raise argparse.ArgumentTypeError(f"no such scenario: {name}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="kernel-nbd", description=__doc__)
    parser.set_defaults(engine="auto")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("list", help="list the scenarios")
    commands.add_parser("qemu", help="print the command for QEMU, and unpack it if it is missing")
    commands.add_parser("libvirt", help="unpack libvirt and QEMU, and print their directory")
    prepare = commands.add_parser("prepare", help="fill the cache with all that a run needs")
    run = commands.add_parser("run", help="boot the guest and run one scenario")
    for command in (prepare, run):
        command.add_argument("--engine", choices=ENGINES, default=os.getenv("KNBD_ENGINE", "auto"))
        command.add_argument("--packages", default="", metavar="A,B", help="more Debian packages")
    run.add_argument("scenario", type=scenario_file, help="a name from `list`, or a bash script")
    run.add_argument("--port", type=int, default=10809, help="the server's port on 127.0.0.1")
    run.add_argument("--export", default="", help="the export name")
    run.add_argument("--smp", type=int, default=1, help="the number of CPUs; uml always has one")
    run.add_argument("--mem", type=int, default=1024, help="the guest's memory in MiB")
    run.add_argument("--timeout", type=int, default=900, help="the time limit in seconds")
    run.add_argument("--client-args", default="", help="more arguments for nbd-client")
    repeated = functools.partial(run.add_argument, action="append", default=[])
    repeated("--set", type=assignment, metavar="NAME=VALUE", help="set a variable of the scenario")
    repeated("--on-mark", type=assignment, metavar="NAME=COMMAND", help="run COMMAND at a mark")
    repeated("--file", metavar="SOURCE[:NAME]", help="copy SOURCE to /run/job/files/NAME")
    arguments = parser.parse_args()
    # argparse does not check defaults.
    if arguments.engine not in ENGINES:
        parser.error(f"KNBD_ENGINE must be one of {', '.join(ENGINES)}")
    return arguments


def run_scenario(machine: engines.Machine, arguments: argparse.Namespace) -> int:
    variables = {
        "NBD_HOST": "10.0.2.2",
        "NBD_PORT": str(arguments.port),
        "NBD_EXPORT": arguments.export,
        "NBD_ARGS": arguments.client_args,
        "VEC_MTU": str(machine.uml_mtu()),
        **dict(arguments.set),
    }
    started = time.monotonic()
    with engines.start(machine, job.pack(arguments.scenario, variables, arguments.file)) as guest:
        status = job.follow(guest, arguments.on_mark, arguments.timeout)
    seconds = time.monotonic() - started
    say(f"{arguments.scenario.name} with {machine.engine}: exit {status} after {seconds:.1f} s")
    return status


def main() -> int:
    arguments = parse_arguments()
    if arguments.command == "list":
        print("\n".join(sorted(path.name for path in SCENARIOS.iterdir())))
        return 0
    # Unwinding stops the guest and removes its files.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    # Only root has chroot and mkfs.ext4 in its PATH.
    os.environ["PATH"] += ":/usr/sbin"
    # The guest's user postgres must be able to read the files of the image.
    os.umask(0o022)
    try:
        check_support()
        if arguments.command == "qemu":
            print(shlex.join(engines.host_program("tcg")))
            return 0
        if arguments.command == "libvirt":
            print(engines.unpacked("libvirt", engines.LIBVIRT_PACKAGES + engines.QEMU_PACKAGES))
            return 0
        directory = image.prepare(arguments.packages.replace(",", " ").split())
        engine = engines.choose(arguments.engine, directory)
        engines.host_program(engine)
        if arguments.command == "prepare":
            return 0
        machine = engines.Machine(directory, engine, arguments.mem, arguments.smp)
        return run_scenario(machine, arguments)
    except UnsupportedHostError as error:
        say(str(error))
        return EXIT_UNSUPPORTED
    except (SetupError, OSError) as error:
        say(str(error))
        return EXIT_SETUP
