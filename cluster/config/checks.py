"""Configuration checks that go beyond the type and range of single values."""

import ipaddress
import re
from collections.abc import Iterator

from cluster.config.listeners import ListeningPort
from cluster.config.pipeline import pipeline_errors
from cluster.config.ports import MAIN_PORTS, port_collisions
from cluster.config.sections import MAX_SLOTS, SESSION_EXPIRES_S, Config
from cluster.config.sinks import SINKS_MAX, sink_errors
from cluster.errors import FilterError, RefusedError
from cluster.helpers.loopback import is_loopback
from cluster.messages import MAIN_LISTENER, SDK_LISTENER


def wrong_conditions(config: Config) -> Iterator[tuple[str, str]]:
    from cluster.conditions.chains import check_sources
    from cluster.conditions.definition import AREAS_TOTAL_BYTES, area_bytes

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
    if sum(map(area_bytes, known.values())) > AREAS_TOTAL_BYTES:
        largest = max(known.values(), key=area_bytes)
        yield largest.name, f"the zones and areas of all conditions take more than {AREAS_TOTAL_BYTES:,} bytes"
    for name in known if len(known) == len(config.conditions) else ():
        try:
            check_sources(known[name], known)
        except RefusedError as error:
            yield name, str(error)


def wrong_sinks(config: Config) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the path and the reason for each error in the sinks."""
    from cluster.conditions.recipients import parse_sink_filter
    from cluster.language.context import names_in
    from cluster.language.filter import read_filter
    from cluster.language.inputs import tree_inputs
    from cluster.language.replay_clauses import split_past
    from cluster.rules.spans import zone_named
    from cluster.rules.subscription import read_lifetime, read_subscription

    if len(config.sinks) > SINKS_MAX:
        yield ("sinks",), f"more than {SINKS_MAX} sinks"
    for name, sink in config.sinks.items():
        yield from ((("sinks", name, *path), reason) for path, reason in sink_errors(name, sink))
        text, path = sink.subscription, ("sinks", name, "filter")
        try:
            if names_in(text):
                raise FilterError("a sink's filter cannot have $names")
            read_filter(read_subscription(text, config.filter_limits)[0], config.filter_limits)
            past = split_past(text)[1]
            if (past is not None and past.before) or read_lifetime(text)[0] is not None:
                yield path, "a sink does not end, so it cannot have 'before' or 'lifetime'"
            if past is not None and config.output.path is None:
                yield path, "the past is stored only with output.path"
            tree, has_rule = parse_sink_filter(text)
            if sink.alertmanager is not None and (has_rule or past or "condition" not in tree_inputs(tree)):
                yield path, "must select conditions, as `exists condition` does, without a rule or 'since'"
            if sink.processes > 1 and has_rule:
                yield path, "a rule needs processes: 1; define a condition instead, and select its results"
            if sink.timezone is not None:
                path = ("sinks", name, "timezone")
                zone_named(sink.timezone)
        except FilterError as error:
            yield path, str(error)


def wrong_pipeline(config: Config) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the path and the reason for each error in the pipeline."""
    if config.pipeline is None:
        return
    from cluster.language.context import names_in
    from cluster.language.filter import read_filter
    from cluster.rules.subscription import read_subscription

    yield from ((("pipeline", *path), reason) for path, reason in pipeline_errors(config.pipeline))
    if config.output.path is None:
        yield ("output", "path"), "the pipeline reads the matched output, so this cannot be null"
    for name, table in config.pipeline.tables.items():
        for path, text in table.filters.items():
            try:
                if names_in(text) or read_subscription(text, config.filter_limits)[0].strip() != text.strip():
                    raise FilterError("needs a plain filter, without $names, `since` or a rule; `every` aggregates")
                read_filter(text, config.filter_limits)
            except FilterError as error:
                yield ("pipeline", "tables", name, *path), str(error)


def contradictions(config: Config, guarded: bool) -> Iterator[tuple[str, str]]:
    """Yield the key to change and the reason for each contradiction in the configuration.

    With `guarded`, also report ports that are exposed without TLS.
    """
    if config.layers.matchers * config.layers.matcher_copies > MAX_SLOTS:
        yield ("layers.matcher_copies", f"multiplied by layers.matchers, it gives more than {MAX_SLOTS} processes")
    last = config.client_port.port_of(config.mqtt.port or 0, config.layers.connection_points - 1)
    if config.mqtt.port and last > 65535:
        yield ("mqtt.port", f"connection point ports end at {last}, the limit is 65535")
    for key, port in config.ports.items():
        yield from _wrong_port(key, port, config, guarded)
    yield from _wrong_sharing(config)
    yield from _wrong_private(config) if config.folding.private else ()
    for key, reason in port_collisions(config, range(config.layers.connection_points)):
        if key not in MAIN_PORTS:  # checked at the start, because `--port` can still change them
            yield key, reason
    yield from _wrong_listeners(config)
    if config.ray.grow and config.ray.address is None:
        yield ("ray.grow", "needs ray.address, because a local Ray instance cannot add nodes")
    if config.ray.grow and config.autoscaler is None:
        yield ("ray.grow", "needs a scaling policy; name its file in `autoscaler`")
    if config.processes.placement == "shared" and config.ray.address is not None:
        yield ("processes.placement", "`shared` cannot be used with ray.address, where slices move between machines")
    yield from _wrong_network(config, guarded)
    if config.flow.publish_floor_bytes > config.flow.publish_window_bytes:
        yield ("flow.publish_floor_bytes", "above flow.publish_window_bytes")
    if config.durable.expires_s != SESSION_EXPIRES_S and config.durable.expires_s > config.durable.expires_s_max:
        yield ("durable.expires_s", "above durable.expires_s_max")
    yield from _wrong_output(config)
    if config.timing.role_lost_ms < 2 * config.timing.role_heartbeat_ms:
        yield ("timing.role_lost_ms", "below two heartbeats of timing.role_heartbeat_ms")


def _wrong_network(config: Config, guarded: bool) -> Iterator[tuple[str, str]]:
    """Check the lanes, the HTTP servers and their proxies, above all for traffic that others could read."""
    lanes = config.lanes
    if not lanes.port_numbers:
        yield ("lanes.ports", f"{lanes.ports!r} is not a range of ports, such as 7500-7599")
    if lanes.tls is not None and any(one.tls and one.tls.client_ca == lanes.tls.ca for one in config.ports.values()):
        yield ("lanes.tls.ca", "this CA also signs clients; `kittiwake tls new --lanes` creates a separate one")
    stays_local = config.ray.lane_host is not None and is_loopback(config.ray.lane_host)
    if guarded and config.ray.address is not None and lanes.tls is None and not lanes.insecure and not stays_local:
        yield (
            "lanes.tls",
            "readings and users would cross the network without TLS: set lanes.tls "
            '("kittiwake tls new --lanes" creates the files), or set lanes.insecure: true',
        )
    metrics = config.metrics
    if metrics.enabled and not is_loopback(metrics.host) and not metrics.token_file and not metrics.insecure:
        yield (
            "metrics.host",
            f"{metrics.host} is not loopback, so anyone on the network can read the metrics; "
            "set metrics.token_file, or metrics.insecure to true to accept that",
        )
    for key, server, tls in (("web", config.web, config.web_tls), ("ngsi", config.ngsi, config.ngsi.tls)):
        for name in ("client_ca", "client_crl"):
            if guarded and getattr(server.tls, name, None) is not None:
                yield (
                    f"{key}.tls.{name}",
                    "this port asks no client for a certificate; delete the key, and use logins",
                )
        if guarded and not is_loopback(server.host) and tls is None and server.insecure is None:
            yield (
                f"{key}.host",
                f"{server.host} is open to others and there is no TLS: set {key}.tls, "
                f"or set {key}.insecure: no-tls behind a proxy that terminates TLS",
            )
    for section in ("web", "ngsi", "client_port"):
        for proxy in getattr(config, section).proxies:
            try:
                ipaddress.ip_network(proxy, strict=False)
            except ValueError:
                yield (f"{section}.proxies", f"{proxy!r} is not an IP address or network, such as 10.0.0.0/8")


def _wrong_output(config: Config) -> Iterator[tuple[str, str]]:
    if config.output.all and config.output.path is None:
        yield ("output.all", "nothing is written without output.path")
    for key in ("endpoint", "region", "credentials_file"):
        if getattr(config.output, key) is not None and not (config.output.path or "").startswith("s3://"):
            yield (f"output.{key}", "has no effect unless output.path is an s3:// URI")
    if config.output.compact_to_bytes < config.output.compact_below_bytes:
        yield ("output.compact_to_bytes", "below output.compact_below_bytes")


def _wrong_private(config: Config) -> Iterator[tuple[str, str]]:
    from cluster.language.filter import parse

    for name, text in config.folding.private.items():
        try:
            parse(text)
        except FilterError as error:
            yield ("folding.private", f"{name}: {error}")


def _wrong_port(key: str, port: ListeningPort, config: Config, guarded: bool) -> Iterator[tuple[str, str]]:
    last = config.client_port.port_of(port.port, config.layers.connection_points - 1)
    if port.port and last > 65535:
        yield (f"{key}.port", f"connection point ports end at {last}, the limit is 65535")
    if guarded and port.needs_tls:
        accepted = "no-tls, or true for a port without users as well" if port.needs_users else "true"
        yield (
            f"{key}.host",
            f"{port.host} is open to others and there is no TLS: set {key}.tls "
            f'("kittiwake tls new HOST" creates a certificate), or set {key}.insecure: {accepted}',
        )
    if port.tls is not None and port.tls.client_crl is not None and port.tls.client_ca is None:
        yield (f"{key}.tls.client_crl", "needs client_ca")


def _wrong_listeners(config: Config) -> Iterator[tuple[str, str]]:
    names = {SDK_LISTENER: "client_port", MAIN_LISTENER: "mqtt.port"}
    for key, listener in config.mqtt_listeners.items():
        if names.setdefault(listener.label, key) != key:
            yield (f"{key}.name", f"{listener.label!r} is the name of {names[listener.label]}")
        if listener.client_certificates != "optional" and (listener.tls is None or listener.tls.client_ca is None):
            yield (f"{key}.client_certificates", f"{listener.client_certificates} needs tls.client_ca")
        if listener.ciphers is not None and listener.tls is None:
            yield (f"{key}.ciphers", "needs tls")


def _wrong_sharing(config: Config) -> Iterator[tuple[str, str]]:
    clients = config.client_port
    if clients.advertise is not None:
        found = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})", clients.advertise)
        if found is None or not 0 < int(found[2]) <= 65535:
            yield ("client_port.advertise", f"{clients.advertise!r} is not a HOST:PORT, such as broker.example:7400")
    if clients.is_shared:
        for key, port in (("client_port.port", clients.port), ("mqtt.port", config.mqtt.port)):
            if port == 0:
                yield (key, "0 picks a free port for each connection point, but shared ports need a fixed number")
    elif clients.ready_port is not None:
        yield ("client_port.ready_port", "needs client_port.shared or client_port.advertise")
