"""Fetches the requests for the driver's HTTP port, because nothing can connect to the guest."""

import contextlib
import select
import socket
import sys

while True:
    with socket.create_connection(("host", 9820)) as test, contextlib.suppress(OSError):
        test.recv(1, socket.MSG_PEEK)
        with socket.create_connection((sys.argv[1], 9819)) as driver:
            other = {test: driver, driver: test}
            while data := (source := select.select(other, [], [])[0][0]).recv(1 << 16):
                other[source].sendall(data)
