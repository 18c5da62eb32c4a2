"""Lists what a matcher's table and the in-memory disks hold."""

from collections.abc import Iterator

import msgspec

from cluster.connection_point.journal import Write
from cluster.exit_point.matched import MatchedRow
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.messages import SubscriptionChange
from cluster.testing.matched_disk import MatchedDisk
from cluster.testing.session_disk import SessionDisk
from cluster.wire.content import CONTENT
from cluster.wire.retention import retention_of


def table_rows(table: SubscriptionTable) -> Iterator[tuple[int, SubscriptionChange]]:
    """Yield every subscription with its latest change."""
    for group in table._groups:
        yield from group.items()


def matched_rows(disk: MatchedDisk) -> Iterator[tuple[int, int, MatchedRow]]:
    """Yield every row of the matched output as (slot, offset, row)."""
    for number, slot in sorted(disk.slots.items()):
        for offset, row in enumerate(slot.rows):
            yield number, offset, row


def unsynced_writes(disk: SessionDisk) -> list[Write]:
    return [write for batch in disk._waiting for write in batch.writes]


def unmarked(publication):
    """Return a publication as it was sent, without the mark that a retained message's live copy has for uplinks."""
    if CONTENT.encode() not in publication or retention_of(msgspec.msgpack.decode(publication)) == ("", 0):
        return publication
    attributes = msgspec.msgpack.decode(publication, type=dict[str, msgspec.Raw])
    return msgspec.msgpack.encode({name: value for name, value in attributes.items() if name != CONTENT})
