"""Stores who has acknowledged an alarm, when, and with which note."""

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from actors.services.web.console.alarms.records import FRESH_S, RecordId, RecordStore
from actors.services.web.console.sharing import SharedAnswers
from actors.services.web.portal.alarm_log import Activation, AlarmResult
from cluster.conditions.alarms import KEY_CHARACTERS, Occurrence, severity_rank
from cluster.conditions.definition import UNRESTRICTED
from cluster.helpers.turns import in_turns
from cluster.wire.results import SEVERITY_ATTRIBUTE

WHAT: Final = "acknowledged"
KEPT_S_MIN = 60.0
"""A younger record is never deleted, because the list of active alarms may not have its alarm yet."""
DELETED_MAX: Final = 100
"""How many more records one request may delete than it adds."""

PrintedOccurrence = tuple[str, str, float]
"""The condition, the printed key and the `since` of an alarm."""


class Acknowledgement(NamedTuple):
    activation: Activation
    by: str
    at_s: float
    scope: str
    """Identifies what the acknowledging user may receive (`scope_of`)."""
    note: str = ""
    printed: PrintedOccurrence | None = None
    """Finds the records of releases 0.17 to 0.19. Earlier ones are found by `activation`."""
    occurrence: Occurrence | None = None
    severity: str = ""
    """The alarm's severity when it was acknowledged, or "" in the records of releases up to 0.19."""

    def applies_to(self, start: AlarmResult, severity: str) -> bool:
        """Return whether this record, found under one of an alarm's `_names`, counts at the alarm's severity."""
        if self.printed and start.kind == "silent" and self.activation[2] <= start.since_s:
            return False  # it is about the alarm that the last reading before the silence has raised
        acknowledged = self.severity or start.attributes().get(SEVERITY_ATTRIBUTE)
        return severity_rank(severity) <= severity_rank(acknowledged)


type Records = dict[Occurrence | PrintedOccurrence | Activation, dict[RecordId, Acknowledgement]]


def _names(start: AlarmResult) -> tuple[Occurrence, PrintedOccurrence, Activation]:
    return start.occurrence, (start.condition, start.key[:KEY_CHARACTERS], start.since_s), start.activation


def visible(records: Records, start: AlarmResult, scope: str, severity: str = "warning") -> Acknowledgement | None:
    """Return the first acknowledgement of an alarm that a user with this scope may see.

    Several tenants can receive one alarm, such as a public one, and must not learn of each other.

    Args:
        severity: The alarm's severity. An acknowledgement at a lower one does not count.
    """
    found = [one for name in _names(start) if name in records for one in records[name].values()]
    if not found:
        return None
    of_alarm = (one for one in found if one.applies_to(start, severity))
    seen = (one for one in of_alarm if scope == UNRESTRICTED or one.scope in (scope, UNRESTRICTED))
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
        self, starts: Mapping[AlarmResult, str], by: str, scope: str, note: str, known: Iterable[AlarmResult] | None
    ) -> int:
        """Acknowledge the alarms of which the user sees no acknowledgement yet, and return their number.

        Args:
            starts: The alarms, each with its present severity.
            known: The active and the past alarms of all users, if available. The records of other alarms are deleted.
        """
        async with self._adding:
            now_s, records = time.time(), await self._load()
            new = {
                (one.id, scope, severity): Acknowledgement(
                    one.activation, by, now_s, scope, note, None, one.occurrence, severity
                )
                async for one, severity in in_turns(starts.items())
                if visible(records, one, scope, severity) is None
            }
            unused = {} if known is None else records
            async for start in in_turns(known or ()):
                for name in _names(start):
                    unused.pop(name, None)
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
            records.setdefault(one.occurrence or one.printed or one.activation, {})[record_id] = one
        return records
