"""Writes a notification once, although two generations of a sink's queues have received it (`queues.py`).

Its positions in the two differ, so the ledger's pages cannot recognise it. Each transaction of a retiring queue
therefore adds a row to the ledger's table, and the successors skip what those rows list:

    session                     position, newest                      rejected
    overlap/GENERATION/RANDOM   the first and last acceptance time    a digest of each written notification
    overlap/GENERATION/DIGEST   the acceptance time of a dead letter  empty; its digest once it is written

GENERATION is that of the successors. They can get a dead letter twice, from their own queue and when it is resent. The
copy that fills in the digest is written.

Times are in Unix seconds. They only limit the search, so a wrong clock can repeat a row, but cannot lose one.
"""

import math
import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from hashlib import blake2b
from zlib import crc32

import numpy as np
from psycopg import sql

from actors.services.sinks.postgres_ledger import Connection
from cluster.client import Notification

MARGIN_S = 120
"""The minimum time before and after a batch that is searched for notifications that are already written."""

_ADD = """
INSERT INTO {} AS stored (sink, session, position, newest, rejected) VALUES (%s, %s, %s, %s, %s)
ON CONFLICT (sink, session) DO UPDATE SET rejected = excluded.rejected WHERE stored.rejected = ''"""
_READ = """
SELECT session, rejected FROM {} WHERE sink = %s AND session LIKE 'overlap/%%' AND newest >= %s AND position <= %s
AND substring(session FROM '^overlap/([0-9]+)/')::bigint >= %s"""


class Overlap:
    """One queue's use of those rows. Call the methods in their order, in the transaction that writes the rows.

    Args:
        next_generation: The generation that replaces this queue, or 0.
        skips_from: Returns the first generation whose rows apply to this queue, or None if none do.
        margin_s: By how much the acceptance times of a publication and its retransmission may differ.
    """

    def __init__(self, sink: str, next_generation: int, skips_from: Callable[[], object], margin_s: float) -> None:
        self._sink = sink
        self.next_generation = next_generation
        self._skips_from = skips_from
        self._margin_s = max(margin_s, MARGIN_S)
        self._letters: dict[bytes, str] = {}  # by digest, the rows of the dead letters that were unwritten when read
        self._digests = np.zeros(0, np.uint64)  # sorted
        self._from_s, self._until_s = math.inf, -math.inf  # the acceptance times for which `_digests` is complete

    async def lock(self, connection: Connection, *, is_first: bool) -> None:
        """Make a connection's first transaction wait for a predecessor's last, and for one that creates the table."""
        if is_first or self.next_generation:
            function = "pg_advisory_xact_lock" if is_first else "pg_advisory_xact_lock_shared"
            await connection.execute(f"SELECT {function}({crc32(f'kittiwake sink {self._sink}'.encode())})")

    async def unwritten(
        self, connection: Connection, table: sql.Identifier, batch: Sequence[Notification]
    ) -> Sequence[Notification]:
        if not batch or (generation := self._skips_from()) is None:
            return batch
        times = [one.time for one in batch]
        if min(times) < self._from_s or max(times) > self._until_s:
            from_s, until_s = min(times) - self._margin_s / 4, max(times) + self._margin_s / 4
            wanted = self._sink, from_s - self._margin_s, until_s + self._margin_s, generation
            rows = await (await connection.execute(_in(table, _READ), wanted)).fetchall()
            digests = b"".join(b64decode(text) for _, text in rows)
            self._letters = {bytes.fromhex(key.rpartition("/")[2]): key for key, text in rows if not text}
            self._digests, self._from_s, self._until_s = np.sort(np.frombuffer(digests, np.uint64)), from_s, until_s
        if len(self._digests):
            own = np.frombuffer(b"".join(map(_digest, batch)), np.uint64)
            is_new = self._digests.take(self._digests.searchsorted(own), mode="clip") != own
            batch = [batch[at] for at in np.flatnonzero(is_new).tolist()]
        if self._letters:
            keys = ((one, self._letters.get(_digest(one))) for one in batch)
            batch = [one for one, key in keys if key is None or await self._add(connection, table, key, [one])]
        return batch

    async def record(self, connection: Connection, table: sql.Identifier, batch: Sequence[Notification]) -> None:
        if self.next_generation:  # the backlog too, which successors with a new `since` clause receive again
            await self._add(connection, table, f"overlap/{self.next_generation}/{secrets.token_hex(8)}", batch)

    async def record_dead_letter(self, connection: Connection, table: sql.Identifier, letter: Notification) -> None:
        key = f"overlap/{self.next_generation}/{_digest(letter).hex()}"
        await connection.execute(_in(table, _ADD), (self._sink, key, int(letter.time), letter.time, ""))

    async def _add(
        self, connection: Connection, table: sql.Identifier, key: str, batch: Sequence[Notification]
    ) -> bool:
        """Store the digests in a row, unless it has some already. Return whether they were stored."""
        times, digests = [one.time for one in batch], b64encode(b"".join(map(_digest, batch))).decode()
        cursor = await connection.execute(_in(table, _ADD), (self._sink, key, int(min(times)), max(times), digests))
        return cursor.rowcount > 0


def _in(table: sql.Identifier, statement: str) -> str:
    return statement.format(table.as_string().replace("%", "%%"))


def _digest(one: Notification) -> bytes:
    """Identify a notification. After a restore, a condition uses a sequence again, for a result of another time."""
    identity = one.publisher, one.instance, one.sequence, one.number, one.number and one.at
    return blake2b(repr(identity).encode(), digest_size=8).digest()
