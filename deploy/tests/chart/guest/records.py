"""The application. It appends records to a raw device and to a file, also after an error.

The test gets a line for each record that was found or acknowledged, and for each error.
"""

import errno
import os
import signal
import socket
import threading
import time

RECORD_BYTES = 512
POD = os.environ["POD"]


def append(path: str) -> None:
    test = socket.create_connection(("host", 9821)).makefile("w")
    print(POD, path, file=test, flush=True)
    file, offset = os.open(path, os.O_RDWR | os.O_CREAT | os.O_SYNC), 0
    while record := os.pread(file, RECORD_BYTES, offset).strip(b"\0 "):
        print(record.decode(), file=test)
        offset += RECORD_BYTES
    while True:
        line = f"{POD} {offset}"
        try:
            offset += os.pwrite(file, line.encode().ljust(RECORD_BYTES), offset)
        except OSError as error:
            line = errno.errorcode[error.errno or 0]
        print(line, file=test, flush=True)
        time.sleep(0.5)


# The first process of a container ignores a signal that has no handler.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
threading.Thread(target=append, args=["/files/records"]).start()
append("/dev/data")
