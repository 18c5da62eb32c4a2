"""Marks the readings that could pass for a condition's result, in a sink that receives such results.

Any device can publish `condition`, `what` and `key`, but none can choose the publisher `condition/NAME`. An imitation
is delivered with those attributes renamed. Dropping it could lose the real alarm of a gateway whose role lacks `carry`,
and a dead letter would let any device make the cluster unhealthy.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Collection

from actors.sinks.messages import IMITATION, renamed
from cluster.admin import Admin
from cluster.client import Notification
from cluster.errors import KittiwakeError
from cluster.users.names import INTERNAL_USER
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    NOTE_ATTRIBUTE,
    PUBLISHER_PREFIX,
    RESULT_SIGNS,
    SCOPE_ATTRIBUTE,
    is_forwarded_result,
    reserved_names,
)

ASK_S, CACHED_S = 2.0, 5.0
"""How long a reading waits for the names of the conditions, and how long those are reused."""

_FIELDS = reserved_names("") | {NOTE_ATTRIBUTE}
_TELLING = RESULT_SIGNS - {NAME_ATTRIBUTE}


class Imitations:
    """Checks one sink's notifications. `configured` names the conditions until the coordinator has listed them."""

    def __init__(self, configured: Collection[str], admin: Callable[[], Awaitable[Admin]]) -> None:
        self._conditions, self._fresh_until_s = configured, -math.inf
        self._admin = admin

    async def mark(self, notifications: list[Notification]) -> None:
        for one in notifications:
            if not _is_from_broker(one) and await self._looks_like_result(one):
                one._decoded = renamed(one.attributes, _FIELDS) | {IMITATION: True}

    async def _looks_like_result(self, one: Notification) -> bool:
        attributes = one.attributes
        if not _TELLING.isdisjoint(attributes):
            return True
        # A weather station's `condition: rain` is an ordinary value.
        name = attributes.get(NAME_ATTRIBUTE)
        return name is not None and ("key" in attributes or name in await self._defined())

    async def _defined(self) -> Collection[str]:
        if time.monotonic() >= self._fresh_until_s:
            with contextlib.suppress(KittiwakeError, TimeoutError):  # the coordinator is being replaced
                async with asyncio.timeout(ASK_S):
                    self._conditions = {one["name"] for one in await (await self._admin()).conditions()}
            self._fresh_until_s = time.monotonic() + CACHED_S
        return self._conditions


def _is_from_broker(one: Notification) -> bool:
    if not one.publisher or one.publisher.startswith(PUBLISHER_PREFIX):  # a rule's report has no publisher
        return True
    if SCOPE_ATTRIBUTE in one.attributes and one.publisher.startswith(f"{INTERNAL_USER}/"):
        return True  # this edge has received the result from upstream
    return is_forwarded_result(one.attributes)
