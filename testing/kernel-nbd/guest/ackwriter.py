"""Writes numbered records with fsync and logs each acknowledged one, or checks them.

ackwriter.py write DEVICE LOG OFFSET    runs until SIGTERM
ackwriter.py check DEVICE LOG OFFSET
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

SLOTS = 2048
RECORD_BYTES = 4096


def record(number: int) -> bytes:
    seed = hashlib.sha256(b"%d" % number).digest()
    return (b"%016d" % number + seed * 128)[:RECORD_BYTES]


def write(device: str, log: Path, offset: int) -> None:
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda received, _: signals.append(received))
    descriptor = os.open(device, os.O_RDWR)
    number, longest_s = 0, 0.0
    with log.open("w", buffering=1) as acknowledged:
        while not signals:
            started = time.monotonic()
            os.pwrite(descriptor, record(number), offset + number % SLOTS * RECORD_BYTES)
            os.fsync(descriptor)
            acknowledged.write(f"{number}\n")
            longest_s = max(longest_s, time.monotonic() - started)
            number += 1
    Path(f"{log}.stall").write_text(f"{longest_s:.1f}\n")


def check(device: str, log: Path, offset: int) -> None:
    acknowledged = [int(line) for line in log.read_text().splitlines()]
    if not acknowledged:
        sys.exit("no write was acknowledged")
    newest = {number % SLOTS: number for number in acknowledged}
    descriptor = os.open(device, os.O_RDONLY)
    wrong = 0
    for slot, number in sorted(newest.items()):
        found = os.pread(descriptor, RECORD_BYTES, offset + slot * RECORD_BYTES)
        # A later write may have reached the slot without an acknowledgement.
        if found != record(number) and found != record(number + SLOTS):
            wrong += 1
            print(f"record {number} at slot {slot}: found {found[:24]!r}")
    print(f"   {len(acknowledged)} acknowledged writes, {len(newest)} slots checked, {wrong} wrong")
    sys.exit(1 if wrong else 0)


match sys.argv[1:]:
    case ["write", device, log, offset]:
        write(device, Path(log), int(offset))
    case ["check", device, log, offset]:
        check(device, Path(log), int(offset))
    case _:
        sys.exit(__doc__)
