"""Recognises the notifications that start and end alarms, and looks up which of a sink's alarms are active."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from actors.broker.clients.admin_client import open_admin
from cluster.admin import Admin
from cluster.client import Client, Notification
from cluster.conditions import alarms
from cluster.conditions.recipients import parse_sink_filter, sink_subscription
from cluster.conditions.subjects import subject_of
from cluster.config import Config
from cluster.config.sinks import Sink
from cluster.errors import KittiwakeError
from cluster.helpers.turns import in_turns
from cluster.language.evaluate import evaluate
from cluster.language.inputs import tree_inputs
from cluster.language.printer import text_of
from cluster.wire.results import NAME_ATTRIBUTE, PUBLISHER_PREFIX, SEVERITIES, SHARED_PREFIX, with_severity

SEARCH_S = 30.0

_START_OF_KIND: Final = {kind: what for what, kind in alarms.STARTS.items()}


def condition_of(one: Notification) -> str | None:
    """Return the name of the condition that has published a notification, or None if no condition has.

    Any client can publish attributes such as `condition` and `what`, but none can use a condition's client id.
    """
    name = one.publisher.removeprefix(PUBLISHER_PREFIX)
    is_named = name != one.publisher and not name.startswith(SHARED_PREFIX)
    return name if is_named and one.attributes.get(NAME_ATTRIBUTE) == name else None


def effect_of(one: Notification) -> alarms.AlarmEffect:
    """Return a notification's `alarm_effect`. A sink's own rule repeats the reading, whose note does not count."""
    if (what := one.what) == "reading":
        return alarms.NO_EFFECT
    return alarms.alarm_effect(what, one.attributes if what in ("retired", "full") or condition_of(one) else None)


def alarm_of(one: Notification) -> str | None:
    """Return the `AlarmId` of a start or an end in the form that sinks store, or None for any other notification."""
    if (kind := _START_OF_KIND.get(effect_of(one).kind)) is None:
        return None
    return repr((one.publisher if one.publisher.startswith(PUBLISHER_PREFIX) else "", kind, one.per))


class AlarmSource:
    """Asks the cluster about one sink's alarms. Methods raise KittiwakeError.

    Args:
        connect: Returns a new client with the sink's login, and without its durable session.
    """

    def __init__(self, config: Config, settings: Sink, connect: Callable[[], Client]) -> None:
        self._config = config
        self._connect = connect
        self._admin: Admin | None = None
        self._filter, self.has_rule = parse_sink_filter(settings.filter)
        self.subject = subject_of(sink_subscription(settings.filter)) if self.has_rule else ()
        self.selects_alarms = self.has_rule or NAME_ATTRIBUTE in tree_inputs(self._filter)
        self.misses_ends = False
        """Whether only `active` can show that an alarm has ended."""
        if settings.user or tree_inputs(self._filter) - {NAME_ATTRIBUTE}:
            self.expect_missing_ends()  # a filter or permission such as `temp > 20` selects a start but not its end

    def expect_missing_ends(self) -> None:
        self.misses_ends = not self.has_rule  # `active` does not list the alarms of the sink's own rule

    def selects_other_severity(self, result: dict[str, Any]) -> bool:
        """Return whether the filter would also select a result if it had some other severity, or none."""
        others = (with_severity(result, one) for one in ("", *SEVERITIES))
        return any(evaluate(self._filter, one) for one in others if one != result)

    async def admin(self) -> Admin:
        self._admin = self._admin or await asyncio.to_thread(open_admin, self._config)
        return self._admin

    async def active(self) -> dict[str, Notification]:
        """Return the starts of the conditions' active alarms that the sink selects, by `alarm_of`."""
        return await self._retained(f"({text_of(self._filter)}) and what in {tuple(alarms.STARTS)}")

    async def ends(self) -> dict[str, Notification]:
        """Return the retained ends of the conditions' alarms, whether or not the sink selects them."""
        return await self._retained(f"{NAME_ATTRIBUTE} is string and what in {tuple(alarms.ENDS)}")

    async def _retained(self, text: str) -> dict[str, Notification]:
        try:
            async with asyncio.timeout(SEARCH_S), self._connect() as client:
                subscription = await client.subscribe(text, policy="disconnect", initial="valid", wakes=False)
                return {name: one async for one in in_turns(await subscription.caught_up()) if (name := alarm_of(one))}
        except TimeoutError:
            raise KittiwakeError(f"the cluster has not listed the active alarms within {SEARCH_S:g} s") from None
