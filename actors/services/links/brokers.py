"""The brokers at the two ends of a link: clusters (`kittiwake://`), or other MQTT brokers (`mqtt://`)."""

import asyncio
import secrets
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from actors.broker.uplink.connection import Dialer, EndConnection
from cluster.client.address import SCHEME, TLS_SCHEME, join_address, parse_url, whole_url
from cluster.errors import ConfigError
from cluster.uplink.destination import PublishingDestination
from cluster.uplink.settings import BrokerSettings

MQTT_SCHEMES = {"mqtt://": (SCHEME, 1883), "mqtts://": (TLS_SCHEME, 8883)}
"""For each MQTT scheme, the cluster's scheme with the same transport, and the default port."""
POLL_S = 0.01


class LinkedBroker(NamedTuple):
    dialer: Dialer
    name: str
    """The first host and port of the address."""
    is_mqtt: bool


def broker_of(settings: BrokerSettings) -> LinkedBroker:
    """Check a broker's address and login. Raises ConfigError."""
    given = whole_url(settings.url)
    scheme, _, hosts = given.partition("//")
    scheme += "//"
    if scheme not in (SCHEME, TLS_SCHEME, *MQTT_SCHEMES):
        raise ConfigError(f"an address begins with {', '.join((SCHEME, TLS_SCHEME, *MQTT_SCHEMES))}, not with {scheme}")
    cluster_scheme, mqtt_port = MQTT_SCHEMES.get(scheme, (scheme, None))
    parts = hosts.removesuffix("/").split(",")
    if mqtt_port is not None:  # add the default port; the colons of an IPv6 address are inside brackets
        parts = [part if ":" in part.rpartition("]")[2] else f"{part}:{mqtt_port}" for part in parts]
    url = cluster_scheme + ",".join(parts)  # the Dialer accepts only a cluster's schemes
    try:
        dialer = Dialer.to(replace(settings, url=url))
    except ConfigError as error:
        mqtt_text = str(error).replace(SCHEME, "mqtt://").replace(TLS_SCHEME, "mqtts://")
        raise ConfigError(str(error) if mqtt_port is None else mqtt_text) from error
    dialer.name = given
    return LinkedBroker(dialer, join_address(*parse_url(url)[0]), mqtt_port is not None)


async def cluster_id(dialer: Dialer) -> str:
    """Log in to a cluster, however long that takes, and return its id. Raises KittiwakeError if it has none."""
    end = PublishingDestination(f"/link/{secrets.token_hex(8)}", asks_interest=False)
    posted: list[Callable[[], None]] = []
    connection = EndConnection(end, dialer, posted.append, lambda one: one.disconnected())
    connecting = asyncio.create_task(connection.run())
    try:
        while not end.is_open:
            await asyncio.sleep(POLL_S)
            while posted:
                posted.pop(0)()
            connection.tick()
            connection.flush()
    finally:
        connecting.cancel()
    return end.cluster
