"""Lets a reading leave without a commit of the outbox, because the source's durable session has it on disk already.

A reading must keep its sequence number across a crash (`outbox.py`). While readings pass straight through, each commit
therefore *reserves* the next `OutboxState.reserved` numbers for the next positions of the source's session:

    the reading at position `mark` + i   has the sequence number   `last_sequence` + i

Such a reading is numbered in memory and sent at once. The session keeps it until a later commit records the new mark.
A reading that would break the rule needs a commit first: one that is not *plain*, or that is not sent at once.
Readings that are discarded need no commit either, as long as nothing is reserved.

After a crash, the next process *inherits* the reservation. The session delivers the same readings at the same positions
again, and those that it had sent before get the same numbers, so the destination discards the duplicates. Later
readings get a new instance, because a restored backup would otherwise reuse numbers.
"""

from collections.abc import Sequence

from cluster.uplink.ends import Arrival, Source
from cluster.uplink.forms import Route
from cluster.uplink.reading import Reading
from cluster.uplink.store import OutboxState
from cluster.wire.split import PART, READINGS

RESERVED = 128
"""How many sequence numbers a commit reserves."""

_FILLER = Reading({}, key="filler", is_notice=True)
"""Uses up the number of a position that the session no longer has. A notice is neither sent nor counted."""


def _is_plain(reading: Reading) -> bool:
    """Return whether a reading is a whole message, and leaves no record of a retained value in the outbox."""
    attributes = reading.attributes
    return not (reading.stored_key or reading.is_notice or PART in attributes or READINGS in attributes)


def plain_arrivals(state: OutboxState, source: Source, route: Route) -> list[Reading]:
    """Return the source's arrivals as readings if they are few, plain and directly after the mark, and otherwise []."""
    (session, position), count = state.mark, len(source.arrivals)
    if count > RESERVED or source.mark != (session, position + count):
        return []
    readings = []
    for expected, arrival in enumerate(source.arrivals, position + 1):
        reading = route.incoming(arrival) if arrival.position == expected else None
        if reading is None or not _is_plain(reading):
            return []
        readings.append(reading)
    return readings


def split_inherited(state: OutboxState, source: Source, route: Route) -> tuple[list[Reading], Sequence[Arrival]]:
    """Return the readings that keep the sequence numbers reserved before a restart, and the remaining arrivals.

    Reduces `state.reserved` to what the reservation still covers after the source's mark.
    """
    if source.sent_before is None:  # it has not logged in yet
        return [], source.arrivals
    (session, position), (current_session, reached) = state.mark, source.mark
    is_same_session = current_session == session and reached >= position
    last = min(position + state.reserved, source.sent_before) if is_same_session else 0
    readings: list[Reading] = []
    for index, arrival in enumerate(source.arrivals):
        missing = arrival.position - (position + len(readings) + 1)
        reading = route.incoming(arrival)
        if missing < 0 or arrival.position > last or (reading is not None and not _is_plain(reading)):
            state.reserved = 0  # the earlier process cannot have sent this one or any later one without a commit
            return readings, source.arrivals[index:]
        if reading is not None:
            readings += [*[_FILLER] * missing, reading]
    state.reserved = max(last - reached, 0)
    if state.reserved:
        readings += [_FILLER] * (reached - position - len(readings))
    return readings, []
