"""Notes about unacknowledged publications, which are stored until the acknowledgement.

A note is stored as a retained message that has expired, under the negated sequence number. It thus needs no table
of its own in each store, and earlier releases open the file and delete the note.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

from cluster.connection_point.journal import Recovered, RemoveRetained, SaveRetained
from cluster.wire.mqtt_state import WILL_BIT, DetachedPublication, GuestLogin, login_time_of

PublicationId = tuple[str, int, int]
"""(publisher, instance, sequence)."""


class DueWill(msgspec.Struct, array_like=True, tag=1):
    """A will that is being published. Its session may have ended, or may have a new will."""

    will: DetachedPublication
    session_key: int  # 0 for the held will of a clean session
    guest: GuestLogin | None
    identity: str | None
    """The `Permission.identity` of the session's user; None if the session has never had a user."""
    is_held: bool = False
    """Whether the will still waits for its client to return after a restart (`mqtt/held_wills.py`)."""

    @property
    def login_us(self) -> int:
        """The time of the will's login."""
        # Clearing the bit would not do, because login times reach it in 2041.
        is_clean = self.is_held and not self.session_key
        return login_time_of(self.will.instance if is_clean else self.will.instance ^ WILL_BIT)


class OlderValues(msgspec.Struct, array_like=True, tag=2):
    """A retained message's `RetainedEntry.older`."""

    sequences: list[int]


Note = TypeVar("Note", DueWill, OlderValues)
_decode = msgspec.msgpack.Decoder(DueWill | OlderValues).decode


def save_note(about: PublicationId, note: DueWill | OlderValues) -> SaveRetained:
    return SaveRetained(*remove_note(about), time_us=0, until_us=0, settled=False, payload=msgspec.msgpack.encode(note))


def remove_note(about: PublicationId) -> RemoveRetained:
    return RemoveRetained(about[0], about[1], -about[2])


def is_note(row: SaveRetained) -> bool:
    return row.sequence < 0


def stored_notes(recovered: Recovered, kind: type[Note]) -> dict[PublicationId, Note]:
    notes = ((row, _decode(row.payload)) for row in filter(is_note, recovered.retained))
    return {(row.publisher, row.instance, -row.sequence): note for row, note in notes if type(note) is kind}
