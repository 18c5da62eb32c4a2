"""Serves a cluster with MQTT and TLS listeners."""

import asyncio
import contextlib
import itertools
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from bench.common.servers import unused_port
from cluster.client import connect
from cluster.config import MqttSettings, TlsFiles
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.secrets import stored_secret
from cluster.wire.frames import VERSION, Hello
from tests.support.brokers.shells import LOOPBACK, sockets
from tests.support.mqtt.device import Device
from tests.support.users.certificates import Authority


def free_ports(count: int) -> list[int]:
    """Return free loopback ports, each followed by another free port for a second connection point."""
    pairs = iter(lambda: (unused_port(), unused_port()), None)
    return list(itertools.islice((port for port, following in pairs if following == port + 1), count))


@contextlib.asynccontextmanager
async def serving(mqtt: MqttSettings, users: UsersDocument | None = None, **sections: Any) -> AsyncIterator[None]:
    async with sockets(mqtt=mqtt, **sections) as cluster:
        if users is not None:
            await cluster.admin.users(encode(users))
            while (await cluster.admin.users())["waiting"]:
                await asyncio.sleep(0.01)
        try:
            yield
        finally:
            await Device.close_all()


def trusting(authority: Authority, own: tuple[Path, Path] | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=authority.file)
    if own is not None:
        context.load_cert_chain(*own)
    return context


def files_of(authority: Authority, name: str, **more: str) -> TlsFiles:
    certificate, key = map(str, authority.certificate(LOOPBACK, name=name))
    return TlsFiles(certificate=certificate, key=key, **more)


SECRET = "a-secret-that-is-long-enough-for-a-test"
USERS = UsersDocument(
    roles={"low": Role(receive="n < 10", publish="all")},
    users={"ann": User(role="low", secrets=(str(stored_secret(SECRET)),))},
)


async def leave_session(cluster, slot, **login):
    """Create the durable session of the client `lab` at this connection point."""
    async with connect(cluster.url(slot), **{"client_id": "lab", **login}, durable=True) as client:
        await client.subscribe("exists n")


def durable_hello(client_id="lab", **fields):
    return Hello(VERSION, client_id, 1, 100, durable=True, **fields)
