"""Reads recent publications from the log that the exit points write, and formats them for the console."""

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from actors.services.web.output import ATTRIBUTE_COLUMNS, attributes_in, microseconds_in, open_output, tables_of
from cluster.config import Config
from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.errors import KittiwakeError
from cluster.helpers.turns import in_turns
from cluster.language.inputs import among
from cluster.language.normal import Value
from cluster.language.printer import literal_text
from cluster.messages.documents import Document
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import NAME_ATTRIBUTE, PUBLISHER_PREFIX, SHARED_ATTRIBUTE

if TYPE_CHECKING:
    from cluster.output.reader import Log

PAGE_ROWS = 5_000
PAGE_BYTES: Final = 8 << 20
"""Maximum size of the rows read at once."""
ATTRIBUTES_SHOWN: Final = 40
VALUE_CHARACTERS: Final = 200

_COLUMNS: Final = ["offset", "publisher", "sequence", "time_accepted", *ATTRIBUTE_COLUMNS]


class SeenPublication(NamedTuple):
    """A publication shown in the console. If the operator pasted it in, unknown fields are empty or 0."""

    attributes: Mapping[str, Value]
    publisher: str = ""
    sequence: int = 0
    accepted_us: int = 0
    row: tuple[int, int] | None = None
    """Its position in the log of matched publications: the exit point's number, and the offset."""

    def reaches(self, names: Collection[str]) -> bool:
        """Return whether this publication is visible to a filter that uses the attributes `names`.

        An ordinary reading is visible to every filter. A rule's result is visible only to filters that test the
        attribute with the rule's name, and a record of the NGSI server to none.
        """
        if self.publisher == SERVER_CLIENT_ID:
            return RECORD_ATTRIBUTES.isdisjoint(self.attributes)
        if not self.publisher.startswith(PUBLISHER_PREFIX):
            return True
        return (SHARED_ATTRIBUTE if SHARED_ATTRIBUTE in self.attributes else NAME_ATTRIBUTE) in names

    def shown(self, first: Collection[str] = ()) -> Document:
        """Return the publication as JSON for the console.

        The attributes named in `first` come before the others. Numbers become strings, because JavaScript rounds large
        integers.
        """
        first = set(among(first, self.attributes))
        names = sorted(self.attributes, key=lambda name: (name not in first, name))[:ATTRIBUTES_SHOWN]
        return {
            "attributes": [(name, _text(self.attributes[name])) for name in names],
            "more": max(len(self.attributes) - ATTRIBUTES_SHOWN, 0),
            "publisher": self.publisher,
            "sequence": str(self.sequence),
            "at_s": self.accepted_us / 1e6 or None,
            "row": self.row,
        }


class Recipients(NamedTuple):
    """The client ids and cluster-wide subscription ids that a publication matched."""

    clients: Sequence[str]
    subscriptions: Sequence[int]


async def pages_backwards(
    config: Config, before: Mapping[int, int] | None = None
) -> AsyncIterator[tuple[list[SeenPublication], int]]:
    """Read the log of matched publications backwards, one page at a time.

    Yields each page with its approximate size in bytes. A page holds publications of one exit point, newest first.

    Args:
        before: The offset, by slot, at which an earlier search stopped.

    Raises:
        OutputError, OSError: The output cannot be read.
    """
    log = await asyncio.to_thread(open_output, config)
    if log is None:
        return
    stops = {slot: min((before or {}).get(slot, span.next), span.next) for slot, span in log.slots().items()}
    # Each slot is unread below its stop. Continue in the slot whose last unread segment is the newest.
    while unread := [one for slot, stop in stops.items() for one in log.segments(slot, None, stop)[-1:]]:
        newest = max(unread, key=lambda segment: segment.time_last_us)
        slot, row_bytes = newest.slot, max(newest.memory // newest.rows, 1)
        rows = max(min(PAGE_ROWS, PAGE_BYTES // row_bytes), 1)
        first = max(stops[slot] - rows, newest.first)
        page = await _read(log, slot, range(max(first, log.manifest(slot).first), stops[slot]))
        stops[slot] = first
        yield sorted(page, key=lambda one: one.row or (), reverse=True), len(page) * row_bytes


async def read_row(config: Config, slot: int, offset: int) -> tuple[SeenPublication, Recipients]:
    """Return the publication and recipients in one output row. Raises KittiwakeError if the row does not exist."""
    log = await asyncio.to_thread(open_output, config)
    offsets = range(offset, offset + 1)
    if log is not None and slot in log.slots():
        async for table in tables_of(log, slot, offsets, ["clients", "subscriptions"]):
            for recipients in table.to_pylist():
                return (await _read(log, slot, offsets))[0], Recipients(**recipients)
    raise KittiwakeError(f"the matched output has no row {offset} in slot {slot}")


async def _read(log: Log, slot: int, offsets: range) -> list[SeenPublication]:
    page = []
    async for table in tables_of(log, slot, offsets, _COLUMNS):
        publishers, sequences = table["publisher"].to_pylist(), table["sequence"].to_pylist()
        rows = [(slot, offset) for offset in table["offset"].to_pylist()]
        times = microseconds_in(table, "time_accepted")
        publications = map(SeenPublication, attributes_in(table), publishers, sequences, times, rows, strict=True)
        page += [one async for one in in_turns(publications)]
    return page


def _text(value: Value) -> str:
    if isinstance(value, str) and len(value) > VALUE_CHARACTERS:
        return literal_text(value[:VALUE_CHARACTERS]) + "…"
    return "null" if value is None else literal_text(value)
