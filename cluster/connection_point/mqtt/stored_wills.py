"""Stores the wills of connected clean sessions, so that a device that does not return after a crash is reported.

Each is a note (`notes.py`), which a restart restores as a held will (`held_wills.py`). CONNACK does not wait for it,
because a clean session needs no disk. It is written at the next tick, so a brief connection writes nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial

from cluster.connection_point.journal import Journal
from cluster.connection_point.notes import DueWill, PublicationId, remove_note, save_note
from cluster.connection_point.state.records import Connection


class StoredWills:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.unwritten: dict[int, Connection] = {}  # these three are by connection number
        self._written: dict[int, PublicationId] = {}
        self._digest_of: dict[int, bytes] = {}
        self.digests: Counter[bytes] = Counter()  # the number of these wills with each `digest_of_will`

    def add(self, connection: Connection, digest: bytes) -> None:
        """Store the will, if any, of a clean session that has logged in or moved here."""
        if digest:
            self.unwritten[connection.number], self._digest_of[connection.number] = connection, digest
            self.digests[digest] += 1

    def write(self) -> None:
        if self._journal.waits_for:
            return
        for number, connection in self.unwritten.items():
            session, protocol = connection.session, connection.endpoint.mqtt
            if session is not None and protocol is not None and (will := protocol.login.detached_will()) is not None:
                permission = connection.permission
                identity = permission.identity if permission.user else None
                self._written[number] = key = session.client_id, will.instance, will.sequence
                self._journal.write(save_note(key, DueWill(will, session.key, connection.guest, identity, True)))
        self.unwritten = {}

    def take(self, connection: Connection) -> Callable[[], None]:
        """Return the action that deletes an ending connection's note. Run it once the will is published or dropped."""
        self.unwritten.pop(connection.number, None)
        if (digest := self._digest_of.pop(connection.number, None)) is not None:
            self.digests[digest] -= 1
            if not self.digests[digest]:
                del self.digests[digest]
        key = self._written.pop(connection.number, None)
        return (lambda: None) if key is None else partial(self._journal.write, remove_note(key))

    def delete(self, connection: Connection) -> None:
        """Delete the note of a connection that has ended, unless its will was taken."""
        self.take(connection)()
