"""Finds collisions between the ports that the connection points of a cluster listen on."""

from collections.abc import Collection, Iterator

from cluster.config.listeners import ALL_INTERFACES
from cluster.config.sections import Config

MQTT_PORT = 1883
MAIN_PORTS = ("client_port", "mqtt.port")
"""The keys under which `port_collisions` reports the SDK port and the main MQTT port."""
PORT_PER_SLOT = "connection point k listens on port + k, unless client_port.shared is true"


def _client_ports(config: Config) -> list[tuple[str, str, int]]:
    """Return the name, host and number of each fixed port that is configured for the connection points."""
    clients = config.client_port
    ports = [
        ("client_port", clients.host, clients.port),
        ("mqtt.port", clients.host, config.mqtt.port if config.mqtt.enabled else None),
        *((key, one.host, one.port) for key, one in config.mqtt_listeners.items()),
        ("client_port.ready_port", clients.host, clients.ready_port if clients.is_shared else None),
    ]
    return [(name, host, port) for name, host, port in ports if port]  # None is not opened, and 0 is any free port


def _metrics_ports(config: Config) -> list[tuple[str, str, int]]:
    metrics = config.metrics
    return [("metrics.port", metrics.host, metrics.port)] if metrics.enabled and config.ray.address is None else []


def why_unavailable(config: Config, host: str, port: int) -> str:
    """Return why a further connection point must not take this port for itself even if it is free, or ""."""
    for name, other_host, other in (*_client_ports(config), *_metrics_ports(config)):
        if port == other and _share_an_address(host, other_host):
            return f"is that of {name}"
    return "is above 65535" if port > 65535 else ""


def port_collisions(config: Config, slots: Collection[int]) -> Iterator[tuple[str, str]]:
    """Yield the key to change and the reason for each port that connection points with these slots could not open."""
    clients = config.client_port
    taken = [(name, host, {port}) for name, host, port in _metrics_ports(config)]
    for name, host, first in _client_ports(config):
        numbers = {clients.port_of(first, slot) for slot in slots}
        key = f"{name}.port" if name in config.mqtt_listeners else name
        for other, other_host, other_numbers in taken:
            if not numbers.isdisjoint(other_numbers) and _share_an_address(host, other_host):
                yield key, f"{other} uses the same port" + ("" if clients.is_shared else f"; {PORT_PER_SLOT}")
        taken.append((name, host, numbers))


def ports_of_slot_zero(config: Config, addresses: str, slot: int = 0) -> list[int]:
    """Return the fixed ports that depend on connection point 0 unless they are shared by default.

    Args:
        addresses: The `Join.client_addresses` of `slot`. They show whether it has fallen back to a free port.
    """
    bound = {address.rpartition(":")[2] for address in addresses.split()}
    main = [port for port in (config.client_port.port, config.mqtt.port or MQTT_PORT) if str(port + slot) in bound]
    ports = {*main, *(one.port for one in config.mqtt_listeners.values())} - {0}
    return [] if config.client_port.is_shared else sorted(ports)


def _share_an_address(one: str, other: str) -> bool:
    hosts = {one, other}
    if len(hosts) == 1 or ALL_INTERFACES in hosts or hosts in ({"localhost", "127.0.0.1"}, {"localhost", "::1"}):
        return True
    # A wildcard address covers all hosts of its own family. Only IPv6 addresses have a colon.
    return (":" in one) == (":" in other) and not hosts.isdisjoint(("0.0.0.0", "::"))
