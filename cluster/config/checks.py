"""Configuration checks that go beyond the type and range of single values."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from cluster.config.sections import MAX_SLOTS, Config
from cluster.errors import FilterError, RefusedError
from cluster.loopback import is_loopback


def wrong_conditions(config: Config) -> Iterator[tuple[str, str]]:
    from cluster.conditions.chains import check_sources

    most = config.folding.conditions
    if len(config.conditions) > most:
        yield list(config.conditions)[most], f"more than {most} conditions, the limit in folding.conditions"
        return
    known = {}
    for name in config.conditions:
        try:
            known[name] = config.definition(name)
        except (FilterError, RefusedError) as error:
            yield name, str(error)
    for name in known if len(known) == len(config.conditions) else ():
        try:
            check_sources(known[name], known)
        except RefusedError as error:
            yield name, str(error)


def contradictions(config: Config, guarded: bool) -> Iterator[tuple[str, str]]:
    """Yield (key to change, reason) for contradictory settings. With `guarded`, also for ports exposed without TLS."""
    if config.layers.matchers * config.layers.matcher_copies > MAX_SLOTS:
        yield ("layers.matcher_copies", f"multiplied by layers.matchers, it gives more than {MAX_SLOTS} processes")
    port = config.client_port
    last = port.port + config.layers.connection_points - 1
    if port.port and last > 65535:
        yield ("client_port.port", f"connection point ports end at {last}, the limit is 65535")
    last = (config.mqtt.port or 0) + config.layers.connection_points - 1
    if config.mqtt.port and last > 65535:
        yield ("mqtt.port", f"connection point ports end at {last}, the limit is 65535")
    if guarded and port.needs_tls:
        accepted = "no-tls, or true for a port without users as well" if port.needs_users else "true"
        yield (
            "client_port.host",
            f"{port.host} is open to others and there is no TLS: set client_port.tls "
            f'("kittiwake tls new HOST" creates a test certificate), or set client_port.insecure: {accepted}',
        )
    lanes = config.lanes
    if not lanes.port_numbers:
        yield ("lanes.ports", f"{lanes.ports!r} is not a range of ports, such as 7500-7599")
    if lanes.tls is not None and port.tls is not None and lanes.tls.ca == port.tls.client_ca:
        yield ("lanes.tls.ca", "this CA also signs clients; `kittiwake tls new --lanes` creates a separate one")
    metrics = config.metrics
    if metrics.enabled and not is_loopback(metrics.host) and not metrics.token_file and not metrics.insecure:
        yield (
            "metrics.host",
            f"{metrics.host} is not loopback, so anyone on the network can read the metrics; "
            "set metrics.token_file, or metrics.insecure to true to accept that",
        )
    if guarded and not is_loopback(config.web.host) and config.web_tls is None and config.web.insecure is None:
        yield (
            "web.host",
            f"{config.web.host} is open to others and there is no TLS: set web.tls, "
            "or set web.insecure: no-tls behind a proxy that terminates TLS",
        )
    for proxy in config.web.proxies:
        try:
            ipaddress.ip_network(proxy, strict=False)
        except ValueError:
            yield ("web.proxies", f"{proxy!r} is not an IP address or network, such as 10.0.0.0/8")
    if config.flow.publish_floor_bytes > config.flow.publish_window_bytes:
        yield ("flow.publish_floor_bytes", "above flow.publish_window_bytes")
    if config.durable.expires_s > config.durable.expires_s_max:
        yield ("durable.expires_s", "above durable.expires_s_max")
    if config.output.all and config.output.path is None:
        yield ("output.all", "nothing is written without output.path")
    if config.output.compact_to_bytes < config.output.compact_below_bytes:
        yield ("output.compact_to_bytes", "below output.compact_below_bytes")
    if config.timing.role_lost_ms < 2 * config.timing.role_heartbeat_ms:
        yield ("timing.role_lost_ms", "below two heartbeats of timing.role_heartbeat_ms")
