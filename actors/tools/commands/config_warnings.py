"""Finds what a valid configuration asks for but can never get, for `config check` and the start of a broker."""

import contextlib
import sys
from collections.abc import Collection, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from actors.broker.clients.admin_client import open_admin
from actors.broker.listener.certificate_files import read_trust
from actors.broker.process.extras import missing_extra
from cluster.conditions.recipients import sink_hints
from cluster.config import ClientLimits, Config
from cluster.config.sections import SESSION_BYTES
from cluster.config.sinks import DESTINATIONS, Sink
from cluster.errors import KittiwakeError
from cluster.health.verdict import MEMORY, MEMORY_ADVICE, OPEN_FILES_ADVICE
from cluster.helpers.quantities import size_text
from cluster.helpers.resources import usable_memory
from cluster.language.limits import WIDEST_LIMITS
from cluster.rules.hints import subscription_hints
from cluster.rules.subscription import read_subscription
from cluster.uplink.privacy.settings import ALL, NONE

if TYPE_CHECKING:
    from actors.broker.edge.site import LocalUplink

FEW_CONNECTIONS = 10_000
"""An open-file limit that allows fewer connections is reported even if the configuration asks for no number."""


def config_warnings(site: LocalUplink, defined: Collection[str] = ()) -> list[str]:
    """Return the warnings, each with its key. `defined` names the conditions that were defined at run time."""
    config = site.config
    found = (*_of_filters(site, defined), *_of_pipeline(config), *_of_extras(config), *_of_open_files(config))
    found += (*_of_memory(config), *_of_quotas(config), *_of_placement(config))
    found += (*_of_client_trust(config),)
    return [f"{key}: {warning}" for key, warning in found]


async def start_warnings(site: LocalUplink) -> list[str]:
    """Return the warnings for a broker that has started, which knows the conditions that were defined earlier."""
    defined = []
    if site.config.sinks or site.config.conditions:
        with contextlib.suppress(KittiwakeError):
            defined = [one["name"] for one in await open_admin(site.config).conditions()]
    return config_warnings(site, defined)


def _of_client_trust(config: Config) -> Iterator[tuple[str, str]]:
    for key, port in config.ports.items():
        with contextlib.suppress(KittiwakeError):  # an unusable file is an error, or on another machine
            for text in read_trust(port.tls, f"{key}.tls").lockouts() if port.tls else ():
                setting, _, cause = text.partition(": ")
                yield setting, f"{cause}, so its clients cannot connect"


def _of_placement(config: Config) -> Iterator[tuple[str, str]]:
    if config.processes.placement == "shared" and config.autoscaler is not None:
        from autoscaler.policy_file import load_policy

        with contextlib.suppress(KittiwakeError):  # an invalid policy is reported where it is used
            if (workers := load_policy(config.autoscaler).layers.worker) and workers.max_replicas > 1:
                yield "processes.placement", "`shared` allows one process, so the policy can add no worker; use auto"


def _of_quotas(config: Config) -> Iterator[tuple[str, str]]:
    """Warn only for sinks with `block`. A small quota is harmless with other policies, such as that of MQTT."""
    blocking = ", ".join(name for name, sink in config.sinks.items() if sink.policy == "block")
    for key in ("queue_messages", "queue_bytes") if blocking else ():
        if getattr(config.durable, key) < getattr(config.flow, key):
            risk = f"the queues of the sinks {blocking} can exceed it, and drop the excess if their reader stays away"
            yield f"durable.{key}", f"is below flow.{key}, so {risk}; raise it, or lower flow.{key}"


def _of_filters(site: LocalUplink, defined: Collection[str]) -> Iterator[tuple[str, str]]:
    config, privacy = site.config, site.rules.settings
    filters = {f"sinks.{name}.filter": sink.subscription for name, sink in config.sinks.items()}
    definitions = [config.definition(name) for name in config.conditions]
    filters |= {f"conditions.{one.name}": f"{one.filter} then {one.rule}" for one in definitions}
    for name, sink in config.sinks.items():
        yield from ((f"sinks.{name}.filter", hint) for hint in sink_hints(sink.filter, definitions))
        yield from _of_templates(name, sink)
    for key in () if privacy is None else ("readings", "never", "raw"):
        if getattr(privacy, key) not in (ALL, NONE, None):
            filters[f"privacy.{key}"] = getattr(privacy, key)
    for name, table in () if config.pipeline is None else config.pipeline.tables.items():
        filters |= {".".join(("pipeline.tables", name, *path)): text for path, text in table.filters.items()}
    for key, text in filters.items():
        yield from ((key, hint) for hint in subscription_hints(text, {*config.conditions, *defined}))
    for text in site.settings.down.filters:  # they select among upstream's conditions, which are not known here
        yield from (("down", hint) for hint in subscription_hints(text))


def _of_templates(name: str, sink: Sink) -> Iterator[tuple[str, str]]:
    rule = read_subscription(sink.subscription, WIDEST_LIMITS)[1]
    if rule and (rule.when or rule.silent) and not (rule.per and rule.per.parts):
        for setting in ("text", "title", "key"):
            if "{key}" in (getattr(getattr(sink, sink.kind), setting, None) or "").replace("{{", ""):
                hint = "with `per all`, an alarm has no {key}; write {reading.key} for the reading's attribute"
                yield f"sinks.{name}.{sink.kind}.{setting}", hint


def _of_pipeline(config: Config) -> Iterator[tuple[str, str]]:
    if (pipeline := config.pipeline) is None:
        return
    if config.output.path is not None and not config.output.all:
        yield "output.all", "it is false, so the pipeline's tables get only the readings that match a subscription"
    if pipeline.postgres is not None and not any(table.every for table in pipeline.tables.values()):
        yield "pipeline.postgres", "it receives only aggregates, and no table has `every`, such as every: [1h, 1d]"
    if config.is_detached and pipeline.supervised and "://" not in pipeline.to:
        yield "pipeline.to", "the pipeline moves with the coordinator, so all machines must share this folder"
    if config.output_folder is not None and Path(pipeline.to).is_relative_to(config.output_folder):
        yield "pipeline.to", "it is inside output.path, where other readers would take the tables for segments"


def _of_open_files(config: Config) -> Iterator[tuple[str, str]]:
    if config.ray.address is not None or sys.platform == "win32":
        return  # the connection points have the limit of the Ray nodes, and warn when they near it
    from actors.broker.listener.open_files import possible_connections

    wanted = config.client_limits.connections
    possible = possible_connections(wanted)
    if possible < (FEW_CONNECTIONS if wanted == ClientLimits().connections else wanted):
        yield "client_limits.connections", f"the open-file limit allows only {possible:,}; {OPEN_FILES_ADVICE}"


def _of_memory(config: Config) -> Iterator[tuple[str, str]]:
    budgets = config.durable.total_bytes + config.flow.spare_bytes + config.folding.bytes + config.valid.bytes
    total = config.layers.connection_points * (budgets + config.durable.session_limit[0] * SESSION_BYTES)
    if config.ray.address is None and total > (usable := usable_memory()[0]):
        yield "memory", f"the budgets allow {size_text(total)}, but {MEMORY} is {size_text(usable)}; {MEMORY_ADVICE}"


def _of_extras(config: Config) -> Iterator[tuple[str, str]]:
    needed = {f"sinks.{name}": DESTINATIONS[sink.kind][:2] for name, sink in config.sinks.items() if sink.enabled}
    if config.store.url is not None:
        needed["store.url"] = DESTINATIONS["postgres"][:2]
    if config.output.path is not None:
        needed["output.path"] = "web", ("pyarrow",)
    if (pipeline := config.pipeline) is not None and pipeline.supervised:
        needed["pipeline"] = "spark", ("pyspark", "deltalake")
        if (pipeline.spark or "").startswith("sc://"):
            needed["pipeline.spark"] = "connect", ("grpc",)
        if pipeline.postgres is not None:
            needed["pipeline.postgres"] = DESTINATIONS["postgres"][:2]
    for key, (extra, modules) in needed.items():
        if missing := next((module for module in modules if find_spec(module) is None), None):
            yield key, missing_extra("this", extra, missing)
