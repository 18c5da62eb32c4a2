"""Writes a notification once, although two generations of a sink's queues have received it (`queues.py`).

Its positions in the two differ, so the ledger's pages cannot recognise it. Each transaction of a retiring queue
therefore adds a row to the ledger's table, and the successors skip what those rows list:

    session          position, newest                                   rejected
    overlap/RANDOM   the first and last acceptance time, Unix seconds   a digest of each written notification

Times only limit what is recorded and searched, so a wrong clock can repeat a row, but cannot lose one.
"""

from __future__ import annotations

import math
import secrets
from base64 import b64decode, b64encode
from collections.abc import Sequence
from hashlib import blake2b
from zlib import crc32

import numpy as np
from psycopg import sql

from actors.sinks.postgres_ledger import Connection
from cluster.client import Notification

MARGIN_S = 120
"""By how much two clocks, or the acceptance times of a publication and its retransmission, may differ."""

_ADD = "INSERT INTO {} (sink, session, position, newest, rejected) VALUES (%s, %s, %s, %s, %s)"
_READ = "SELECT rejected FROM {} WHERE sink = %s AND session LIKE 'overlap/%%' AND newest >= %s AND position <= %s"


class Overlap:
    """One queue's use of those rows. Call the methods in their order, in the transaction that writes the rows.

    Args:
        successors_s: When the next generation began, or infinity if there is none.
    """

    def __init__(self, sink: str, successors_s: float, *, has_predecessors: bool) -> None:
        self._sink = sink
        self._successors_s = successors_s
        self._has_predecessors = has_predecessors
        self._digests = np.zeros(0, np.uint64)  # sorted
        self._from_s, self._until_s = math.inf, -math.inf  # the acceptance times for which `_digests` is complete

    async def lock(self, connection: Connection, *, is_first: bool) -> None:
        """Make a connection's first transaction wait for a predecessor's last, and for one that creates the table."""
        if is_first or self._successors_s < math.inf:
            function = "pg_advisory_xact_lock" if is_first else "pg_advisory_xact_lock_shared"
            await connection.execute(f"SELECT {function}({crc32(f'kittiwake sink {self._sink}'.encode())})")

    async def unwritten(
        self, connection: Connection, table: sql.Identifier, batch: Sequence[Notification]
    ) -> Sequence[Notification]:
        if not batch or not self._has_predecessors:
            return batch
        times = [one.time for one in batch]
        if min(times) < self._from_s or max(times) > self._until_s:
            from_s, until_s = min(times) - MARGIN_S / 4, max(times) + MARGIN_S / 4
            cursor = await connection.execute(_in(table, _READ), (self._sink, from_s - MARGIN_S, until_s + MARGIN_S))
            digests = b"".join(b64decode(text) for (text,) in await cursor.fetchall())
            self._digests, self._from_s, self._until_s = np.sort(np.frombuffer(digests, np.uint64)), from_s, until_s
        if not len(self._digests):
            return batch
        own = np.frombuffer(b"".join(map(_digest, batch)), np.uint64)
        is_new = self._digests.take(self._digests.searchsorted(own), mode="clip") != own
        return [batch[at] for at in np.flatnonzero(is_new).tolist()]

    async def record(self, connection: Connection, table: sql.Identifier, batch: Sequence[Notification]) -> None:
        if shared := [one for one in batch if one.time >= self._successors_s - MARGIN_S]:
            times, digests = [one.time for one in shared], b64encode(b"".join(map(_digest, shared))).decode()
            row = self._sink, f"overlap/{secrets.token_hex(8)}", int(min(times)), max(times), digests
            await connection.execute(_in(table, _ADD), row)


def _in(table: sql.Identifier, statement: str) -> str:
    return statement.format(table.as_string().replace("%", "%%"))


def _digest(one: Notification) -> bytes:
    """Identify a notification. After a restore, a condition uses a sequence again, for a result of another time."""
    identity = one.publisher, one.instance, one.sequence, one.number, one.number and one.at
    return blake2b(repr(identity).encode(), digest_size=8).digest()
