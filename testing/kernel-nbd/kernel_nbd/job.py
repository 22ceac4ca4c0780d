"""Packs a scenario for the guest, and follows it on the guest's console.

The guest prints `@@MARK NAME` to ask for an action, and waits for `@@ACK NAME STATUS`. Its last
message is `@@EXIT STATUS`.
"""

import io
import os
import re
import select
import shlex
import subprocess
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO

from .host import SOURCE, say

EXIT_TIMEOUT = 124
EXIT_NO_STATUS = 125

POLL_S = 0.5
HALT_S = 15


def pack(scenario: Path, variables: dict[str, str], files: list[str]) -> bytes:
    """Returns the tar archive that becomes /run/job. Each of `files` is SOURCE or SOURCE:NAME."""
    assignments = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    contents = {"scenario": scenario.read_bytes(), "env": assignments.encode()}
    contents |= {path.name: path.read_bytes() for path in SOURCE.glob("guest/*") if path.is_file()}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, data in contents.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(data), 0o755, int(time.time())
            archive.addfile(member, io.BytesIO(data))
        for file in files:
            source, _, name = file.partition(":")
            archive.add(source, f"files/{name or Path(source).name}")
    return buffer.getvalue()


def follow(guest: subprocess.Popen[bytes], hooks: list[tuple[str, str]], timeout_s: int) -> int:
    """Prints the console, runs the hooks of each mark, and returns the scenario's exit status."""
    try:
        for line in console_lines(guest, time.monotonic() + timeout_s):
            print(line, flush=True)
            # A kernel message may share the line.
            if mark := re.search(r"@@MARK ([\w.-]+)", line):
                arguments = (mark[1], hooks, guest.stdin)
                threading.Thread(target=answer_mark, args=arguments, daemon=True).start()
            elif status := re.search(r"@@EXIT (\d+)", line):
                with suppress(subprocess.TimeoutExpired):
                    guest.wait(HALT_S)
                return int(status[1])
    except TimeoutError:
        say(f"no end after {timeout_s} s, stopping the guest")
        return EXIT_TIMEOUT
    say("the guest ended without a status")
    return EXIT_NO_STATUS


def console_lines(guest: subprocess.Popen[bytes], deadline: float) -> Iterator[str]:
    assert guest.stdout
    rest = b""
    while True:
        if time.monotonic() > deadline:
            raise TimeoutError
        # Children of a dead guest can keep the pipe open.
        has_ended = guest.poll() is not None
        if select.select([guest.stdout], [], [], POLL_S)[0]:
            data = guest.stdout.read(65536)
            if not data:
                break
            *lines, rest = (rest + data).split(b"\n")
            yield from (line.decode(errors="replace").rstrip("\r") for line in lines)
        elif has_ended:
            break
    yield rest.decode(errors="replace")


def answer_mark(mark: str, hooks: list[tuple[str, str]], console: IO[bytes]) -> None:
    status = 0
    environment = dict(os.environ, KNBD_MARK=mark)
    for name, command in hooks:
        if name in (mark, "*"):
            code = subprocess.call(command, shell=True, env=environment, stdin=subprocess.DEVNULL)
            status = code or status
    if status:
        say(f"hook {mark}: exit {status}")
    # The guest may have ended meanwhile.
    with suppress(OSError, ValueError):
        console.write(f"@@ACK {mark} {status}\n".encode())
