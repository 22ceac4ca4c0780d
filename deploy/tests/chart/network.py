"""Stands in for the pod network, for DNS and for kube-proxy.

Each pod gets a network namespace on one bridge. The addresses of all machines and Services belong
to the bridge itself. A hosts file replaces DNS.
"""

import contextlib
import pathlib
import random
import socket

from checks import Document, run
from checks.kubernetes import selects

from . import NAMESPACE, in_background, is_ready

BRIDGE = "10.1.0.1"


class Network:
    def __init__(self, directory: pathlib.Path) -> None:
        self.addresses = (f"10.1.0.{host}" for host in range(2, 255))
        # The addresses of the ready pods behind each address and port of a Service.
        self.endpoints: dict[tuple[str, int], list[str]] = {}
        self.hosts = directory / "hosts"
        self.hosts.touch()
        self.publish({}, {})
        run("mount", "--no-mtab", "--bind", self.hosts, "/etc/hosts")
        # For the names of network namespaces.
        run("mount", "--no-mtab", "-t", "tmpfs", "run", "/run")
        ip("link set lo up")
        ip("link add name pods address 02:00:00:00:00:01 up type bridge")
        add_address(BRIDGE)

    def add_pod(self) -> str:
        """Returns the address of a new network namespace, which is also its name."""
        address = next(self.addresses)
        ip(f"netns add {address}")
        ip(f"link add name v{address} up master pods type veth peer name eth0 netns {address}")
        for step in [f"address add {address}/16 dev eth0", "link set eth0 up", "link set lo up"]:
            ip(f"-netns {address} {step}")
        return address

    def publish(self, services: dict[str, Document], pods: dict[str, Document]) -> None:
        """Takes the Services by name, and the pods by address."""
        hosts = "127.0.0.1 localhost\n"
        for name, service in services.items():
            spec, targets = service["spec"], []
            if "selector" not in spec:
                continue
            ports = {port["port"] for port in spec["ports"]}
            for address, pod in pods.items():
                if selects(spec["selector"], pod["metadata"]["labels"]):
                    offered = pod["spec"]["containers"][0]["ports"]
                    assert ports <= {port["containerPort"] for port in offered}, name
                    if spec.get("publishNotReadyAddresses") or is_ready(pod):
                        targets.append(address)
            if spec["clusterIP"] != "None":
                for port in ports:
                    self.route((spec["clusterIP"], port), targets)
                targets = [spec["clusterIP"]]
            hosts += "".join(f"{it} {name} {name}.{NAMESPACE}.svc\n" for it in targets)
        # The file is mounted, so it cannot be replaced. No reader may find it empty.
        with self.hosts.open("r+") as file:
            file.write(hosts.ljust(4096, "\n"))

    def route(self, service: tuple[str, int], targets: list[str]) -> None:
        is_new = service not in self.endpoints
        self.endpoints[service] = targets
        if is_new:
            add_address(service[0])
            in_background(self.accept, socket.create_server(service))

    def accept(self, listener: socket.socket) -> None:
        while True:
            in_background(self.forward, listener.accept()[0])

    def forward(self, client: socket.socket) -> None:
        service = client.getsockname()
        with client, contextlib.suppress(OSError):
            if targets := self.endpoints[service]:
                with socket.create_connection((random.choice(targets), service[1])) as server:
                    join(client, server)


def join(client: socket.socket, server: socket.socket) -> None:
    replies = in_background(copy, server, client)
    copy(client, server)
    replies.join()


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def add_address(address: str) -> None:
    ip(f"address replace {address}/16 dev pods")


def ip(words: str) -> None:
    run("ip", *words.split())
