"""Selects the past alarms that a user may see, and exports them as CSV."""

import time
from collections.abc import Callable, Iterable
from datetime import tzinfo
from typing import Final

from actors.services.web.conditions import results_filter
from actors.services.web.console.alarms.history import RecordedAlarm
from actors.services.web.history.sheet import csv_line, time_cell
from cluster.helpers.turns import in_turns
from cluster.language.holds import normal_matches
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.text import tree_of_text
from cluster.messages.documents import Document
from cluster.users.permission import Permission

NAMES: Final = ("condition", "key", "device", "kind", "severity")


def visibility(permission: Permission) -> Callable[[RecordedAlarm], bool]:
    """Return a test of whether a user may see a past alarm. Raises FilterError or RefusedError if it may see none."""
    permission.check_past(0)
    form = permission.joined(tree_of_text(results_filter()), WIDEST_LIMITS)
    oldest_s = time.time() - permission.past_us / 1e6

    def is_permitted(one: RecordedAlarm) -> bool:
        # A role that names conditions may test an attribute that a shortened record lacks.
        can_tell = one.is_whole or not permission.names_conditions
        return can_tell and permission.admits(one.first.payload) and normal_matches(form, one.first.attributes())

    return lambda one: one.latest[0] >= oldest_s and (permission.unrestricted_receive or is_permitted(one))


async def csv_of(rows: Iterable[Document], zone: tzinfo) -> str:
    """Return the screen's rows of past alarms as CSV."""
    lines = [csv_line(*NAMES, "since", "ended", "values", "remark", "acknowledged_by", "acknowledged_at", "note")]
    async for row in in_turns(rows):
        ack, pairs = row["acknowledged"] or {}, [*([("place", row["place"])] if row["place"] else []), *row["values"]]
        values = " ".join(f"{name}={value}" for name, value in pairs)
        since, ended, at = (time_cell(one, zone) for one in (row["since_s"], row["ended_s"], ack.get("at_s")))
        cells = *map(row.get, NAMES), since, ended, values, row["note"], ack.get("by"), at, ack.get("note")
        lines.append(csv_line(*cells))
    return "".join(lines)
