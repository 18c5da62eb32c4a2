"""Remembers in the data directory whom the users file has listed (`cluster/users/missing.py`)."""

import logging
import math
import time

import msgspec

from cluster.config import Config
from cluster.helpers.files import exists, replace_file
from cluster.users.document import UsersDocument
from cluster.users.missing import Listed, Memory, follow, next_end_ms, record

LISTED_FILE = "users.listed"

log = logging.getLogger("kittiwake")


def in_force(listed: Memory, document: UsersDocument) -> UsersDocument:
    """Return the users of `document`, and those who have been missing from it for less than a day."""
    return follow(listed, document, time.time_ns() // 1_000_000)[1]


class ListedUsers:
    def __init__(self, config: Config) -> None:
        self._path = config.directory / LISTED_FILE
        self._unsaved: Memory | None = None
        self._end_ms = math.inf

    @property
    def is_due(self) -> bool:
        """Whether a missing user's day has ended since the last `update`."""
        return time.time() * 1000 > self._end_ms

    def read(self) -> Memory:
        try:
            return self._unsaved or msgspec.msgpack.decode(self._path.read_bytes(), type=dict[str, Listed])
        except OSError, msgspec.DecodeError:
            return {}

    def update(self, document: UsersDocument, removed: str | None = None) -> tuple[UsersDocument, list[str]]:
        """Record a version of the users file, whose lock the caller holds. Return the users in force, and warnings."""
        saved = self.read()
        now_ms = time.time_ns() // 1_000_000
        after, users, warnings = record(saved, document, now_ms, removed)
        self._end_ms = next_end_ms(after, now_ms)
        if (after != saved or self._unsaved) and exists(self._path.parent):  # otherwise no user has any data
            try:
                replace_file(self._path, msgspec.msgpack.encode(after), keeps_owner=True)
                self._unsaved = None
            except OSError as error:
                log.warning("%s: %s; until it can be written, only this process knows it", self._path, error.strerror)
                self._unsaved = after
        return users, warnings
