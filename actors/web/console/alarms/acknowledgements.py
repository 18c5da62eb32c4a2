"""Stores who has acknowledged an alarm, when, and with which note."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from actors.web.console.alarms.records import FRESH_S, RecordId, RecordStore
from actors.web.console.sharing import SharedAnswers
from actors.web.portal.alarm_log import Activation, AlarmResult, Occurrence
from cluster.conditions.definition import UNRESTRICTED
from cluster.helpers.turns import in_turns

WHAT: Final = "acknowledged"
KEPT_S_MIN = 60.0
"""A younger record is never deleted, because the list of active alarms may not have its alarm yet."""
DELETED_MAX: Final = 100
"""How many more records one request may delete than it adds."""


class Acknowledgement(NamedTuple):
    activation: Activation
    by: str
    at_s: float
    scope: str
    """Identifies what the acknowledging user may receive (`scope_of`)."""
    note: str = ""
    occurrence: Occurrence | None = None
    """None in the records of releases up to 0.16, which are found by `activation`."""


Records = dict[Activation | Occurrence, dict[RecordId, Acknowledgement]]


def visible(records: Records, start: AlarmResult, scope: str) -> Acknowledgement | None:
    """Return the first acknowledgement of an alarm that a user with this scope may see.

    Several tenants can receive one alarm, such as a public one, and must not learn of each other.
    """
    of_alarm = records.get(start.occurrence, {}) | records.get(start.activation, {})
    if not of_alarm:
        return None
    seen = (one for one in of_alarm.values() if scope == UNRESTRICTED or one.scope in (scope, UNRESTRICTED))
    return min(seen, key=lambda one: one.at_s, default=None)


class Acknowledgements:
    """Reads and writes the acknowledgements of all users. Methods raise KittiwakeError."""

    def __init__(self, store: RecordStore, answers: SharedAnswers) -> None:
        self._store = store
        self._answers = answers
        self._adding = asyncio.Lock()

    async def records(self) -> Records:
        return await self._answers.get(WHAT, self._load, FRESH_S)

    async def add(
        self, starts: list[AlarmResult], by: str, scope: str, note: str, known: Iterable[AlarmResult] | None
    ) -> int:
        """Acknowledge the alarms of which the user sees no acknowledgement yet, and return their number.

        Args:
            known: The active and the past alarms of all users, if available. The records of other alarms are deleted.
        """
        async with self._adding:
            now_s, records = time.time(), await self._load()
            new = {
                (one.occurrence, scope): Acknowledgement(one.activation, by, now_s, scope, note, one.occurrence)
                async for one in in_turns(starts)
                if visible(records, one, scope) is None
            }
            unused = {} if known is None else records
            async for start in in_turns(known or ()):
                unused.pop(start.occurrence, None)
                unused.pop(start.activation, None)
            orphans = (pair for of_alarm in unused.values() for pair in of_alarm.items())
            old = [record_id for record_id, one in orphans if now_s - one.at_s >= KEPT_S_MIN]
            try:
                await self._store.write(WHAT, new, old[: len(new) + DELETED_MAX])
            finally:
                self._answers.discard(WHAT)
            return len(new)

    async def _load(self) -> Records:
        records: Records = {}
        async for record_id, one in in_turns((await self._store.load(WHAT, Acknowledgement)).items()):
            records.setdefault(one.occurrence or one.activation, {})[record_id] = one
        return records
