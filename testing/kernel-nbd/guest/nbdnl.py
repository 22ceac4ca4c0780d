"""Attaches a device through netlink. Unlike nbd-client, it can replace a dead connection.

nbdnl.py connect DEVICE DEAD_TIMEOUT_S REQUEST_TIMEOUT_S
nbdnl.py monitor DEVICE      reconnects whenever the connection dies
nbdnl.py disconnect DEVICE

The variables NBD_HOST, NBD_PORT and NBD_EXPORT name the export.
"""

import os
import socket
import struct
import sys
import time

# From linux/netlink.h and linux/genetlink.h.
NETLINK_GENERIC, SOL_NETLINK, NETLINK_ADD_MEMBERSHIP = 16, 270, 1
NLM_F_REQUEST, NLM_F_ACK, NLMSG_ERROR = 1, 4, 2
NLA_F_NESTED, NLA_TYPE_MASK = 0x8000, 0x3FFF
GENL_ID_CTRL, CTRL_CMD_GETFAMILY = 16, 3
FAMILY_ID, FAMILY_NAME, MCAST_GROUPS, MCAST_GRP_ID = 1, 2, 7, 2
HEADER = struct.Struct("=IHHII")
GENERIC_HEADER = struct.Struct("=BBH")

# From linux/nbd-netlink.h.
CONNECT, DISCONNECT, RECONFIGURE, LINK_DEAD = 1, 2, 3, 4
INDEX, SIZE, BLOCK_SIZE, TIMEOUT, SERVER_FLAGS, SOCKETS, DEAD_TIMEOUT = 1, 2, 3, 4, 5, 7, 8
SOCK_ITEM, SOCK_FD = 1, 1

# From the NBD protocol.
FIXED_NEWSTYLE, NO_ZEROES = 1, 2
OPT_GO, REP_ACK, REP_INFO, REP_ERROR = 7, 1, 3, 0x80000000
INFO_EXPORT, INFO_BLOCK_SIZE = 0, 3


def attribute(kind: int, data: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(data), kind) + data + bytes(-len(data) % 4)


def u32(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=I", value))


def u64(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=Q", value))


def index(device: str) -> bytes:
    return u32(INDEX, int(device.removeprefix("/dev/nbd")))


def sockets(stream: socket.socket) -> bytes:
    item = attribute(SOCK_ITEM | NLA_F_NESTED, u32(SOCK_FD, stream.fileno()))
    return attribute(SOCKETS | NLA_F_NESTED, item)


def parse_attributes(data: bytes) -> dict[int, bytes]:
    attributes = {}
    while len(data) >= 4:
        length, kind = struct.unpack_from("=HH", data)
        attributes[kind & NLA_TYPE_MASK] = data[4:length]
        data = data[(length + 3) & ~3 :]
    return attributes


class Driver:
    """A netlink connection to the NBD driver."""

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_GENERIC)
        self.socket.bind((0, 0))
        self.sequence = 0
        self.family = GENL_ID_CTRL
        family = parse_attributes(self.call(CTRL_CMD_GETFAMILY, attribute(FAMILY_NAME, b"nbd\0")))
        (self.family,) = struct.unpack("=H", family[FAMILY_ID])
        (group,) = parse_attributes(family[MCAST_GROUPS]).values()
        (self.group,) = struct.unpack("=I", parse_attributes(group)[MCAST_GRP_ID])

    def call(self, command: int, attributes: bytes) -> bytes:
        """Returns the attributes of the reply."""
        self.sequence += 1
        body = GENERIC_HEADER.pack(command, 1, 0) + attributes
        flags = NLM_F_REQUEST | NLM_F_ACK
        header = HEADER.pack(HEADER.size + len(body), self.family, flags, self.sequence, 0)
        self.socket.send(header + body)
        reply = data = b""
        while True:
            data = data or self.socket.recv(65536)
            length, kind, _, sequence, _ = HEADER.unpack_from(data)
            message, data = data[HEADER.size : length], data[(length + 3) & ~3 :]
            if sequence != self.sequence:
                continue
            if kind == NLMSG_ERROR:
                if error := -struct.unpack_from("=i", message)[0]:
                    raise OSError(error, os.strerror(error))
                return reply
            reply = message[GENERIC_HEADER.size :]


def receive(stream: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        piece = stream.recv(length - len(data))
        if not piece:
            raise ConnectionError("the server closed the connection")
        data += piece
    return data


def dial() -> socket.socket:
    address = (os.environ["NBD_HOST"], int(os.environ["NBD_PORT"]))
    stream = socket.create_connection(address, timeout=10)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return stream


def negotiate(stream: socket.socket) -> dict[int, bytes]:
    """Opens the export, and returns the server's information by its type."""
    magic, flags = struct.unpack(">16sH", receive(stream, 18))
    if magic != b"NBDMAGICIHAVEOPT" or not flags & FIXED_NEWSTYLE:
        raise ConnectionError("not a fixed newstyle server")
    stream.sendall(struct.pack(">I", flags & (FIXED_NEWSTYLE | NO_ZEROES)))
    name = os.environ["NBD_EXPORT"].encode()
    option = struct.pack(">I", len(name)) + name + struct.pack(">HH", 1, INFO_BLOCK_SIZE)
    stream.sendall(b"IHAVEOPT" + struct.pack(">II", OPT_GO, len(option)) + option)
    information: dict[int, bytes] = {}
    while True:
        _, _, reply, length = struct.unpack(">QIII", receive(stream, 20))
        data = receive(stream, length)
        if reply == REP_ACK:
            stream.settimeout(None)
            return information
        if reply == REP_INFO:
            information[int.from_bytes(data[:2], "big")] = data[2:]
        elif reply & REP_ERROR:
            raise ConnectionError(f"server error {reply:#x}: {data.decode(errors='replace')}")


def connect(device: str, dead_timeout_s: int, request_timeout_s: int) -> None:
    with dial() as stream:
        information = negotiate(stream)
        size, flags = struct.unpack(">QH", information[INFO_EXPORT])
        block_size = max(int.from_bytes(information.get(INFO_BLOCK_SIZE, b"")[:4], "big"), 512)
        export = u64(SIZE, size) + u64(BLOCK_SIZE, block_size) + u64(SERVER_FLAGS, flags)
        timeouts = u64(TIMEOUT, request_timeout_s) + u64(DEAD_TIMEOUT, dead_timeout_s)
        Driver().call(CONNECT, index(device) + export + timeouts + sockets(stream))
    print(f"connected {device}: {size} bytes, flags {flags:#x}")


def reconnect(driver: Driver, device: str) -> None:
    started = time.monotonic()
    for attempt in range(1200):
        try:
            with dial() as stream:
                negotiate(stream)
                driver.call(RECONFIGURE, index(device) + sockets(stream))
        except OSError as error:
            if attempt % 20 == 0:
                print("   ", error, flush=True)
            time.sleep(0.25)
        else:
            print(f"reconnected after {time.monotonic() - started:.1f} s", flush=True)
            return


def monitor(device: str) -> None:
    driver = Driver()
    driver.socket.setsockopt(SOL_NETLINK, NETLINK_ADD_MEMBERSHIP, driver.group)
    print("monitoring", device, flush=True)
    while True:
        event = driver.socket.recv(65536)[HEADER.size :]
        if event and event[0] == LINK_DEAD:
            print("link dead", flush=True)
            reconnect(driver, device)


match sys.argv[1:]:
    case ["connect", device, dead_timeout_s, request_timeout_s]:
        connect(device, int(dead_timeout_s), int(request_timeout_s))
    case ["monitor", device]:
        monitor(device)
    case ["disconnect", device]:
        Driver().call(DISCONNECT, index(device))
    case _:
        sys.exit(__doc__)
