"""Marks the readings that could pass for a condition's result, in a sink that receives such results.

Any device can publish `condition`, `what` and `key`, but none can choose the publisher `condition/NAME`. An imitation
is delivered with a mark. Dropping it could lose the real alarm of a gateway whose role lacks `carry`, and a dead letter
would let any device make the cluster unhealthy.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from actors.services.sinks.messages import ALARM_RESULTS, IMITATION, renamed
from cluster.admin import Admin
from cluster.client import Notification
from cluster.errors import KittiwakeError
from cluster.users.names import INTERNAL_USER
from cluster.wire.results import (
    CLIENT_EVENTS,
    NAME_ATTRIBUTE,
    NOTE_ATTRIBUTE,
    PUBLISHER_PREFIX,
    SCOPE_ATTRIBUTE,
    SEVERITY_ATTRIBUTE,
    is_forwarded_result,
    reserved_names,
)

ASK_S, CACHED_S = 2.0, 5.0
"""How long a reading waits for the names of the conditions, and how long those are reused."""

_FIELDS = reserved_names("") | {NOTE_ATTRIBUTE}


class Imitations:
    """Checks one sink's notifications.

    Args:
        configured: The names of the conditions, until the coordinator has listed them.
        is_archive: Whether the sink stores readings. An imitation then keeps its attribute names, unless it names a
            defined condition, and could thus replace or end one of its alarms in a table or a topic.
    """

    def __init__(self, configured: Collection[str], admin: Callable[[], Awaitable[Admin]], is_archive: bool) -> None:
        self._conditions, self._fresh_until_s = configured, -math.inf
        self._admin = admin
        self._is_archive = is_archive

    async def mark(self, notifications: list[Notification]) -> None:
        for one in notifications:
            if _is_from_broker(one):
                continue
            name = one.attributes.get(NAME_ATTRIBUTE)
            is_defined = name is not None and (name == CLIENT_EVENTS or name in await self._defined())
            if is_defined or _looks_like_alarm(one.attributes):
                fields = _FIELDS if is_defined or not self._is_archive else ()
                one._decoded = renamed(one.attributes, fields) | {IMITATION: True}

    async def _defined(self) -> Collection[str]:
        if time.monotonic() >= self._fresh_until_s:
            with contextlib.suppress(KittiwakeError, TimeoutError):  # the coordinator is being replaced
                async with asyncio.timeout(ASK_S):
                    self._conditions = {one["name"] for one in await (await self._admin()).conditions()}
            self._fresh_until_s = time.monotonic() + CACHED_S
        return self._conditions


def _looks_like_alarm(attributes: Mapping[str, Any]) -> bool:
    """`condition`, `key` and `what` alone are no sign: a pallet's `condition: damaged` is an ordinary value."""
    what = str(attributes.get("what")).strip().lower()
    return what in ALARM_RESULTS or SEVERITY_ATTRIBUTE in attributes or NOTE_ATTRIBUTE in attributes


def _is_from_broker(one: Notification) -> bool:
    if not one.publisher or one.publisher.startswith(PUBLISHER_PREFIX):  # a rule's report has no publisher
        return True
    if SCOPE_ATTRIBUTE in one.attributes and one.publisher.startswith(f"{INTERNAL_USER}/"):
        return True  # this edge has received the result from upstream
    return is_forwarded_result(one.attributes)
