"""Notes about publications that the connection point still has to pass on, which are stored until it has.

A note is stored as a retained message that has expired, under the negated sequence number. It thus needs no table
of its own in each store.
"""

import msgspec

from cluster.connection_point.journal import Recovered, RemoveRetained, SaveRetained
from cluster.messages.hand_back import SharedMessage
from cluster.messages.sessions import Deletion
from cluster.wire.mqtt_state import WILL_BIT, DetachedPublication, GuestLogin, login_time_of

type PublicationId = tuple[str, int, int]
"""(publisher, instance, sequence)."""


class WillNote(msgspec.Struct, array_like=True, tag=1):
    """A will that no persistent session stores (`mqtt/will.py`)."""

    will: DetachedPublication
    session_key: int
    """Selects the access point. It is 0 in the notes of earlier releases that have their connection's instance."""
    guest: GuestLogin | None
    identity: str | None
    """The `Permission.identity` of the session's user; None if the session has never had a user."""
    is_held: bool = False
    """Whether a restart holds the will. Otherwise it is due."""

    @property
    def login_us(self) -> int:
        """The time of the will's login."""
        # Clearing the bit would not do, because login times reach it in 2041.
        is_earlier = self.is_held and not self.session_key
        return login_time_of(self.will.instance if is_earlier else self.will.instance ^ WILL_BIT)


class OlderValues(msgspec.Struct, array_like=True, tag=2):
    """A retained message's `RetainedEntry.older`."""

    sequences: list[int]


class MemberIdentity(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a member of a shared group at whichever connection point it is."""

    name: int  # `GroupMember.name`
    number: int  # of the subscription
    instance: int | None
    """That of a clean session's connection; None for a persistent session."""


class Leaver(msgspec.Struct, frozen=True, array_like=True):
    """A member that has left a shared group."""

    group: int
    client_id: str
    cause: Deletion | None
    """Under which cause to count the messages that no other member can take; None if their deletion is no loss."""
    copy_of: MemberIdentity | None = None
    """Set if only one side of a move has ended, so that the member may still exist."""


class ParcelNote(msgspec.Struct, array_like=True, tag=3):
    """Some of the messages that a member has left behind (`hand_back/`)."""

    leaver: Leaver
    messages: list[SharedMessage]


type _Note = WillNote | OlderValues | ParcelNote

_decode = msgspec.msgpack.Decoder(_Note).decode


def save_note(about: PublicationId, note: _Note) -> SaveRetained:
    return SaveRetained(*remove_note(about), time_us=0, until_us=0, settled=False, payload=msgspec.msgpack.encode(note))


def remove_note(about: PublicationId) -> RemoveRetained:
    return RemoveRetained(about[0], about[1], -about[2])


def is_note(row: SaveRetained) -> bool:
    return row.sequence < 0


def stored_notes[Note: _Note](recovered: Recovered, kind: type[Note]) -> dict[PublicationId, Note]:
    notes = ((row, _decode(row.payload)) for row in filter(is_note, recovered.retained))
    return {(row.publisher, row.instance, -row.sequence): note for row, note in notes if isinstance(note, kind)}
