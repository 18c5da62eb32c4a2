"""Clusters with shared ports, and the real HAProxy with the shipped configuration in front of them."""

import asyncio
import contextlib
import re
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec

from bench.common.servers import find_program, serving, unused_port
from cluster.config import ClientPort, Config, Layers, MqttSettings
from cluster.messages import CONNECTION_POINT, Peer
from cluster.users.document import UsersDocument, encode
from tests.support.brokers.shells import LOOPBACK, PATIENT, Sockets
from tests.support.manual import ROOT
from tests.support.mqtt.device import Device
from tests.support.waiting import until

MACHINES = ("127.0.0.11", "127.0.0.12", "127.0.0.13")


def unused_ports(count: int) -> list[int]:
    return [unused_port() for _ in range(count)]


async def ask_ready(port: int, host: str = LOOPBACK, request: bytes = b"GET /ready HTTP/1.0") -> tuple[int, str]:
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(request + b"\r\n\r\n")
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), body.decode().strip()


class SharedCluster(Sockets):
    """A cluster with shared ports. With `apart`, connection point k listens on MACHINES[k], as on its own machine."""

    apart = False

    async def _start_role(self, peer: Peer, incarnation: int, client_address: str) -> None:
        if self.apart and peer.layer == CONNECTION_POINT:
            port = msgspec.structs.replace(self.config.client_port, host=MACHINES[peer.slot])
            self.config = msgspec.structs.replace(self.config, client_port=port)
        await super()._start_role(peer, incarnation, client_address)
        if self.apart and peer.layer == CONNECTION_POINT:  # sockets cannot be passed between machines
            self.shells[peer].clients.moving.close()
            self.shells[peer].clients.moving = None

    def point(self, slot: int) -> Any:
        return self.roles[Peer(CONNECTION_POINT, slot)].machine

    def url(self, slot: int) -> str:
        return f"kittiwake://{MACHINES[slot]}:{self.config.client_port.port}"

    def addresses(self) -> set[str]:
        """Return the addresses of the clients that are logged in."""
        points = [self.point(peer.slot) for peer in self.roles if peer.layer == CONNECTION_POINT]
        return {one.address for point in points for one in point.parts.table.connections.values() if one.session}

    async def set_users(self, users: UsersDocument) -> None:
        await self.admin.users(encode(users))
        while (await self.admin.users())["waiting"]:
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def shared_cluster(
    points: int = 2, *, apart: bool = False, port: dict[str, Any] | None = None, **sections: Any
) -> AsyncIterator[SharedCluster]:
    sdk, mqtt, ready = unused_ports(3)
    sections = {"timing": PATIENT, "mqtt": MqttSettings(port=mqtt), **sections}
    clients = ClientPort(**{"port": sdk, "shared": True, "ready_port": ready, **(port or {})})
    with tempfile.TemporaryDirectory() as directory:
        config = Config(
            data_directory=directory, layers=Layers(connection_points=points), client_port=clients, **sections
        )
        cluster = SharedCluster(config, Path(directory))
        cluster.apart = apart
        try:
            await cluster.start()
            await until(
                lambda: all(cluster.shells[Peer(CONNECTION_POINT, k)].clients.acceptor.is_open for k in range(points))
            )
            yield cluster
        finally:
            await Device.close_all()
            await cluster.close()
    assert cluster.failures == []


@contextlib.contextmanager
def haproxy(config: Config, sdk: int, mqtt: int, folder: Path, *, send: str = "send-proxy-v2") -> Iterator[None]:
    """Run configs/haproxy.cfg with the addresses of MACHINES, listening on the ports `sdk` and `mqtt`."""
    text = (ROOT / "configs/haproxy.cfg").read_text(encoding="utf-8")
    for old, new in {
        "bind :7400": f"bind {LOOPBACK}:{sdk}",
        "bind :8883": f"bind {LOOPBACK}:{mqtt}",
        r"10\.0\.0\.(1\d):7400": rf"127.0.0.\1:{config.client_port.port}",
        r"10\.0\.0\.(1\d):8883": rf"127.0.0.\1:{config.mqtt.port}",
        "port 7401": f"port {config.client_port.ready_port}",
        "maxconn 100000": "maxconn 200",
        "lua-load /etc/haproxy/": f"lua-load {ROOT}/configs/",
        "send-proxy-v2": send,
    }.items():
        text, count = re.subn(old, new, text)
        assert count, old
    (folder / "haproxy.cfg").write_text(text, encoding="utf-8")
    with serving([find_program("haproxy"), "-db", "-f", folder / "haproxy.cfg"], (LOOPBACK, sdk)):
        yield
