"""Writes files.tar.gz with the program of a release: python3 make.py PATH/nbdctl

See README.md. The expected content comes from a model in this script, not from the program.
"""

import pathlib
import socket
import struct
import subprocess
import sys
import tempfile
import time
import urllib.request

KIB = 1024
NODES = ["nbd-1-1", "nbd-1-2", "nbd-1-3"]
LOG_OPTIONS = [
    "--log-segment-bytes=4MiB",
    "--log-bytes-max=24MiB",
    "--checkpoint-log-bytes=4MiB",
    "--log-retention-bytes=4MiB",
]
READ, WRITE, DISCONNECT, TRIM, WRITE_ZEROES = 0, 1, 2, 4, 6
NO_HOLE = 2


class Client:
    """An NBD client that applies each mutation to the model of its volume too."""

    def __init__(self, port: int, name: str, model: bytearray) -> None:
        self.name, self.model = name, model
        self.stream = socket.create_connection(("127.0.0.1", port)).makefile("rwb")
        self.stream.read(18)
        self.stream.write(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, len(name.encode())))
        self.stream.write(name.encode())
        self.stream.flush()
        assert struct.unpack(">QH", self.stream.read(10))[0] == len(model)

    def send(
        self, kind: int, offset: int, length: int, payload: bytes = b"", flags: int = 0
    ) -> None:
        self.stream.write(struct.pack(">IHHQQI", 0x25609513, flags, kind, 1, offset, length))
        self.stream.write(payload)
        self.stream.flush()

    def request(
        self, kind: int, offset: int, length: int, payload: bytes = b"", flags: int = 0
    ) -> None:
        self.send(kind, offset, length, payload, flags)
        assert struct.unpack(">IIQ", self.stream.read(16))[1] == 0

    def write(self, offset: int, length: int, tag: str) -> None:
        # Each 512 bytes differ from all others, and still compress well.
        starts = range(offset, offset + length, 512)
        pieces = (f"{self.name} {tag} {at}".encode().ljust(512, tag[:1].encode()) for at in starts)
        data = b"".join(pieces)[:length]
        self.request(WRITE, offset, length, data)
        self.model[offset : offset + length] = data

    def clear(self, kind: int, offset: int, length: int, flags: int = 0) -> None:
        self.request(kind, offset, length, flags=flags)
        self.model[offset : offset + length] = bytes(length)

    def close(self) -> None:
        self.send(DISCONNECT, 0, 0)
        self.stream.read()

    def check(self) -> None:
        self.request(READ, 0, len(self.model))
        assert self.stream.read(len(self.model)) == self.model


class Cluster:
    """Three replicas, a load balancer and a control API."""

    def __init__(self, program: pathlib.Path, directory: pathlib.Path) -> None:
        self.program, self.directory = program, directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.models: dict[str, bytearray] = {}
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(12)]
        ports = [listener.getsockname()[1] for listener in listeners]
        for listener in listeners:
            listener.close()
        self.nbd, self.balancer_http, self.api = ports[9:]
        self.http = {node: ports[3 * index + 2] for index, node in enumerate(NODES)}
        text = 'name = "golden"\n'
        for index, node in enumerate(NODES):
            text += f'[[nodes]]\nname = "{node}"\n'
            for key, port in zip(["nbd", "grpc", "http"], ports[3 * index :], strict=False):
                text += f'{key} = "127.0.0.1:{port}"\n'
        (directory / "cluster.toml").write_text(f"{text}[[shards]]\nreplicas = {NODES}\n")

    def spawn(self, name: str, service: str, *options: str) -> None:
        command = [service, "--cluster=cluster.toml", *options]
        self.processes[name] = subprocess.Popen(
            command, executable=self.program, cwd=self.directory, stderr=subprocess.DEVNULL
        )

    def spawn_replica(self, node: str) -> None:
        self.spawn(node, "nbd-replica", f"--node={node}", f"--data-dir={node}", *LOG_OPTIONS)

    def start(self) -> None:
        for node in NODES:
            self.spawn_replica(node)
        address = "127.0.0.1:{}".format
        balancer = [f"--nbd={address(self.nbd)}", f"--http={address(self.balancer_http)}"]
        self.spawn("lb", "nbd-lb", *balancer)
        self.spawn("control", "nbd-control", f"--http={address(self.api)}")
        for port in [*self.http.values(), self.balancer_http, self.api]:
            wait_for(port, "/readyz")

    def nbdctl(self, *arguments: str) -> bytes:
        server = f"--server=http://127.0.0.1:{self.api}"
        command = [str(self.program), server, "-o", "json", *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout

    def create(self, name: str, size: int, *options: str) -> Client:
        self.nbdctl("volume", "create", name, f"--size={size}", *options)
        self.models[name] = bytearray(size)
        return self.attach(name)

    def attach(self, name: str) -> Client:
        return Client(self.nbd, name, self.models[name])

    def delete(self, name: str) -> None:
        self.nbdctl("volume", "rm", "--yes", "--force", name)
        del self.models[name]

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


def wait_for(port: int, path: str) -> bytes:
    for _ in range(600):
        try:
            return bytes(urllib.request.urlopen(f"http://127.0.0.1:{port}{path}").read())
        except OSError:
            time.sleep(0.1)
    sys.exit(f"{path} at port {port} does not succeed")


def fill(cluster: Cluster) -> list[Client]:
    """Returns the clients that stay attached."""
    plain = cluster.create("plain", 1024 * KIB)
    plain.write(0, 200 * KIB, "first")
    plain.write(300_001, 9_999, "unaligned")
    plain.clear(TRIM, 60 * KIB, 72 * KIB)
    plain.clear(WRITE_ZEROES, 512 * KIB, 8 * KIB, NO_HOLE)
    labels = ["--label=team=a", "--label=tier=gold", "--description=höhe ≥ 1", "--key=once"]
    labelled = cluster.create("labelled", 256 * KIB, *labels)
    labelled.write(192 * KIB, 64 * KIB, "first")
    labelled.close()
    for name in ["deleted early", "deleted late"]:
        cluster.create(name, 128 * KIB).write(0, 68 * KIB, "first")
    cluster.delete("deleted early")
    cluster.nbdctl("node", "cordon", "nbd-1-3")

    # A replica writes a checkpoint when it stops. All later changes are only in its log.
    wait_for(cluster.http["nbd-1-1"], "/health")
    cluster.processes["nbd-1-1"].terminate()
    assert cluster.processes["nbd-1-1"].wait() == 0
    cluster.spawn_replica("nbd-1-1")
    wait_for(cluster.http["nbd-1-1"], "/health")

    plain.write(4 * KIB, 8 * KIB, "second")
    plain.write(20_000, 777, "part of a block")
    plain.write(700 * KIB, 70 * KIB, "second")
    plain.clear(TRIM, 188 * KIB, 68 * KIB)
    plain.clear(WRITE_ZEROES, 33_333, 10_000)
    cluster.nbdctl("volume", "set", "labelled", "--label=tier=silver", "--label=zone=2")
    cluster.nbdctl("volume", "grow", "labelled", "384KiB")
    cluster.models["labelled"].extend(bytes(128 * KIB))
    labelled = cluster.attach("labelled")
    labelled.write(250 * KIB, 12 * KIB, "past the old end")
    cluster.delete("deleted late")
    late = cluster.create("Straße ü", 64 * KIB + 512)
    late.write(63 * KIB, 1536, "last bytes")
    for client in [plain, labelled, late]:
        client.check()
    late.close()
    return [plain, labelled]


def main() -> None:
    archive = pathlib.Path(__file__).resolve().with_name("files.tar.gz")
    with tempfile.TemporaryDirectory() as temporary:
        directory = pathlib.Path(temporary)
        cluster = Cluster(pathlib.Path(sys.argv[1]).resolve(), directory)
        try:
            cluster.start()
            attached = fill(cluster)
            print(wait_for(cluster.http["nbd-1-1"], "/health").decode())
            for kind in ["volume", "session"]:
                print(cluster.nbdctl(kind, "list").decode())
        finally:
            cluster.kill()
        del attached
        (directory / "expected").mkdir()
        for name, model in cluster.models.items():
            (directory / "expected" / name).write_bytes(model)
        options = ["--sparse", "--hole-detection=raw", "--sort=name", "--owner=0", "--group=0"]
        tar = ["tar", *options, "-I", "gzip -9", "-cf", str(archive), "nbd-1-1", "expected"]
        subprocess.run(tar, cwd=directory, check=True)


main()
