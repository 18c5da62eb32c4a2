"""Decides which conditions can be placed on gateways, and identifies them there.

The cluster keeps a placed report's state and publishes its results. A gateway only shortens the input
(`uplink/summaries.py`), so no state moves when a device changes its gateway.
"""

from cluster.conditions.definition import digest
from cluster.errors import RefusedError
from cluster.language.limits import WIDEST_LIMITS
from cluster.messages import Definition
from cluster.rules.parser import parse_rule
from cluster.rules.spans import Months

GATEWAYS_GAUGE, SUMMARISING_GAUGE = "condition_gateways:", "condition_summarising:"
"""Followed by a condition's name: the connected gateways that could feed it, and those of them that summarise."""


def check_place(definition: Definition) -> None:
    """Raise RefusedError if a condition is placed on gateways, but cannot be computed from their summaries."""
    if definition.is_placed and (reason := _obstacle(definition)):
        raise RefusedError(f"{definition.name!r} needs the place 'cluster', not 'gateways': {reason}", code="place")


def _obstacle(definition: Definition) -> str:
    query = parse_rule(definition.rule, WIDEST_LIMITS)
    if query.rule in ("when", "silent"):
        return "it is an alarm. To run an alarm on a gateway, add it to `conditions` in that edge's file"
    if query.rule != "show" or not isinstance(query.every, int | Months):
        return "gateways summarise only for a report with a period of time, such as 'show mean(x) every 15m late 1h'"
    if definition.of:
        return "with 'of', its input is computed in the cluster"
    if query.at is not None or query.ordered:
        return "'at' and 'ordered' need each single reading"
    if query.per is not None and query.per.device is not None:
        return "device(...) needs each reading's publisher; name the attributes in 'per'"
    if definition.past:
        return "'since' and 'warm' read the stored readings, and summaries are not stored"
    if query.lifetime is not None:
        return "its 'lifetime' could end while gateways still hold summaries"
    return "" if query.waits_for_gateways else "it lacks 'late', the longest wait for a gateway, such as 'late 1h'"


def report_id(client_id: str, generation: int) -> str:
    """Return the `PlacedReport.id` for a condition's session. The name would show a gateway who has defined it."""
    return digest(f"{generation} {client_id}".encode())[:16]
