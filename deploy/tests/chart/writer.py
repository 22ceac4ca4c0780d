"""Stands in for an application and its block device, because the kernel may have no NBD driver.

A writer appends records to its volume. Like a device of the CSI driver, it has a writer ID with the
mark of its machine, resumes after a lost connection, and fails for good if that is refused.
"""

import contextlib
import pathlib
import secrets
import socket
import ssl
import struct
import threading

from . import NAMESPACE, in_background

HOST = f"nbd.{NAMESPACE}.svc"
VOLUME_BYTES, RECORD_BYTES = 4 << 20, 512
OPT_STARTTLS, OPT_GO = 5, 7
REP_ACK, REP_INFO, ERR_POLICY, ERR_TLS_REQD = 1, 3, 0x80000002, 0x80000005
CMD_READ, CMD_WRITE, CMD_DISC = 0, 1, 2


class Refused(Exception):
    """The arguments are the type of the server's reply, and its message."""


class Connection:
    def __init__(self, export: str, tls: pathlib.Path | None) -> None:
        self.socket = socket.create_connection((HOST, 10809), timeout=8)
        assert self.receive(18).startswith(b"NBDMAGICIHAVEOPT")
        self.socket.sendall(struct.pack(">I", 3))
        if tls:
            self.option(OPT_STARTTLS, b"")
            context = ssl.create_default_context(cafile=tls / "ca-cert.pem")
            context.load_cert_chain(tls / "client-cert.pem", tls / "client-key.pem")
            self.socket = context.wrap_socket(self.socket, server_hostname=HOST)
        self.option(OPT_GO, struct.pack(">I", len(export)) + export.encode() + bytes(2))

    def receive(self, length: int) -> bytes:
        data = bytearray()
        while len(data) < length:
            if not (part := self.socket.recv(length - len(data))):
                raise ConnectionResetError("the server has closed the connection")
            data += part
        return bytes(data)

    def option(self, option: int, data: bytes) -> None:
        self.socket.sendall(b"IHAVEOPT" + struct.pack(">II", option, len(data)) + data)
        reply = REP_INFO
        while reply == REP_INFO:
            reply, length = struct.unpack(">12xII", self.receive(20))
            message = self.receive(length)
        if reply != REP_ACK:
            raise Refused(reply, message)

    def request(self, command: int, offset: int = 0, length: int = 0, data: bytes = b"") -> None:
        header = struct.pack(">IHHQQI", 0x25609513, 0, command, 0, offset, length)
        self.socket.sendall(header + data)
        if command != CMD_DISC and (error := struct.unpack(">4xI8x", self.receive(16))[0]):
            # The protocol's ESHUTDOWN asks the client to connect again.
            raise ConnectionResetError() if error == 108 else Refused(error, "an I/O error")

    def records(self) -> list[bytes]:
        self.request(CMD_READ, 0, VOLUME_BYTES)
        data = self.receive(VOLUME_BYTES).rstrip(b"\0")
        return [data[at : at + RECORD_BYTES] for at in range(0, len(data), RECORD_BYTES)]


class Writer:
    def __init__(self, volume: str, machine: str, tls: pathlib.Path | None) -> None:
        self.volume, self.tls = volume, tls
        self.id = machine_mark(machine) + secrets.token_hex(10)
        # What the volume had at the start, and then each acknowledged write.
        self.records: list[bytes] = []
        self.is_attached = False
        self.failure: str | None = None
        self.stopping = threading.Event()
        self.thread = in_background(self.run)

    def run(self) -> None:
        while not self.failure and not self.stopping.wait(0.2):
            resume = ",resume" if self.is_attached else ""
            try:
                with contextlib.suppress(OSError):
                    self.append(Connection(f"{self.volume}@single:{self.id}{resume}", self.tls))
            except Refused as refusal:
                if resume and refusal.args[0] == ERR_POLICY:
                    self.failure = str(refusal)

    def append(self, connection: Connection) -> None:
        try:
            if not self.is_attached:
                self.records, self.is_attached = connection.records(), True
            while not self.stopping.wait(0.1):
                number = len(self.records)
                record = f"{self.id} {number}".encode().ljust(RECORD_BYTES)
                connection.request(CMD_WRITE, number * RECORD_BYTES, RECORD_BYTES, record)
                self.records.append(record)
            connection.request(CMD_DISC)
        except Refused as error:
            self.failure = str(error)


def machine_mark(machine: str) -> str:
    """The same as `nbd_api::device::machine_mark`, which must never change."""
    state = 0xCBF29CE484222325
    for byte in machine.encode():
        state = (state ^ byte) * 0x100000001B3 % (1 << 48)
    return f"{state:012x}"
